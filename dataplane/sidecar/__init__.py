"""Starts, confines and controls the helper processes that outlive the daemon.

Modules:
    control_client: The daemon's side of a detached process: one request at a time, with a time
        limit.
    control_socket: The unix socket by which daemons find a detached process and ask it for
        something.
    ipc: Documents, and opened descriptors, on a unix socket (SOCK_SEQPACKET), without asyncio.
    privileges: Drops the privileges of the sidecars (DNS, WireGuard, TLS proxy), which parse
        untrusted input.
    replies: Validates the values in a sidecar's JSON reply (pure).
    spawn: Processes that the daemon starts and that outlive it, each found again by its unix
        socket.
"""
