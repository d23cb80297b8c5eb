"""Converts a Docker Swarm's objects into files that recreate them, for `hivewire import`.

The package is pure: it takes the Swarm's API responses as JSON and returns file contents.

It also reports the settings that will behave differently in hivewire. To find them, it parses each
generated Compose file as `stack deploy` would, and compares the result with the original service
specs. It also checks the result with the validation code of hivewire's API. No list of known
differences is involved, so fields that future Docker releases add are reported too.

    source -> stack_file (service) -> review -> bundle (script, guide)

Modules:
    bundle: Assembles all the files that `hivewire import` generates from a Docker Swarm (pure).
    guide: Generates an import's README, with the differences and the migration steps (pure).
    review: Finds the settings that an import changes and the settings that hivewire rejects (pure).
    script: Generates the shell script that creates a Swarm's objects in a hivewire cluster (pure).
    service: Converts a service spec into Compose keys; the inverse of `cluster.compose.service`
        (pure).
    source: Parses the API responses of the Swarm that is being imported (pure).
    stack_file: Generates a stack's Compose file, for both the Docker CLI and hivewire (pure).
"""
