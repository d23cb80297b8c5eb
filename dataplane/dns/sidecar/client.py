"""The daemon's side of one companion: one request at a time, each answered by its status."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from dataplane.dns.resolv_conf import ResolvConf
from dataplane.dns.sidecar.channel import receive, send
from dataplane.dns.sidecar.messages import (
    Command,
    DnsRequest,
    DnsStatus,
    decode_status,
    encode_names,
    encode_request,
)
from dataplane.dns.zone import Names, NetworkNames
from dataplane.memfd import memfd_create
from dataplane.sidecar.ipc import close_all
from dataplane.sidecar.spawn import connect, kill

ANSWER_S_MAX = 15.0
"""A companion that takes longer hangs: it answers within a millisecond, but for a machine that is
overloaded."""


class DnsClient:
    """A connection to a companion. All methods raise OSError when it has gone or hangs."""

    def __init__(self, path: Path, *, answer_s_max: float = ANSWER_S_MAX) -> None:
        """Connect to the companion at a socket. Raises OSError: there is none."""
        self._path = path
        self._answer_s_max = answer_s_max
        self._resolv_conf = ResolvConf()
        self._connection = connect(path)
        self._networks: Mapping[str, NetworkNames] = {}
        """What this companion was told of networks."""

    async def status(self) -> DnsStatus:
        """Return how it is."""
        return (await self._ask(DnsRequest(Command.STATUS)))[0]

    async def name(self, names: Names) -> DnsStatus:
        """Let it answer from `names`, and end what they have no view for."""
        with _file_with(encode_names(names, self._networks)) as file:
            status, _ = await self._ask(DnsRequest(Command.NAMES), [file.fileno()])
        self._networks = names.networks
        return status

    async def serve(self, sandbox_id: str, sockets: Sequence[int]) -> None:
        """Let it answer in a sandbox on a UDP and a TCP socket; these stay the caller's."""
        await self._ask(DnsRequest(Command.SERVE, sandbox_id), sockets)

    async def sockets(self, sandbox_id: str) -> list[int]:
        """Return copies of the two sockets of a sandbox, the caller's now; none: not served."""
        return (await self._ask(DnsRequest(Command.SOCKETS, sandbox_id)))[1]

    async def stop(self) -> None:
        """Let it answer what is under way, and end."""
        await self._ask(DnsRequest(Command.STOP))
        self._path.unlink(missing_ok=True)  # the process has no access to the directory

    def watch(self, gone: Callable[[], object]) -> None:
        """Call `gone` when the companion has gone, until `unwatch`; no request in between."""
        asyncio.get_running_loop().add_reader(self._connection, gone)

    def unwatch(self) -> None:
        """End `watch`."""
        asyncio.get_running_loop().remove_reader(self._connection)

    def close(self) -> None:
        """Hang up; the companion goes on."""
        self._connection.close()

    async def _ask(
        self, request: DnsRequest, descriptors: Sequence[int] = ()
    ) -> tuple[DnsStatus, list[int]]:
        request = replace(request, upstreams=self._resolv_conf.read())
        send(self._connection, encode_request(request), descriptors)
        try:
            async with asyncio.timeout(self._answer_s_max):
                packet, received = await receive(self._connection)
        except TimeoutError:
            kill(self._path)
            raise TimeoutError(f"no answer in {self._answer_s_max:g} s, killed it") from None
        try:
            status = decode_status(packet)
        except ValueError as error:
            close_all(received)
            if not packet:
                raise ConnectionResetError("it has ended") from None
            raise ConnectionError(f"cannot read its answer: {error}") from error
        if request.command is Command.SOCKETS:
            return status, received
        close_all(received)
        return status, []


def _file_with(content: bytes) -> BinaryIO:
    """Return a file in memory that goes with its last descriptor."""
    file = os.fdopen(memfd_create("names"), "wb")
    file.write(content)
    file.flush()
    return file
