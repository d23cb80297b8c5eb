"""Compose files -> what the API is asked for: the part of `docker stack deploy` that thinks.

Pure: files come in through a function that reads them, requests go out as JSON. The objects are the
same that Docker's client makes, so either client can manage a stack.

    reader -> interpolation -> schema -> project (extends, include, merge) -> stack (translate)

Modules:
    environment: Variables: `.env` and `env_file` texts, and the environment of a service (pure).
    fields: What readers of services and objects share: Docker's JSON without what is empty (pure).
    ignored: Keys that a cluster of nodes has no use for, and what happens instead (pure).
    interpolation: `$VAR`, `${VAR:-default}` and the like in the texts of a tree (pure).
    merge: Joins what several files say of one project (pure).
    mounts: `volumes`, `tmpfs` and `shm_size` of a service -> its mounts (pure).
    objects: Networks, secrets and configs of a project -> what the API takes (pure).
    plan: What a deployment changes: objects to create, update and remove, and in which fields
        (pure).
    ports: `ports` of a service -> the ports of its endpoint (pure).
    project: Compose files -> one project: read, filled in, checked, extended and merged.
    reader: YAML text -> tree, and back. The only door to PyYAML.
    schema: Validates a Compose file against the JSON Schema of the Compose specification (pure).
    service: A service of a Compose file -> the spec that the API takes (pure).
    stack: A project -> all that a stack needs from the API, as `docker stack deploy` asks for it
        (pure).
    tree: What a Compose file says, with the place of every value, so that any complaint can name
        its line.
"""
