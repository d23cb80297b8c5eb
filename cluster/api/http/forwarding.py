"""Workers ask a manager for what only managers know: services, tasks, nodes and so on.

Docker's workers refuse such questions, and so does a worker here, unless one of its tasks mounts
the engine's socket: Traefik, Prometheus and others read the cluster from wherever they run.
Managers decide by their own state who may ask (`dispatch.endpoints`), and answer with
`server.make_worker_app`.

Invariants: a worker changes nothing, and reads no tokens, keys, logs, environments or data of
configs: a node that was broken into does not become the cluster's master.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import AsyncExitStack
from dataclasses import replace

import msgspec
from aiohttp import web

from cluster.api.backend.node_context import LocalState, Membership
from cluster.api.backend.remote_nodes import RemoteNodes
from cluster.api.docker_json.fields import as_list, as_object
from cluster.api.http.request import Handler, Route
from cluster.api.http.streaming import stream
from cluster.model.errors import ForbiddenError

_KINDS = ("services", "tasks", "nodes", "networks", "secrets", "configs")
READABLE = frozenset({*(f"/{kind}" for kind in _KINDS), *(f"/{kind}/{{id}}" for kind in _KINDS)})
"""Paths of GET calls that workers forward."""
_PRIVATE = frozenset({"Env", "Data"})
"""Keys that workers are not shown: many people keep passwords in variables and configs. As names of
labels they mean nothing of the kind."""
FORWARDED_REQUESTS_MAX = 8
"""That a worker has under way at a time; one more connection brings it events."""


def worker_readable_routes(routes: Iterable[Route]) -> list[Route]:
    """Return what managers answer to workers."""
    return [
        replace(route, handler=redact_private_fields(route.handler))
        for route in routes
        if route.method == "GET" and route.path in READABLE
    ]


class Forwarder:
    """Asks managers what this node cannot know."""

    def __init__(self, backend: RemoteNodes) -> None:
        self._backend = backend
        self._semaphore = asyncio.Semaphore(FORWARDED_REQUESTS_MAX)

    def forwarded(self, route: Route) -> Route:
        """Return `route`, answered by a manager where this node is none and may ask."""
        if route.method != "GET" or route.path not in READABLE:
            return route

        async def handler(request: web.Request) -> web.StreamResponse:
            if not is_worker(self._backend.membership()):
                return await route.handler(request)
            async with self._semaphore, AsyncExitStack() as stack:
                requested = self._backend.ask_managers(request.path_qs)
                try:
                    reply = await stack.enter_async_context(requested)
                except ForbiddenError:  # then this node answers as Docker's workers do
                    return await route.handler(request)
                return await stream(request, reply.content_type, reply.pieces, status=reply.status)

        return replace(route, handler=handler)


def is_worker(membership: Membership) -> bool:
    """Return whether a node has managers to ask, and is none itself."""
    return membership.state is LocalState.ACTIVE and not membership.is_manager


def redact_private_fields(handler: Handler) -> Handler:
    """Return `handler` with no environments and no data of configs in its JSON answers."""

    async def answer(request: web.Request) -> web.StreamResponse:
        response = await handler(request)
        is_json = response.content_type == "application/json"
        if is_json and isinstance(response, web.Response) and isinstance(response.body, bytes):
            shown = _redact(msgspec.json.decode(response.body))
            response.body = msgspec.json.encode(shown)
        return response

    return answer


def _redact(value: object) -> object:
    if (items := as_list(value)) is not None:
        return [_redact(item) for item in items]
    if (fields := as_object(value)) is not None:
        return {
            name: item if name == "Labels" else _redact(item)
            for name, item in fields.items()
            if name not in _PRIVATE
        }
    return value
