"""The API server: listeners, route registration, version checks and error responses.

`serve(backend, path)` serves the API on a Unix socket for the duration of its context.

Invariants: every request gets exactly one response, and error responses are JSON. The number of
connections is limited. At the limit, the server finds the client with the most connections and
closes that client's oldest one. A client that leaks connections therefore does not affect other
clients. Clients are identified by process on the Unix socket, and by IP address on the metrics
port.
"""

import asyncio
import logging
import os
import socket
import struct
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from cluster.aio.connection import Connection
from cluster.aio.request_shares import RequestShares
from cluster.aio.storage import StorageTimeoutError
from cluster.api import node_proxy
from cluster.api.admin import (
    addresses,
    backups,
    challenges,
    doctor,
    exports,
    gossip,
    metrics,
    readiness,
    restore_copies,
    shutdown,
    stack_restores,
    task_pauses,
    users,
    volume_moves,
    volume_restores,
    volume_snapshots,
    volume_transfers,
)
from cluster.api.admin.metrics import REQUEST_STATS, RequestStats
from cluster.api.admin.restore_driver import drive_restores
from cluster.api.backend.interfaces import Backend
from cluster.api.dashboard import routes as dashboard
from cluster.api.dashboard.overview import Overview
from cluster.api.diagnose import routes as diagnose
from cluster.api.engine import (
    archives,
    attach,
    events,
    execs,
    guests,
    image_transfers,
    images,
    port_forward,
    stats,
    system,
    unsupported,
    volumes,
)
from cluster.api.engine.containers import changes as container_changes
from cluster.api.engine.containers import create as container_create
from cluster.api.engine.containers import networks as container_networks
from cluster.api.engine.containers import routes as containers
from cluster.api.engine.events import EventHistory
from cluster.api.engine.system import OS_TYPE
from cluster.api.flows import routes as flows
from cluster.api.flows.address_history import AddressHistory
from cluster.api.http.access import USER_HEADER, admitted, authorized, delayed, is_read_only
from cluster.api.http.connection_quota import CONNECTIONS_MAX, ConnectionQuota, refusing_server
from cluster.api.http.errors import PAGE_NOT_FOUND, message_of, status_of
from cluster.api.http.fencing import fenced
from cluster.api.http.forwarding import Forwarder, worker_readable_routes
from cluster.api.http.request import (
    API_VERSION,
    API_VERSION_MIN,
    BODY_BYTES_MAX,
    HEADER_BYTES_MAX,
    HEADERS_MAX,
    REQUEST_LINE_BYTES_MAX,
    error_response,
    version_numbers,
)
from cluster.api.http.routes import SERVER_STATE, Route
from cluster.api.local_images import blobs
from cluster.api.node_proxy import NodeProxy
from cluster.api.swarm import (
    access_logs,
    deployment_facts,
    jobs,
    logs,
    networks,
    node_logs,
    nodes,
    rebalance,
    registries,
    releases,
    secrets_configs,
    services,
    stack_trial,
    tasks,
    tls_keys,
    volume_bindings,
)
from cluster.api.swarm import cluster as swarm
from cluster.api.tcp_port import TcpPort
from cluster.linux.damage import SHORTAGES
from cluster.model.errors import ClusterError, UnavailableError
from gossip.connections import ConnectionLimit, source_network

logger = logging.getLogger(__name__)

SOCKET_MODE = 0o660
"""Read and write access for the owner and the socket's group, as in Docker."""
BACKLOG = 128
METRICS_CONNECTIONS_MAX = 32
"""The connection limit of each unauthenticated TCP port: metrics and health checks."""
PUBLIC_LINE_BYTES_MAX = 8 * 1024
"""The size limit of the request line and of each header on the unauthenticated TCP ports."""
SHUTDOWN_TIMEOUT_S = 0.1
"""How long open requests may continue after the server stops.

Streams such as `docker events` never end on their own, so they always use up this timeout. By then,
the daemon has stopped responding to gossip probes. With a long timeout, other nodes would declare
this node dead while its daemon restarts for an upgrade.
"""
ROUTE_MODULES = (
    system, swarm, nodes, networks, dashboard, services, rebalance, tasks, logs, node_logs,
    access_logs, events, metrics, doctor, gossip, diagnose, volumes, registries, images,
    volume_bindings, volume_moves, volume_snapshots, volume_transfers, exports, task_pauses,
    image_transfers, blobs, secrets_configs,
    containers, stats, execs, attach, container_create, container_changes, guests,
    container_networks, backups, users, addresses, archives, port_forward, challenges, tls_keys,
    volume_restores, shutdown, jobs, stack_trial, deployment_facts, releases, flows, unsupported,
    stack_restores, restore_copies, node_proxy,
)  # fmt: skip
"""The modules that declare the routes of the complete API, in the order of matching."""
_IMAGE_MODULES = (images, image_transfers)
"""The modules whose routes all access the image store."""
_WORKER_MODULES = (nodes, services, tasks, networks, secrets_configs)
"""The modules with routes that a manager serves to workers. See `forwarding.READABLE`."""


