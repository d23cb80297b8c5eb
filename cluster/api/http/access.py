"""Role-based authorization of API requests: admin or read-only.

A request carries its role in the header `ROLE_HEADER`, and counts as admin without it. On the TCP
port, the server overwrites this header with the authenticated user's role. The header is kept when
a manager forwards a request to another node. Clients of the Unix socket are administrators, so by
setting the header they can only reduce their own privileges.

Invariant: a read-only user can call only the routes in `READ_ONLY`, so new routes are denied by
default. None of these routes exposes tokens, keys, environment variables, config data or the files
of tasks.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from aiohttp import web

from cluster.api.http.forwarding import READABLE, redact_private_fields
from cluster.api.http.routes import Route
from cluster.model.cluster import UserRole
from cluster.model.errors import ForbiddenError

logger = logging.getLogger(__name__)

ROLE_HEADER = "Hivewire-Role"
USER_HEADER = "Hivewire-User"
NODE_PATH = "/hivewire/nodes/{node}/{path:.+}"
READ_ONLY = READABLE | {
    "/_ping", "/version", "/info", "/events", "/metrics", "/plugins", "/plugins/{id:.+}/json",
    "/services/{id}/logs", "/tasks/{id}/logs", "/hivewire/services/{id}/access-log",
    "/containers/json", "/containers/{id}/json", "/containers/{id}/logs", "/containers/{id}/stats",
    "/containers/{id}/top",
    "/images/json", "/images/{name:.+}/json", "/volumes", "/volumes/{id}", "/system/df",
    "/hivewire/doctor", "/hivewire/gossip/members", "/hivewire/gossip/tables",
    "/hivewire/gossip/tables/{scope}", "/hivewire/volume-bindings", "/hivewire/stale-volumes",
    "/hivewire/ui/", "/hivewire/ui/app.js", "/hivewire/ui/app.css", "/hivewire/ui/icon.svg",
    "/hivewire/ui/live", "/hivewire/ui/live/{id}",
    "/hivewire/attachments", "/hivewire/attachments/{id}",
    "/hivewire/addresses", "/hivewire/addresses/{address}", "/hivewire/address-states",
    NODE_PATH,
}  # fmt: skip
"""Paths that a read-only user may GET."""


def is_read_only(request: web.Request) -> bool:
    """Return whether the request carries a role other than admin."""
    return request.headers.get(ROLE_HEADER, UserRole.ADMIN) != UserRole.ADMIN


def authorized(route: Route) -> Route:
    """Wrap a route with a role check and an audit log.

    Administrators may make any request. Read-only users may only read the paths in `READ_ONLY`, and
    their responses omit environment variables and config data. Every other request from an
    authenticated user is logged, whether it is allowed or denied.

    Raises:
        ForbiddenError: From the returned route, if a read-only user's request is denied.
    """
    redacted = redact_private_fields(route.handler)

    async def handler(request: web.Request) -> web.StreamResponse:
        user = request.headers.get(USER_HEADER, "")
        is_reading = request.method in ("GET", "HEAD") and route.path in READ_ONLY
        is_admin = not is_read_only(request)
        if user and not is_reading:
            logger.info(
                "API request: user=%s method=%s path=%r allowed=%s",
                *(user, request.method, request.path, is_admin),
            )
        if is_admin:
            return await route.handler(request)
        if not is_reading:
            raise ForbiddenError(
                f"user {user} is read-only: this operation requires the admin role"
            )
        return await redacted(request)

    return replace(route, handler=handler)
