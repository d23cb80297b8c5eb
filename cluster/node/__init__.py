"""The daemon's composition root, which wires together all components of a node.

Modules:
    cleanup: Stops what a daemon has left running, and takes its networks down.
    daemon: The composition root: one daemon, in a cluster or not.
    doctor: The checks of `hivewire doctor`.
    manager: The components that run only on managers.
    member: The components that run while a node is a cluster member.
    metrics: A daemon's metrics for Prometheus, each read from one component's `stats()`.
    node: One node as its API sees it: in a cluster or not, coming and going.
    process: The daemon as a Linux process: limits, logging, systemd and rootless mode.
    storage: The node's configuration, keys, membership file and backups.
"""
