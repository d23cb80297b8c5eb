"""The dashboard's routes under `/hivewire/ui/`, `/hivewire/stats`, and the nodes' reports.

The dashboard's streams use server-sent events. Each event has the form `{"now": UNIX_TIME,
"changes": {TABLE: {KEY: ROW}}}`. The first event contains all rows. Later events contain the
changed rows, with null for deleted ones. The page uses only relative URLs, so it works under any
path prefix.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
from aiohttp import web

from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.local_node import require_agent
from cluster.api.dashboard.actions import perform_untrusted
from cluster.api.dashboard.detail import watch_service
from cluster.api.dashboard.overview import REPORT_PATH, Overview
from cluster.api.dashboard.rows import Tables, Viewer, changes
from cluster.api.dashboard.sampling import report_node, report_service, report_usage
from cluster.api.dashboard.usage import watch_usage
from cluster.api.http.access import is_read_only
from cluster.api.http.reader_slots import ReaderSlots
from cluster.api.http.request import json_response, query_flag, read_body_untrusted
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.http.streaming import Write, stream_written
from cluster.api.swarm.logs import LOG_SLOTS
from cluster.formats.engine_api.allowlist import DASHBOARD, visible
from cluster.model.errors import NotFoundError, UnavailableError
from cluster.model.ids import ServiceId

PREFIX = "/hivewire/ui"
HEARTBEAT_S = 2.0
"""The idle time after which an empty event is sent, so that both ends detect dead connections."""
STREAMS_MAX = {"cluster": 32, "service": 8, "report": 32}
"""The maximum number of open streams of each kind that this node serves.

The kinds are the dashboard's cluster overview, its page for one service, and this node's own
measurements. The limit for service pages is lower, because each one connects to every node. So does
`hivewire stats`, which counts as a service page.
"""
RESERVED_STREAMS = 2
"""The streams of the overview, and of service pages, that only administrators may open."""
_CLUSTER_READERS = PerServer(
    lambda: ReaderSlots(
        "dashboards", total_max=STREAMS_MAX["cluster"] - RESERVED_STREAMS, each_max=8
    )
)
_SERVICE_READERS = PerServer(
    lambda: ReaderSlots(
        "service pages", total_max=STREAMS_MAX["service"] - RESERVED_STREAMS, each_max=4
    )
)
"""The streams that read-only users may have.

The stream of a closed page lasts a few seconds longer, so one browser can hold three service pages.
"""
_STATIC = Path(__file__).with_name("static")
_FILES = {
    "": "text/html",
    "app.js": "text/javascript",
    "app.css": "text/css",
    "icon.svg": "image/svg+xml",
}
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # disables response buffering in nginx
}

OVERVIEW = web.AppKey("overview", Overview)
_STREAMS = PerServer(Counter[str])
"""The number of open streams of each kind."""
routes = RouteTable()


@routes.get(f"{PREFIX}/live")
async def stream_cluster(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Stream the cluster's tables as server-sent events."""
    may_act = backend.engine_info().allows_ui_actions and not is_read_only(request)
    viewer = {"viewer": {"self": Viewer(may_act)}}

    async def run(write: Write) -> None:
        send = _sender(backend, request, write)
        await request.app[OVERVIEW].watch(lambda tables: send({**tables, **viewer}))

    with _CLUSTER_READERS.of(request).held(request):
        return await _stream(request, "cluster", run)


@routes.get(f"{PREFIX}/live/{{id}}")
async def stream_service(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Stream the detail tables of a service, given its full ID, as server-sent events.

    Raises:
        NotFoundError: If the ID is not alphanumeric.
    """
    service = ServiceId(request.match_info["id"])
    if not (service.isascii() and service.isalnum()):  # it is used in URLs on other nodes
        raise NotFoundError(f"service {service} not found")
    slots = request.app[OVERVIEW].connection_slots
    watch = partial(watch_service, backend, slots, LOG_SLOTS.of(request), service)
    with _SERVICE_READERS.of(request).held(request):
        return await _stream(
            request, "service", lambda write: watch(_sender(backend, request, write))
        )


@routes.get("/hivewire/stats")
async def stream_usage(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Stream the resource usage and restarts of all tasks as JSON lines.

    Each line is a list of `UsageRow`. The query parameter `stack` selects a stack, and `stream=0`
    ends the response after the first line.

    Raises:
        UnavailableError: If the node is not in a cluster or is still starting.
    """
    require_agent(backend)
    slots = request.app[OVERVIEW].connection_slots

    async def run(write: Write) -> None:
        async def send(rows: object) -> bool:
            await write(msgspec.json.encode(rows) + b"\n")
            return "stream" not in request.query or query_flag(request, "stream")

        await watch_usage(backend, slots, request.query.get("stack", ""), send)

    with _SERVICE_READERS.of(request).held(request):
        return await _stream(request, "service", run, "application/x-ndjson")


@routes.post(f"{PREFIX}/actions")
async def act(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Perform the dashboard action in the request body.

    Requiring a JSON content type prevents cross-site request forgery.
    """
    await perform_untrusted(backend, await read_body_untrusted(request))
    return json_response({})


@routes.get(REPORT_PATH)
@routes.get(f"{REPORT_PATH}/{{id}}")
async def stream_reports(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Stream this node's measurements for the dashboard as JSON lines.

    If the path names a service, the reports describe that service's tasks on this node. With
    the query parameter `usage`, they give the resource usage of all of its tasks. Otherwise, they
    describe the node's load and traffic.
    """

    async def run(write: Write) -> None:
        async def send(report: object) -> None:
            await write(msgspec.json.encode(report) + b"\n")

        if service := request.match_info.get("id"):
            await report_service(backend, service, send)
        elif query_flag(request, "usage"):
            await report_usage(backend, send)
        else:
            await report_node(backend, send)

    return await _stream(request, "report", run, "application/x-ndjson")


async def _stream(
    request: web.Request,
    kind: str,
    run: Callable[[Write], Awaitable[None]],
    content_type: str = "text/event-stream",
) -> web.StreamResponse:
    streams = _STREAMS.of(request)
    if streams[kind] >= STREAMS_MAX[kind]:
        raise UnavailableError(
            f"too many dashboard views are open on this node ({streams[kind]}): "
            "close one and try again"
        )
    streams[kind] += 1
    try:
        return await stream_written(request, _HEADERS | {"Content-Type": content_type}, run)
    finally:
        streams[kind] -= 1


def _sender(
    backend: StoreLocalAndRemote, request: web.Request, write: Write
) -> Callable[[Tables], Awaitable[None]]:
    """Return a function that writes the rows changed since its previous call as one event."""
    clock = asyncio.get_running_loop().time
    sent: Tables = {}
    due_at = 0.0

    async def send(tables: Tables) -> None:
        nonlocal sent, due_at
        found, sent = changes(sent, tables), tables
        if found or clock() >= due_at:
            due_at = clock() + HEARTBEAT_S
            rows: object = found
            if is_read_only(request):
                rows = visible(msgspec.json.decode(msgspec.json.encode(found)), DASHBOARD)
            event = msgspec.json.encode({"now": backend.now(), "changes": rows})
            await write(b"data: " + event + b"\n\n")

    return send


async def _file(name: str, _backend: StoreLocalAndRemote, _request: web.Request) -> web.Response:
    body = await asyncio.to_thread((_STATIC / (name or "index.html")).read_bytes)
    return web.Response(body=body, content_type=_FILES[name], charset="utf-8", headers=_HEADERS)


for _name in _FILES:
    routes.add("GET", f"{PREFIX}/{_name}", partial(_file, _name))
