"""The daemon's top-level package, which creates and connects all components of a node.

Modules:
    cleanup: Stops the tasks and removes the networks that a stopped daemon has left behind.
    daemon: Starts the daemon, serves the API and shuts down on SIGTERM.
    doctor: The checks of `hivewire doctor`.
    manager: The components that run only on managers.
    member: The components that run while a node is a cluster member.
    metrics: The daemon's Prometheus metrics, each read from one component's `stats()`.
    node: Implements the API's `Backend` by delegating to the components that are currently running.
    process: The daemon as a Linux process: limits, logging, systemd and rootless mode.
    storage: The node's configuration, keys, membership file and backups.
"""
