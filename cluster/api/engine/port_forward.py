"""Connects a client to a TCP port of a container of this node, published or not.

`POST /containers/{id}/port-forward?port=80` with `Upgrade: tcp`; Docker has no such call. The
connection comes from inside the task, so it also reaches a server on the task's loopback.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from functools import partial
from pathlib import Path

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.engine.containers import find_container
from cluster.api.engine.hijack import is_upgrade, pass_through
from cluster.api.engine.stats import first_pid
from cluster.api.http.request import DRY_RUN, Route, query_flag, query_integer
from cluster.api.http.streaming import read_chunks
from cluster.model.errors import ConflictError, InvalidArgumentError
from cluster.model.task import task_name
from dataplane.kernel.netns import run_in_namespace

CONNECT_S = 5.0
_PORTS = range(1, 2**16)


class PortForwardRoutes:
    """Carries one TCP connection for each request."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the calls that this object answers."""
        return [Route("POST", "/containers/{id}/port-forward", self.forward)]

    async def forward(self, request: web.Request) -> web.StreamResponse:
        """Carry bytes until the container's side ends, or the client goes."""
        local, task = find_container(self._backend, request.match_info["id"])
        if query_flag(request, DRY_RUN):  # a trial connection would use up a debugger's port
            return web.Response(status=204)
        port = query_integer(request, "port")
        if port not in _PORTS or not is_upgrade(request):
            raise InvalidArgumentError(
                "a port from 1 to 65535 and the header `Upgrade: tcp` are needed"
            )
        namespace = Path(f"/proc/{await first_pid(local, task)}/ns/net")
        hosts = ("127.0.0.1", "::1", *(it.address for it in task.attachments))
        connection = await _connect(namespace, hosts, port)
        if connection is None:
            raise ConflictError(f"nothing listens on port {port} of {task_name(task)}")
        reader, writer = await asyncio.open_connection(sock=connection)
        try:
            return await pass_through(
                request, "application/octet-stream", read_chunks(reader), writer
            )
        finally:
            writer.transport.abort()


async def _connect(namespace: Path, hosts: tuple[str, ...], port: int) -> socket.socket | None:
    # A node without root may not enter the machine's namespace, not even from within.
    try:
        is_own = await asyncio.to_thread(namespace.samefile, "/proc/self/ns/net")
    except OSError as error:
        raise ConflictError(f"cannot enter the container's network: {error.strerror}") from error
    for host in hosts:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        make = partial(socket.socket, family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        with suppress(OSError), run_in_namespace(None if is_own else namespace, make) as attempt:
            attempt.setblocking(False)
            async with asyncio.timeout(CONNECT_S):
                await asyncio.get_running_loop().sock_connect(attempt, (host, port))
            return attempt.dup()
    return None
