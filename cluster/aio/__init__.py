"""Utilities for asyncio: task groups, server connections and the reconcile loop.

Modules:
    connection: Server connections that count against a per-peer connection limit.
    fault_barrier: Skips an object whose processing raises an exception, so that other objects are
        unaffected.
    http_body: Reads HTTP response bodies from untrusted servers, with a size limit.
    local_events: Passes the events of a node's containers, images and volumes to `docker events`.
    reconcile: The generic control loop: observe the state, decide on actions, perform them, and
        wait.
    task_group: A task group that handles cancellation like Python 3.13, on older versions too.
    tls_bridge: Bridges a TLS connection to a plain Unix socket, keeping half-closed connections
        open.
"""
