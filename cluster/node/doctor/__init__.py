"""The checks of `hivewire doctor`.

Modules:
    connectivity_checks: Checks connectivity between this node and the managers and other nodes.
    haproxy_checks: Checks that the nodes which terminate TLS have HAProxy, if a service uses it
        (pure).
    host_checks: Checks whether this host meets the requirements of a node.
"""
