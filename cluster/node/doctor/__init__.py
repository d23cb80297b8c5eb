"""The checks of `hivewire doctor`.

Modules:
    connectivity_checks: Checks how this node gets on with the managers, and with each other node.
    host_checks: Checks this machine: before it joins a cluster, and whenever an operator asks.
"""
