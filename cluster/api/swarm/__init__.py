"""Engine API routes for swarm objects: services, tasks, nodes, networks, secrets and configs.

Modules:
    access_logs: Handles `/hivewire/services/{id}/access-log`: the requests of a service, from all
        nodes.
    access_warnings: Warns about ways around a service's access policy (pure).
    capability_warnings: Warns about service settings that some nodes cannot apply.
    cluster: Handles `/swarm`: initializing, joining, leaving, updating and unlocking the cluster.
    hostnames: Validates a service's HTTPS settings against other services and the cluster state
        (pure).
    http_routing: Checks that the nodes can route a service's HTTP requests as its labels specify
        (pure).
    https_commit: Commits changes to HTTPS services and their secrets one at a time, to prevent
        conflicts.
    key_pairs: Validates the TLS key pair and client CA that a service provides as secrets (pure).
    log_collector: Merges the logs of tasks on many nodes into one stream for one client.
    log_follow: Follows the logs of a service, including tasks that start later.
    logs: Handles `/services/{id}/logs` and `/tasks/{id}/logs`.
    networks: Handles `/networks`: overlay networks and the predefined node-local networks.
    node_logs: Transfers the logs of many tasks from one node to a manager, over one connection.
    nodes: Handles `/nodes`: listing, updating and removing cluster nodes.
    port_checks: Checks that the cluster can serve a service's published ports as they are
        specified.
    rebalance: Handles `/hivewire/services/{id}/rebalance`, which spreads a service's replicas
        evenly.
    registries: Handles `/distribution` and `/auth`, for which this node contacts a registry.
    rotation: Rotates and rolls back the data of a secret or config that services use (pure).
    secrets_configs: Handles `/secrets` and `/configs`.
    services: Handles `/services`: creating, listing, updating and deleting services.
    tasks: Handles `/tasks`: listing and inspecting the tasks of services.
    tls_info: Renders the cluster's CA certificate as Docker's `TLSInfo` object (pure).
    tls_keys: Rotates the private keys of HTTPS sites, and checks changes to the nodes that hold
        them.
    traefik: Warns about Traefik labels that cause lost requests during updates and drains (pure).
    volume_bindings: Handles `/hivewire/volume-bindings`, and checks requests that affect stateful
        services.
"""
