"""Translates Compose files into Engine API requests, like the client side of `docker stack deploy`.

The package is pure: files are read through a callback, and requests are returned as JSON. The
resulting objects match those that Docker's client creates, so either client can manage a stack.

    reader -> interpolation -> schema -> project (extends, include, merge) -> stack (translate)

Modules:
    build: Translates a service's `build` section into a description of the image to build (pure).
    environment: Parses `.env` and `env_file` files, and builds the environment of a service (pure).
    fields: Helpers for translating Compose values into Docker's JSON (pure).
    ignored: Reports the keys and values of a Compose file that have no effect in a cluster (pure).
    interpolation: Interpolates variables such as `$VAR` and `${VAR:-default}` in Compose files
        (pure).
    merge: Merges several Compose files into one project (pure).
    mounts: Translates a service's `volumes`, `tmpfs` and `shm_size` into mounts (pure).
    objects: Translates a project's networks, secrets and configs into API requests (pure).
    plan: Compares deployed and desired specs, and formats the changes of a stack deployment (pure).
    ports: Translates a service's `ports` into published ports (pure).
    project: Loads Compose files into one project: parses, interpolates, validates and merges them
        (pure).
    reader: Parses and writes YAML. This is the only module that imports PyYAML.
    schema: Validates a Compose file against the JSON Schema of the Compose specification (pure).
    service: Translates a Compose service into a service spec in Docker's JSON (pure).
    stack: Translates a Compose project into all the API requests that deploy it as a stack (pure).
    tree: A YAML tree that records the location of each value, so that errors can name a line
        (pure).
"""
