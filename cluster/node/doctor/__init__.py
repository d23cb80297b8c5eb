"""The checks of `hivewire doctor`.

Modules:
    connectivity_checks: Checks connectivity between this node and the managers and other nodes.
    host_checks: Checks whether this host meets the requirements of a node.
"""
