"""The daemon's Prometheus metrics, each read from one component's `stats()`.

Modules:
    agent: Metrics of the session, tasks, network driver and DNS on every node (pure).
    catalog: Lists all metrics of the daemon and collects their current values.
    conditions: Metrics of disk, conntrack and neighbor table usage, and of shortages of these
        (pure).
    floating: Metrics of the floating addresses and of the node's readiness (pure).
    gossip: Metrics of the gossip layer (pure).
    http_routing: Metrics of the requests that this node's HAProxy routes (pure).
    https_proxy: Metrics of this node's HTTPS proxy (pure).
    manager: Metrics of Raft, the control port, node sessions and the cluster state (pure).
    networks: Metrics of the cluster's networks, published ports and balancing methods (pure).
    process: Metrics of the daemon process, with the standard names of Prometheus client libraries.
    tunnels: Metrics of the WireGuard tunnels of encrypted networks (pure).
"""