def make_app(backend: Backend, history: EventHistory, requests: RequestStats) -> web.Application:
    """Return the aiohttp application that serves a node's complete API.

    Args:
        backend: The node.
        history: The event history. The caller must run `history.run`.
        requests: The counters that are updated for each request.
    """
    app = web.Application(
        client_max_size=BODY_BYTES_MAX,
        middlewares=[requests.count, _error_middleware, _within_shares(_reader)],
    )
    app.on_response_prepare.append(_add_headers(backend.engine_info().version))
    app[SERVER_STATE] = {}
    app[REQUEST_STATS] = requests
    history.include_local_events()
    app[events.HISTORY] = history
    app[dashboard.OVERVIEW] = Overview(backend, history)
    app[flows.ADDRESS_HISTORY] = AddressHistory(backend)
    app[networks.SHOWS_CONTAINERS] = True
    forwarder, proxy = Forwarder(backend), NodeProxy(backend)
    routes = [fenced(backend, it) for module in ROUTE_MODULES for it in _bound(module, backend)]
    routed = (proxy.routed(forwarder.forwarded(admitted(backend, it))) for it in routes)
    _add_routes(app, (authorized(proxy.limited(delayed(backend, it))) for it in routed))
    return app


def make_worker_app(backend: Backend, history: EventHistory) -> web.Application:
    """Return the application that serves the read-only part of a manager's API to workers.

    The caller must run `history.run`.
    """
    app = web.Application(middlewares=[_error_middleware])
    app[SERVER_STATE] = {}
    app[events.HISTORY] = history
    app[networks.SHOWS_CONTAINERS] = False
    routes = [route for module in _WORKER_MODULES for route in module.routes.bind(backend)]
    _add_routes(app, [*worker_readable_routes(routes), *events.worker_routes.bind(backend)])
    return app


def _bound(module: ModuleType, backend: Backend) -> list[Route]:
    """Return a module's routes. Those of the image store fail while its file system hangs."""

    async def checked(handler: Handler, request: web.Request) -> web.StreamResponse:
        async def handle() -> web.StreamResponse:
            return await handler(request)

        if image_transfers.UPLOADS in request.path:
            return await backend.images.disk.perform(handle)
        await backend.images.disk.check()  # the others may stream, so they handle a later hang
        return await handle()

    routes: list[Route] = list(module.routes.bind(backend))
    if module not in _IMAGE_MODULES:
        return routes
    return [replace(it, handler=partial(checked, it.handler)) for it in routes]


def _add_routes(app: web.Application, routes: Iterable[Route]) -> None:
    for route in routes:
        # Unlike `add_get`, `add_route` does not register HEAD. The paths that need it have explicit
        # HEAD routes.
        app.router.add_route(route.method, route.path, route.handler)
        app.router.add_route(route.method, r"/v{version:\d+\.\d+}" + route.path, route.handler)


