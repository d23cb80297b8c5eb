"""A daemon's metrics for Prometheus, each read from one component's `stats()`.

Modules:
    agent: session, tasks, data plane and DNS of any node
    catalogue: all of them together
    conditions: disk and kernel tables
    edge: names on the web
    gossip: membership and tables
    manager: Raft, port 2377, sessions, and the cluster's objects
    process: the daemon's process
    tunnels: the tunnels of encrypted networks
"""
