"""Forwards a worker's read requests for cluster objects to a manager.

As in Docker, a worker rejects requests for services, tasks, nodes and other cluster objects. The
exception is a worker with a task that mounts the Engine API socket, so that tools such as Traefik
and Prometheus can run on any node. Managers authorize the worker from their own state (see
`dispatch.endpoints`) and serve it with `server.make_worker_app`.

Invariants: a worker cannot change anything, and cannot read tokens, keys, logs, environment
variables or config data. A compromised worker therefore cannot take over the cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

import msgspec
from aiohttp import web

from cluster.api.backend.node_context import LocalState, Membership
from cluster.api.backend.remote_nodes import RemoteNodes
from cluster.api.docker_json.fields import as_list, as_object
from cluster.api.http.routes import Handler, Route
from cluster.api.http.streaming import stream
from cluster.model.errors import ForbiddenError, NotFoundError

_KINDS = ("services", "tasks", "nodes", "networks", "secrets", "configs")
READABLE = frozenset({*(f"/{kind}" for kind in _KINDS), *(f"/{kind}/{{id}}" for kind in _KINDS)})
"""The paths of the GET routes that workers forward to a manager."""
_PRIVATE = frozenset({"Env", "Data"})
"""The JSON keys that are redacted, because environment variables and configs often contain
passwords. Labels with these names are not redacted.
"""
FORWARDED_REQUESTS_MAX = 8
"""The limit on a worker's concurrent forwarded requests. Events use one additional connection."""


def worker_readable_routes(routes: Iterable[Route]) -> list[Route]:
    """Return the subset of routes that managers serve to workers, with redacted responses."""
    return [
        replace(route, handler=redact_private_fields(route.handler))
        for route in routes
        if route.method == "GET" and route.path in READABLE
    ]


class Forwarder:
    """Forwards requests for cluster objects from a worker to a manager."""

    def __init__(self, backend: RemoteNodes) -> None:
        self._backend = backend
        self._semaphore = asyncio.Semaphore(FORWARDED_REQUESTS_MAX)

    def forwarded(self, route: Route) -> Route:
        """Wrap a route so that a worker forwards its requests to a manager, if it is authorized.

        Routes other than GET on a path in `READABLE` are returned unchanged.
        """
        if route.method != "GET" or route.path not in READABLE:
            return route

        async def handler(request: web.Request) -> web.StreamResponse:
            if not is_worker(self._backend.membership()):
                return await route.handler(request)
            if route.path == "/networks/{id}":  # only this node knows its containers on a network
                with suppress(NotFoundError):
                    return await route.handler(request)
            async with self._semaphore, AsyncExitStack() as stack:
                requested = self._backend.ask_managers(request.path_qs)
                try:
                    reply = await stack.enter_async_context(requested)
                except ForbiddenError:  # respond as a Docker worker would
                    return await route.handler(request)
                return await stream(request, reply.content_type, reply.pieces, status=reply.status)

        return replace(route, handler=handler)


def is_worker(membership: Membership) -> bool:
    """Return whether the node is an active cluster member that is not a manager."""
    return membership.state is LocalState.ACTIVE and not membership.is_manager


def redact_private_fields(handler: Handler) -> Handler:
    """Wrap a handler to remove environment variables and config data from its JSON responses."""

    async def redacting(request: web.Request) -> web.StreamResponse:
        response = await handler(request)
        is_json = response.content_type == "application/json"
        if is_json and isinstance(response, web.Response) and isinstance(response.body, bytes):
            shown = _redact(msgspec.json.decode(response.body))
            response.body = msgspec.json.encode(shown)
        return response

    return redacting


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
