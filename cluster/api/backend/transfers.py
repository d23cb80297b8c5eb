"""Keeps long transfers and CA rotations apart.

The end of a rotation closes all connections between nodes, because one that the old root has
authenticated may be an intruder's. A transfer therefore waits for a rotation that is advancing, and
a later rotation waits for the transfer (`cluster.node.member.trust`).
"""

from collections.abc import Awaitable, Callable
from functools import wraps

from aiohttp import web

from cluster.aio.waiting import poll_until
from cluster.api.backend.interfaces import StoreAndRemote
from cluster.control.certificates.ca_rotation import is_advancing

ROTATION_WAIT_S = 60.0
"""Maximum time for which a CA rotation delays the start of a transfer."""
_POLL_S = 0.2


def long_transfer[Node: StoreAndRemote, Response](
    handler: Callable[[Node, web.Request], Awaitable[Response]],
) -> Callable[[Node, web.Request], Awaitable[Response]]:
    """Mark the handler of a route that moves a volume's data between nodes."""

    @wraps(handler)
    async def handle(backend: Node, request: web.Request) -> Response:
        def is_settled() -> bool:
            snapshot = backend.snapshot()
            is_restarting = snapshot.cluster is None or backend.membership().is_starting
            return not (is_restarting or is_advancing(snapshot))

        if is_advancing(backend.snapshot()):
            await poll_until(is_settled, ROTATION_WAIT_S, _POLL_S)
        with backend.open_transfer():
            return await handler(backend, request)

    return handle
