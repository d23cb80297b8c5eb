"""Utilities for asyncio: task groups, server connections and the reconcile loop.

Modules:
    connection: A connection to one of our servers, counted for its peer, who may hold only so many.
    fault_barrier: Keeps a bug that one object triggers from failing a list, a session or a control
        loop.
    http_body: Reads HTTP response bodies from untrusted servers, with a size limit.
    reconcile: The one control loop: observe a view, decide actions, perform them, wait for a
        change.
    task_group: Task groups that treat cancellation as Python 3.13 does, on older versions too.
    tls_bridge: Bridges a TLS connection to a plain unix socket, keeping half-closed connections
        open.
"""