@asynccontextmanager
async def serve(
    backend: Backend,
    socket_path: Path,
    *,
    group: int | None = None,
    metrics_listen: tuple[str, int] | None = None,
    health_listen: tuple[str, int] | None = None,
    api_listen: tuple[str, int] | None = None,
    api_names: Sequence[str] = (),
    connections_max: int = CONNECTIONS_MAX,
) -> AsyncGenerator[None]:
    """Serve the API on a Unix socket for the duration of the context.

    Args:
        backend: The node.
        socket_path: The socket to create. An existing one is replaced unless a process is listening
            on it.
        group: The numeric ID of a group that may use the socket, in addition to its owner.
        metrics_listen: A TCP address that serves only `/metrics`, without authentication.
        health_listen: A TCP address that serves only `/ready`, without authentication.
        api_listen: A TCP address that serves the API with mutual TLS. See `tcp_port`.
        api_names: Additional hostnames and addresses for the server certificate of `api_listen`.
        connections_max: The connection limit of the Unix socket, and that of `api_listen`.

    Raises:
        OSError: If a socket cannot be created, or another daemon is listening on it.
    """
    await _remove_stale_socket(socket_path)
    history, requests = EventHistory(backend), RequestStats()
    with _listening_socket(socket_path, group) as listener:
        async with AsyncExitStack() as stack:
            app = make_app(backend, history, requests)
            runner = await _run(app, stack)
            loops = [history.run, app[flows.ADDRESS_HISTORY].run, backend.volumes.delete_leftovers]
            api = _within_quota(runner, ConnectionQuota(connections_max, requests.count_refusal))
            loops.append(partial(drive_restores, backend))
            if api_listen is not None and runner.server is not None:
                quota = ConnectionQuota(connections_max, requests.count_refusal)
                port = TcpPort(backend, runner.server, api_listen, api_names, quota)
                stack.callback(port.close)
                loops.append(port.run)
            if metrics_listen is not None:
                routes = metrics.routes.bind(backend)
                await _serve_public("metrics", routes, metrics_listen, requests, stack)
            if health_listen is not None:
                routes = readiness.routes.bind(backend)
                await _serve_public("health", routes, health_listen, requests, stack)
            server = await asyncio.get_running_loop().create_unix_server(api, sock=listener)
            stack.callback(server.close)
            logger.info("API listening: socket=%s", socket_path)
            async with asyncio.TaskGroup() as task_group:
                running = [task_group.create_task(loop()) for loop in loops]
                yield
                for task in running:
                    task.cancel()


async def _serve_public(
    name: str,
    routes: Iterable[Route],
    address: tuple[str, int],
    requests: RequestStats,
    stack: AsyncExitStack,
) -> None:
    """Serve some routes on a TCP address, without authentication, until `stack` is closed."""
    host, port = address
    shares = _within_shares(lambda request: source_network(request.remote or ""))
    app = web.Application(middlewares=[_error_middleware, shares])
    app[SERVER_STATE] = {}
    app[REQUEST_STATS] = requests
    for route in routes:
        app.router.add_route(route.method, route.path, route.handler)
    runner = await _run(app, stack, is_public=True)
    protocols = _limited(runner)
    server = await asyncio.get_running_loop().create_server(protocols, host, port)
    stack.callback(server.close)
    logger.info(
        "%s endpoint listening without authentication: address=%s port=%d", name, host, port
    )


async def _run(
    app: web.Application, stack: AsyncExitStack, *, is_public: bool = False
) -> web.AppRunner:
    runner = web.AppRunner(
        app,
        access_log=None,
        shutdown_timeout=SHUTDOWN_TIMEOUT_S,
        auto_decompress=False,
        max_line_size=PUBLIC_LINE_BYTES_MAX if is_public else REQUEST_LINE_BYTES_MAX,
        max_field_size=PUBLIC_LINE_BYTES_MAX if is_public else HEADER_BYTES_MAX,
        max_headers=HEADERS_MAX,
    )
    await runner.setup()
    stack.push_async_callback(runner.cleanup)
    return runner


def _within_quota(runner: web.AppRunner, quota: ConnectionQuota) -> Callable[[], Connection]:
    """Return a protocol factory for the Unix socket, which refuses connections beyond `quota`."""
    refused = ConnectionLimit[Connection](quota.refused_max)

    def choose(connection: Connection, transport: asyncio.Transport) -> asyncio.Protocol | None:
        client = f"process {_peer_process(transport)}"
        try:
            connection.on_close = quota.admit({client: quota.client_max})
        except UnavailableError as error:
            connection.acquire_slot(refused, client)
            return refusing_server(error)()
        return None if runner.server is None else runner.server()  # None: shutting down

    return lambda: Connection(choose)


