"""Connects guests to their sandboxes (see `dataplane.guests`).

Modules:
    devices: Creates the device between a sandbox and its guest, and configures the guest's end of
        it.
    namespaces: Opens and identifies the network namespaces of other programs.
    resolved: Points systemd-resolved at the name server of a network that the host is attached to.
    router: Turns a sandbox into the router of its guest.
    rules: Renders the nftables tables that confine a guest (pure).
    tables: Installs and deletes the nftables tables of guests, in the calling thread's namespace.
    tunnels: Keeps the WireGuard devices of guests configured with their keys.
"""
