"""The `/system/df` route, which reports the disk usage of this node's images and volumes."""

from __future__ import annotations

import asyncio

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.docker_json.fields import Json
from cluster.api.engine.images import summarize
from cluster.api.engine.volumes import volume_view
from cluster.api.http.request import json_response
from cluster.api.http.routes import RouteTable
from cluster.images.inventory import total_bytes

routes = RouteTable()


@routes.get("/system/df")
async def usage(backend: LocalNode, request: web.Request) -> web.Response:
    """Respond with the disk usage of images and volumes, or of the types given by `type`."""
    types = request.query.getall("type", ["image", "volume"])
    images = await asyncio.to_thread(backend.images.stored) if "image" in types else []
    return json_response(
        {
            "LayersSize": total_bytes(images),
            "Images": await summarize(backend.images, images),
            "Containers": [],
            "Volumes": await _volumes(backend) if "volume" in types else [],
            "BuildCache": [],
        }
    )


async def _volumes(backend: LocalNode) -> list[Json]:
    store = backend.volumes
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
