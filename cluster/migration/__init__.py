"""A Docker Swarm's objects -> files that create the same here: the core of `hivewire import`.

Pure: the Swarm's answers come in as JSON, files go out as bytes. Differences are not listed by
hand: `compose` reads each stack file back, the result is compared with the Swarm's specs, and the
API's own checks say what hivewire refuses. So a field of a future Docker is reported, too.

    source -> stack_file (service) -> review -> bundle (script, guide)

Modules:
    bundle: all files of an import
    guide: the README of an import: steps and differences
    review: what differs from the Swarm, and what hivewire refuses
    script: the shell script that creates the objects
    service: a service's spec -> its keys in a Compose file
    source: the objects of the Swarm
    stack_file: the services of one stack -> a Compose file
"""