def _limited(runner: web.AppRunner) -> Callable[[], Connection]:
    """Return a protocol factory for a public port, on which each address has a fair share."""
    limit = ConnectionLimit[Connection](METRICS_CONNECTIONS_MAX)

    def choose(connection: Connection, transport: asyncio.Transport) -> asyncio.Protocol | None:
        connection.acquire_slot(limit, _peer_address(transport))
        return None if runner.server is None else runner.server()  # None: shutting down

    return lambda: Connection(choose)


def _within_shares(client_of: Callable[[web.Request], str | None]) -> Middleware:
    """Return a middleware that charges each request to its client, unless that is None."""
    shares = RequestShares()

    @web.middleware
    async def charge(request: web.Request, handler: Handler) -> web.StreamResponse:
        if (client := client_of(request)) is None:
            return await handler(request)
        return await shares.run(client, partial(handler, request))

    return charge


def _reader(request: web.Request) -> str | None:
    return f"user {request.headers.get(USER_HEADER)}" if is_read_only(request) else None


def _peer_process(transport: asyncio.Transport) -> str:
    """Return the PID of a Unix socket's client (`SO_PEERCRED` in unix(7))."""
    peer = transport.get_extra_info("socket")
    credentials = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return str(struct.unpack("3i", credentials)[0])


def _peer_address(transport: asyncio.Transport) -> str:
    return str(transport.get_extra_info("peername")[0])


@contextmanager
def _listening_socket(path: Path, group: int | None) -> Generator[socket.socket]:
    """Yield a Unix socket that starts listening only after its group and mode are set."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(str(path))
        if group is not None:
            os.chown(path, -1, group)
        path.chmod(SOCKET_MODE)
        listener.listen(BACKLOG)
        listener.setblocking(False)
        yield listener
    finally:
        listener.close()
        path.unlink(missing_ok=True)


async def _remove_stale_socket(socket_path: Path) -> None:
    try:
        _, writer = await asyncio.open_unix_connection(str(socket_path))
    except FileNotFoundError:
        pass
    except ConnectionRefusedError:
        os.unlink(socket_path)  # noqa: PTH108
    else:
        writer.close()
        await writer.wait_closed()
        raise FileExistsError(f"another daemon is already listening on {socket_path}")


@web.middleware
async def _error_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Validate the headers and the API version, and convert exceptions to error responses."""
    try:
        if "Content-Encoding" in request.headers:
            return error_response(
                415, "compressed request bodies (Content-Encoding) are not supported"
            )
        problem = _version_error(request.match_info.get("version"))
        return error_response(400, problem) if problem else await handler(request)
    except ClusterError as error:
        return error_response(status_of(error), message_of(error))
    except web.HTTPNotFound, web.HTTPMethodNotAllowed:
        return error_response(404, PAGE_NOT_FOUND)
    except web.HTTPException as error:
        return error_response(error.status, error.text or error.reason)
    except ConnectionResetError:
        raise  # the client disconnected, so no response can be sent
    except Exception as error:
        if not isinstance(error, StorageTimeoutError):  # a problem reports that one
            logger.exception("API request failed: method=%s path=%s", request.method, request.path)
        return error_response(500, _describe_unexpected(error))


def _describe_unexpected(error: Exception) -> str:
    if isinstance(error, StorageTimeoutError):
        return str(error)
    if isinstance(error, OSError) and error.errno in SHORTAGES:  # the log may be lost too
        return f"failed to complete the request: {error.strerror}"
    return "internal error: see the daemon's log for details"


def _version_error(version: str | None) -> str:
    if version is None:
        return ""
    requested = version_numbers(version)
    if requested > version_numbers(API_VERSION):
        return (
            f"client version {version} is too new. Maximum supported API version is {API_VERSION}"
        )
    if requested < version_numbers(API_VERSION_MIN):
        return (
            f"client version {version} is too old. Minimum supported API version is "
            f"{API_VERSION_MIN}, please upgrade your client to a newer version"
        )
    return ""


def _add_headers(
    version: str,
) -> Callable[[web.Request, web.StreamResponse], Awaitable[None]]:
    async def add(_request: web.Request, response: web.StreamResponse) -> None:
        response.headers["Api-Version"] = API_VERSION
        response.headers["Ostype"] = OS_TYPE
        response.headers["Docker-Experimental"] = "false"
        response.headers["Server"] = f"hivewire/{version} (linux)"

    return add
