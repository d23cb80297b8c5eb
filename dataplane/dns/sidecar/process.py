"""The companion itself: serves the daemon's requests, and goes on without a daemon.

Invariants: only the last daemon that has connected is listened to (an earlier one is dead, whatever
it still had to say); trouble with one request ends its connection, not the process.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import resource
import signal
import socket
from dataclasses import asdict
from random import SystemRandom

from dataplane.dns.server import DnsServer
from dataplane.dns.sidecar.channel import accept, receive, send
from dataplane.dns.sidecar.messages import (
    Command,
    DnsRequest,
    DnsStatus,
    decode_names,
    decode_request,
    encode_status,
)
from dataplane.dns.upstreams import Upstream
from dataplane.sidecar.privileges import DNS, drop_privileges

logger = logging.getLogger(__name__)

LOG_BYTES_MAX = 1024 * 1024
"""Of the log; what comes later is lost."""
RETIRE_S_MAX = 5.0
"""For what is under way when it is told to stop: more than a question upstream takes."""
_RETIRE_POLL_S = 0.05
_ORPHAN_POLL_S = 5.0
_BACKLOG = 4


def run(listening: socket.socket) -> None:
    """Serve until told to stop."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is the daemon's
    resource.setrlimit(resource.RLIMIT_FSIZE, (LOG_BYTES_MAX, LOG_BYTES_MAX))
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    listening.listen(_BACKLOG)  # again: clients see the pid of who did it last (SO_PEERCRED)
    gc.collect()
    gc.freeze()
    companion = DnsSidecar(listening)
    with asyncio.Runner() as runner:  # creates the event loop, which needs a Unix socket pair
        drop_privileges(DNS)
        runner.run(companion.run())


class DnsSidecar:
    """Everything that it holds for the tasks of this node."""

    def __init__(self, listening: socket.socket) -> None:
        """Serve daemons on a listening unix socket, once it runs."""
        listening.setblocking(False)
        self._listening = listening
        self._socket_file = os.open(listening.getsockname(), os.O_PATH)
        self._upstreams: tuple[Upstream, ...] = ()
        self._dns = DnsServer(lambda: self._upstreams, SystemRandom())
        self._stopping = asyncio.Event()

    async def run(self) -> None:
        """Serve until a daemon says stop, and what is under way then has ended."""
        async with asyncio.TaskGroup() as group:
            accepting = group.create_task(self._accept(group))
            watching = group.create_task(self._stop_when_orphaned())
            await self._stopping.wait()
            watching.cancel()
            accepting.cancel()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RETIRE_S_MAX):
                while not self._dns.is_idle:  # noqa: ASYNC110  (bounded, once, at the end)
                    await asyncio.sleep(_RETIRE_POLL_S)
        self._dns.close()

    async def _stop_when_orphaned(self) -> None:
        """Stop once the control socket is deleted, because no daemon can find this process then."""
        while os.fstat(self._socket_file).st_nlink:  # noqa: ASYNC110  (there is no event for it)
            await asyncio.sleep(_ORPHAN_POLL_S)
        self._stop()

    async def _accept(self, group: asyncio.TaskGroup) -> None:
        talking: asyncio.Task[None] | None = None
        try:
            while True:
                connection = await accept(self._listening)
                if talking is not None:
                    talking.cancel()
                talking = group.create_task(self._talk(connection))
        finally:
            self._listening.close()

    async def _talk(self, connection: socket.socket) -> None:
        """Do what one daemon asks, until it goes away."""
        with connection:
            try:
                while not self._stopping.is_set():
                    packet, descriptors = await receive(connection)
                    if not packet:
                        return
                    request = decode_request(packet)
                    lent = await self._do(request, descriptors)
                    stats = asdict(self._dns.stats())
                    status = DnsStatus(frozenset(self._dns.sandboxes), stats)
                    send(connection, encode_status(status), lent)
            except (OSError, ValueError, LookupError) as error:
                logger.warning("request failed, closing the connection: error=%r", error)

    async def _do(self, request: DnsRequest, descriptors: list[int]) -> tuple[int, ...]:
        """Do as asked and return the descriptors to answer with."""
        self._upstreams = request.upstreams
        match request.command:
            case Command.NAMES:
                with os.fdopen(descriptors[0], "rb") as file:
                    file.seek(0)
                    self._dns.set_names(decode_names(file.read(), self._dns.names.networks))
            case Command.SERVE:
                udp, tcp = (socket.socket(fileno=number) for number in descriptors)
                await self._dns.serve(request.sandbox, udp, tcp)
            case Command.SOCKETS:
                if request.sandbox in self._dns.sandboxes:
                    return self._dns.sockets(request.sandbox)
            case Command.STOP:
                self._stop()
            case Command.STATUS:
                pass
        return ()

    def _stop(self) -> None:
        """Stop accepting queries."""
        self._dns.retire()
        self._stopping.set()
