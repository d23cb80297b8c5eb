"""A Docker Swarm's objects -> files that create the same here: the core of `hivewire import`.

Pure: the Swarm's answers come in as JSON, files go out as bytes. Differences are not listed by
hand: `compose` reads each stack file back, the result is compared with the Swarm's specs, and the
API's own checks say what hivewire refuses. So a field of a future Docker is reported, too.

    source -> stack_file (service) -> review -> bundle (script, guide)

Modules:
    bundle: All files of an import (pure).
    guide: The README of an import: the differences, and the steps with this Swarm's values (pure).
    review: Finds what differs from the Swarm after an import, and what hivewire refuses (pure).
    script: The shell script that creates a Swarm's objects in a hivewire cluster (pure).
    service: A service's spec -> its keys in a Compose file: the inverse of `compose.service`
        (pure).
    source: The objects of the Swarm that is imported (pure).
    stack_file: The services of one stack -> a Compose file that Docker's client and ours both read
        (pure).
"""
