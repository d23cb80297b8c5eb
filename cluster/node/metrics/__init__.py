"""The daemon's Prometheus metrics, each read from one component's `stats()`.

Modules:
    agent: Metrics of what every node does (pure).
    catalog: All metrics of a daemon, and their values now.
    conditions: Metrics of a node's conditions, and of the resources behind them (pure).
    gossip: Metrics of the gossip layer (pure).
    https_proxy: Metrics of names on the web, as this node's edge serves them (pure).
    manager: Metrics of a manager (pure).
    process: Metrics of the daemon's process, by the names that all Prometheus clients give them.
    tunnels: Metrics of the tunnels of encrypted networks (pure).
"""
