"""Userspace WireGuard, for nodes that cannot use the kernel's implementation.

It runs as a sidecar (see `dataplane.sidecar`). The daemon starts it with two descriptors: a TUN
device in the WireGuard namespace, and a UDP socket that reaches the other nodes. It implements the
standard protocol and interoperates with kernel WireGuard.

    daemon: client ──► Unix socket ──► process ── device ── peer ── session, noise, macs, timers

Each WireGuard guest has a process of its own (see `dataplane.kernel.guests.tunnels`).

Invariants: the node's private key is generated in the process and never leaves it. An upgrade
therefore does not replace the process, because the new key would interrupt traffic. All modules
except `client`, `process` and `udp` are pure.
"""
