"""The replicated state: a snapshot of all objects, and the changes that make the next one (pure).

Every manager applies the same changes in the same order, so everything here is deterministic.

Modules:
    apply: Snapshot x changes -> snapshot (pure, deterministic).
    changes: The changes that make the next snapshot (pure).
    codec: Changes and snapshots as bytes: msgpack, typed on the way in (pure).
    https: Checks a service's HTTPS settings against the secrets and services of the cluster (pure).
    ports: Finds who holds a port of the nodes: a service, or the nodes themselves (pure).
    secrets_configs: Applies changes of secrets and configs, or refuses them in Swarm's words
        (pure).
    snapshot: All replicated objects at one Raft index (pure).
    tasks: The table of all tasks, which a change copies only the touched groups of (pure).
    volume_moves: The transitions of a volume move, and the tasks that it affects (pure).
    volumes: Queries on the table of volume bindings (pure).
"""
