"""Floating addresses: IP addresses that move between the nodes on one layer-2 segment.

The nodes elect an address's holder with ARP or Neighbor Discovery probes on that segment, so they
need neither managers nor gossip. The holder assigns the address to its interface with a short
lifetime, and keeps renewing it.

Source: `docs/design/data-plane.md`.
"""
