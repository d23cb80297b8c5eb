"""Netlink sockets, and codecs for the netlink families that the driver uses.

Modules:
    channel: A netlink socket: batches of requests with their errors, and dumps.
    codec: Netlink messages and attributes to bytes and back (pure).
    conntrack: Deletes tracked connections, so that their next packet is balanced anew (pure).
    dumps: Parses the kernel's netlink dumps into values (pure).
    events: Tells which of the kernel's notifications concern our own rules and devices (pure).
    rtnetlink: Requests to the kernel's routing netlink: links, addresses, routes, rules, neighbours
        (pure).
    wireguard: Requests to the kernel's WireGuard by generic netlink, and its answers (pure).
"""
