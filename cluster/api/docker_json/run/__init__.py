"""The settings of `docker run`, as clients send them and as `docker inspect` returns them.

Modules:
    config: Renders the `Config`, `HostConfig` and `Mounts` of a container for `docker inspect`
        (pure).
    settings: Parses the options that only standalone containers have: ports and the restart policy
        (pure).
    spec: Parses the container create request of `docker run` into a `TaskSpec` (pure).
"""
