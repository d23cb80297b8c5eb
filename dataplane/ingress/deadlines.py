"""Inactivity deadlines of established connections, as listed in `docs/guides/https.md`.

They are checked by a periodic sweep, so relaying data costs no timer operation. Responses are not
parsed: a long poll looks like an idle keep-alive connection, and both get the same limit.
"""

from __future__ import annotations

from dataplane.ingress.connections import Connection
from dataplane.ingress.routes import ProtocolMode

FIRST_REQUEST_S_MAX = 30.0
BODY_STALL_S_MAX = 50.0
HTTP_IDLE_S_MAX = 3600.0
STREAM_IDLE_S_MAX = 24 * 3600.0
"""Idle timeout for WebSocket, HTTP/2 and other protocols that the proxy does not parse."""
PUBLISHED_PORT_IDLE_S_MAX = 5 * 24 * 3600.0
"""Idle timeout for published TCP ports. It matches nf_conntrack_tcp_timeout_established, which
applies where the kernel forwards them.
"""


def deadline(client: Connection, replica: Connection) -> float:
    """Return when a connection expires unless it makes progress, in monotonic seconds."""
    active_at = max(client.opened_at, client.active_at, replica.active_at)
    if client.target.route.mode is ProtocolMode.PLAIN:
        return active_at + PUBLISHED_PORT_IDLE_S_MAX
    if not _has_started(client, replica):
        return client.opened_at + FIRST_REQUEST_S_MAX
    if client.rewriter is None or client.rewriter.is_upgraded:
        return active_at + STREAM_IDLE_S_MAX
    if client.rewriter.is_in_body and replica.held is None:  # otherwise the replica is the slow one
        return active_at + BODY_STALL_S_MAX
    return active_at + HTTP_IDLE_S_MAX


def _has_started(client: Connection, replica: Connection) -> bool:
    if client.rewriter is not None:
        return client.rewriter.requests > 0
    if client.target.route.mode is ProtocolMode.ROUTED:
        return bool(client.active_at)  # servers send SETTINGS unprompted
    return bool(client.active_at or replica.active_at)
