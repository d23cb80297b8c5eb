"""The replicated state: snapshots of all objects, and the changes that transform them (pure).

Every manager applies the same changes in the same order, so all code here must be deterministic.

Modules:
    apply: Applies a transaction to a snapshot and produces the next snapshot (pure, deterministic).
    changes: The changes that can be applied to the replicated state (pure).
    codec: Encodes transactions and snapshots as MessagePack, and decodes them with type checks
        (pure).
    containers: Applies the changes that rename a standalone container or start it again (pure,
        deterministic).
    features: Keeps features of this release and nodes of release 0.2 apart (pure).
    guests: Finds attachments in the cluster state, and detects conflicts over names and ports
        (pure).
    https: Checks a service's HTTPS settings against the secrets and services of the cluster (pure).
    local_images: The local images that services use, and the records of their copies (pure).
    ports: Detects conflicts between published ports, and lists the ports of the cluster itself
        (pure).
    secrets_configs: Applies changes to secrets and configs, with Docker-compatible error messages
        (pure).
    sites: Determines the settings of each HTTPS hostname from the services that have it (pure).
    snapshot: All replicated objects at one Raft index (pure).
    task_networks: Applies `network connect` and `disconnect` to a standalone container (pure,
        deterministic).
    tasks: The copy-on-write table of all tasks, indexed by ID, service and node (pure).
    volume_moves: The transitions of a volume move, and the tasks that it affects (pure).
    volumes: Queries on the table of volume bindings (pure).
"""
