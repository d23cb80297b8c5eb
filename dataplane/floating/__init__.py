"""Floating addresses: IP addresses that move between the nodes on one layer-2 segment.

The nodes elect an address's holder with ARP or Neighbor Discovery probes on that segment, so they
need neither managers nor gossip. The holder assigns the address to its interface with a short
lifetime, and keeps renewing it.

Source: `docs/decisions/0037-the-link-elects-the-holder.md`.

Modules:
    driver: Runs the elections for this node's floating addresses, and applies their results to the
        kernel.
    election: Decides whether this node holds a floating address, from the packets on the link
        (pure).
    link: Finds the interface for a floating address, and exchanges packets on it.
    packets: Encodes and decodes the ARP and Neighbor Discovery packets of a floating address
        (pure).
"""
