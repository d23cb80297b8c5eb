"""Converts a Docker Swarm's objects into files that recreate them, for `hivewire import`.

The package is pure: it takes the Swarm's API responses as JSON and returns file contents. There is
no hand-written list of differences. Instead, each generated stack file is read back with
`cluster.compose`, compared with the Swarm's specs, and validated by the API's own readers. Fields
added by future Docker releases are therefore reported too.

    source -> stack_file (service) -> review -> bundle (script, guide)

Modules:
    bundle: Assembles all output files of an import (pure).
    guide: Generates an import's README, with the differences and the migration steps (pure).
    review: Finds the settings that an import changes and the settings that hivewire rejects (pure).
    script: Generates the shell script that creates a Swarm's objects in a hivewire cluster (pure).
    service: Converts a service spec into Compose keys; the inverse of `cluster.compose.service`
        (pure).
    source: Parses the API responses of the Swarm that is being imported (pure).
    stack_file: Generates a stack's Compose file, for both the Docker CLI and hivewire (pure).
"""
