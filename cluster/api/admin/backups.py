"""The `/hivewire/backup` and `/hivewire/restore` routes for encrypted cluster backups."""

from __future__ import annotations

from dataclasses import replace

from aiohttp import web

from cluster.api.backend.interfaces import StoreAndMembership
from cluster.api.backend.membership import RestoreRequest
from cluster.api.backend.node_context import LocalState
from cluster.api.http.errors import ALREADY_IN_SWARM, BodyTooLargeError, NodeRoleError
from cluster.api.http.request import (
    Route,
    fresh_snapshot,
    json_response,
    require_cluster,
    require_manager,
)
from cluster.model.cluster import BACKUP_KEY_BYTES
from cluster.state.changes import PutCluster

BACKUP_BYTES_MAX = 256 * 1024 * 1024
KEY_HEADER = "Hivewire-Backup-Key"
"""The header that carries the key of a restore request. A key in the URL could end up in logs."""


class BackupRoutes:
    """Handlers that create and restore backups and manage the backup key."""

    def __init__(self, backend: StoreAndMembership) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the backup and restore routes."""
        return [
            Route("GET", "/hivewire/backup", self.make),
            Route("GET", "/hivewire/backup/key", self.key),
            Route("POST", "/hivewire/backup/key/rotate", self.rotate_key),
            Route("POST", "/hivewire/restore", self.restore),
        ]

    async def make(self, _request: web.Request) -> web.Response:
        """Respond with an encrypted backup of this manager's identity and the cluster state."""
        require_manager(self._backend.membership())
        encrypted = await self._backend.backup()
        return web.Response(body=encrypted, content_type="application/octet-stream")

    async def key(self, _request: web.Request) -> web.Response:
        """Respond with the key that decrypts this cluster's backups."""
        require_manager(self._backend.membership())
        return json_response({"Key": self._backend.backup_key()})

    async def rotate_key(self, request: web.Request) -> web.Response:
        """Replace the backup key, and return the new one."""
        snapshot = await fresh_snapshot(self._backend)
        cluster = require_cluster(snapshot)
        changed = replace(cluster, backup_key=self._backend.rng.randbytes(BACKUP_KEY_BYTES))
        await self._backend.propose([PutCluster(changed, expect=cluster.meta.version)])
        await fresh_snapshot(self._backend)  # a follower must not return the previous key
        return await self.key(request)

    async def restore(self, request: web.Request) -> web.Response:
        """Restore the backup in the request body, making this node the backed-up manager.

        Raises:
            NodeRoleError: If this node is already in a cluster.
            BodyTooLargeError: If the backup exceeds `BACKUP_BYTES_MAX`.
            InvalidArgumentError: If the key is wrong or the backup is corrupt.
        """
        if self._backend.membership().state is not LocalState.INACTIVE:
            raise NodeRoleError(ALREADY_IN_SWARM)
        data = bytearray()
        async for chunk in request.content.iter_any():
            data += chunk
            if len(data) > BACKUP_BYTES_MAX:
                raise BodyTooLargeError(
                    f"the backup exceeds the size limit of {BACKUP_BYTES_MAX} bytes"
                )
        advertised = request.query.get("advertiseAddr", "")
        key = request.headers.get(KEY_HEADER, "")
        return json_response(
            await self._backend.restore(RestoreRequest(bytes(data), key, advertised))
        )
