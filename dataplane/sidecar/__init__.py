"""Starts, confines and controls the sidecars: processes that keep running without the daemon.

A node's sidecars are DNS (`dataplane.dns.sidecar`), the HTTPS proxy (`dataplane.proxy`), HAProxy
and its collector (`dataplane.haproxy`), and userspace WireGuard (`dataplane.wireguard`). They are
separate processes because they need different privileges. Each defines its own messages and event
loop, and uses this package for everything else:

    daemon: controller ── client ──► Unix socket (ipc) ──► server ── the sidecar's event loop

The daemon opens every socket and device that requires privileges and passes it to the sidecar. A
sidecar survives a restart or a crash of the daemon, and the next daemon finds it by its control
socket in the run directory.
"""
