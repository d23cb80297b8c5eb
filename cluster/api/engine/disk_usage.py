"""The `/system/df` route, which reports the disk usage of this node's images and volumes."""

from __future__ import annotations

import asyncio

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.docker_json.fields import Json
from cluster.api.engine.images import summarize
from cluster.api.engine.volumes import volume_view
from cluster.api.http.request import Route, json_response
from cluster.images.inventory import total_bytes


class DiskUsageRoutes:
    """The handler behind `docker system df`."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the `/system/df` route."""
        return [Route("GET", "/system/df", self.usage)]

    async def usage(self, request: web.Request) -> web.Response:
        """Respond with the disk usage of images and volumes, or of the types given by `type`."""
        types = request.query.getall("type", ["image", "volume"])
        images = await asyncio.to_thread(self._backend.images.stored) if "image" in types else []
        return json_response(
            {
                "LayersSize": total_bytes(images),
                "Images": await summarize(self._backend.images, images),
                "Containers": [],
                "Volumes": await self._volumes() if "volume" in types else [],
                "BuildCache": [],
            }
        )

    async def _volumes(self) -> list[Json]:
        store = self._backend.volumes
        return [
            {
                **volume_view(store, volume),
                "UsageData": {
                    "Size": await store.size_bytes(volume.name),
                    "RefCount": len(await store.users(volume.name)),
                },
            }
            for volume in await store.volumes()
        ]
