"""Engine API routes that concern the cluster: services, tasks, nodes and networks.

Modules:
    capability_warnings: Warns of settings that some nodes cannot fulfil.
    cluster: `/swarm`: making, joining, leaving and changing the cluster.
    hostnames: Checks a service's names on the web against those of the others (pure).
    https_commit: Commits changes to services and secrets so that simultaneous requests see each
        other.
    key_pairs: Checks the secrets that a service brings for its names on the web (pure).
    log_collector: Merges the logs of tasks on many nodes into one stream for one client.
    log_follow: Follows the logs of a service, including tasks that start later.
    logs: `/services/{id}/logs`, `/tasks/{id}/logs`: what tasks wrote.
    networks: `/networks`: overlay networks.
    node_logs: Transfers the logs of many tasks from one node to a manager, over one reverse tunnel.
    nodes: `/nodes`: members of the cluster.
    rebalance: `/hivewire/services/{id}/rebalance`: spreads a service's replicas evenly.
    registries: `/distribution`, `/auth` and what else clients ask of registries, which this node
        asks for them.
    rotation: New data for a secret or config that services use, and the way back (pure).
    secrets_configs: `/secrets` and `/configs`: what tasks read as files.
    services: `/services`: what users ask to run.
    tasks: `/tasks`: attempts at running replicas.
    tls_info: Shows clients the cluster's CA certificate, as Docker does (pure).
    tls_keys: The private keys of HTTPS sites: rotation, and checks on the set of nodes that hold
        them.
    traefik: Warns about Traefik labels with which an update or a drain loses requests (pure).
    volume_bindings: `/hivewire/volume-bindings`, and the checks and warnings that protect stateful
        services.
"""
