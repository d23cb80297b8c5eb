"""Rejects the changes of a client that has lost its certificate or the lock of its stack.

Each transaction of a request that names a lock also rewrites the lock's config. Raft therefore
rejects it once that config is deleted, however long the request was delayed. A user's transactions
depend on the certificate in the same way. See `docs/design/control-plane.md`.
"""

from dataclasses import replace

from aiohttp import web

from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.http.access import FINGERPRINT_HEADER
from cluster.api.http.forwarding import is_worker
from cluster.api.http.request import fresh_snapshot
from cluster.api.http.routes import Route
from cluster.model.errors import FailedPreconditionError
from cluster.model.ids import FileId
from cluster.model.stack.release import LOCK_HEADER, LOCK_LABEL, LOCK_LOST
from cluster.state.changes import Change, ExpectUser, RelabelFile
from cluster.store.committer import FENCE


def fenced(backend: ClusterStore, route: Route) -> Route:
    """Wrap a route so that its transactions depend on a request's user and lock, if any."""

    async def handler(request: web.Request) -> web.StreamResponse:
        fence = await _lock_fence(backend, request)
        if fingerprint := request.headers.get(FINGERPRINT_HEADER):
            fence = (ExpectUser(fingerprint), *fence)
        token = FENCE.set(fence)
        try:
            return await route.handler(request)
        finally:
            FENCE.reset(token)

    return replace(route, handler=handler)


async def _lock_fence(backend: ClusterStore, request: web.Request) -> tuple[Change, ...]:
    lock_id = FileId(request.headers.get(LOCK_HEADER, ""))
    if not lock_id or request.method in ("GET", "HEAD") or is_worker(backend.membership()):
        return ()
    lock = backend.snapshot().files.get(lock_id)
    if lock is None:  # this manager may lag behind
        lock = (await fresh_snapshot(backend)).files.get(lock_id)
    if lock is None or LOCK_LABEL not in lock.labels:
        raise FailedPreconditionError(LOCK_LOST)
    return (RelabelFile(lock.id, lock.name, lock.labels, backend.now()),)
