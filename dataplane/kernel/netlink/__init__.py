"""Netlink sockets, and codecs for the netlink families that the driver uses.

Modules:
    channel: A synchronous netlink socket for batched requests and dumps.
    codec: Encodes and decodes netlink messages and attributes (pure).
    conntrack: Builds netlink requests that list and delete conntrack entries, and parses entries
        (pure).
    dumps: Parses rtnetlink and nftables dumps, and builds the nftables dump requests (pure).
    events: Determines whether a netlink notification affects hivewire's rules or devices (pure).
    floating: Builds and parses the rtnetlink messages for floating addresses, in both families
        (pure).
    rtnetlink: Builds rtnetlink requests for links, addresses, routes, rules and neighbors (pure).
    wireguard: Builds and parses generic netlink messages that configure kernel WireGuard (pure).
"""
