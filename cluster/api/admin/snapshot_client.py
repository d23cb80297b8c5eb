"""A manager's side of the copy of one volume or host path, while tasks write to it.

The manager pulls each part of the archive, so it decides the order among several copies:

    while not copy.is_caught_up:
        async for chunk in copy.next_pass(): ...
    await capture([copy], is_frozen=True)  # while the writers are frozen
    async for chunk in copy.finish(): ...

The chunks form one archive (`cluster.formats.volumes.tar_format`). The node is untrusted, so they
may be anything. Its side is `volume_snapshots`.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from urllib.parse import urlencode

import msgspec

from cluster.api.admin.volume_snapshots import (
    SNAPSHOT_PATH,
    OpenRequest,
    SessionEvent,
    SnapshotRequest,
)
from cluster.api.http.node_client import NodeApi
from cluster.api.http.streaming import lines
from cluster.model.errors import ClusterError, ConflictError, UnavailableError
from cluster.model.syntax.text import loggable
from cluster.volumes.snapshot import CAPTURE_BYTES_MAX, Command, Outcome

CAUGHT_UP_BYTES = CAPTURE_BYTES_MAX // 8
"""After a pass that is this small, the next one is likely to fit into a capture."""
PASSES_MAX = 10
SIZE_BYTES_MAX = 2**60
CAUSE_TIMEOUT_S = 2.0
"""The time to wait for the node to report why a command has failed."""


class _Capture(msgspec.Struct):
    outcome: Outcome
    path: str


class CaptureError(ConflictError):
    """A capture has failed. The copy can continue with another pass."""

    def __init__(self, source: str, outcome: Outcome, path: str) -> None:
        self.outcome = outcome
        if outcome is Outcome.TOO_LARGE:
            cause = (
                f"over {CAPTURE_BYTES_MAX // 1024**2} MiB of {source} changed since the last pass"
            )
        else:
            example = f", such as {loggable(path)!r}" if path else ""
            cause = f"a process that is not paused is changing files of {source}{example}"
        super().__init__(cause)


class _Sessions:
    """The sessions that one request holds on a node."""

    def __init__(self, node: NodeApi, path: str, events: AsyncIterator[bytes]) -> None:
        self._node = node
        self._path = path
        self._events = events
        self._reading = asyncio.Lock()
        self._cause = ""

    async def run(self, command: Command, indexes: Sequence[int]) -> AsyncGenerator[bytes]:
        """Yield the answer to a command."""
        path = f"{self._path}/{command}?{urlencode({'copy': indexes}, doseq=True)}"
        try:
            async with self._node.request("POST", path) as body:
                async for chunk in body:
                    if chunk:
                        yield chunk
        except ClusterError as error:
            with suppress(ClusterError, TimeoutError):
                async with self._reading, asyncio.timeout(CAUSE_TIMEOUT_S):
                    self._cause = self._cause or (await self.next_event()).error
            if self._cause:
                raise ConflictError(f"node {self._node.name}: {loggable(self._cause)}") from error
            raise

    async def ask[T](
        self, command: Command, indexes: Sequence[int], kind: type[list[T]]
    ) -> list[T]:
        """Return each session's JSON answer to a command."""
        async with aclosing(self.run(command, indexes)) as body:
            answers = await self._node.decode_untrusted(body, kind)
        if len(answers) != len(indexes):
            raise self._invalid()
        return answers

    async def next_event(self) -> SessionEvent:
        """Return the next line of the request that holds the sessions."""
        try:
            return msgspec.json.decode(await anext(self._events, b""), type=SessionEvent)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise self._invalid() from error

    def _invalid(self) -> UnavailableError:
        return UnavailableError(f"node {self._node.name} sent an invalid response")


class SnapshotCopy:
    """One session on a node. Its methods raise ClusterError, and must not run concurrently."""

    def __init__(self, sessions: _Sessions, index: int, source: str, found: SessionEvent) -> None:
        self.sessions = sessions
        self.index = index
        self.source = source
        self.size_bytes = min(max(0, found.size_bytes), SIZE_BYTES_MAX)
        """The approximate disk space that the copy needs."""
        self.labels = found.labels
        self.is_file = found.is_file
        self.reads_all_files = found.reads_all_files
        self._passes_bytes: list[int] = []

    @property
    def is_caught_up(self) -> bool:
        """Whether the latest pass found few changes, or further passes are unlikely to help."""
        match self._passes_bytes:
            case [*earlier, previous, latest]:
                is_stalled = latest >= previous or len(earlier) + 2 >= PASSES_MAX
                return latest <= CAUGHT_UP_BYTES or is_stalled
            case _:
                return False

    async def next_pass(self) -> AsyncGenerator[bytes]:
        """Yield the start of the archive with all files or, after that, their latest changes."""
        size_bytes = 0
        async with aclosing(self.sessions.run(Command.PASS, [self.index])) as chunks:
            async for chunk in chunks:
                size_bytes += len(chunk)
                yield chunk
        self._passes_bytes.append(size_bytes)

    def finish(self) -> AsyncGenerator[bytes]:
        """Yield the rest of the archive, after a capture or the only pass of a live copy."""
        return self.sessions.run(Command.END, [self.index])


async def capture(copies: Sequence[SnapshotCopy], *, is_frozen: bool) -> None:
    """Read the last changes into the node's memory. The writers may then continue.

    Args:
        copies: From one call of `open_snapshots`.
        is_frozen: Whether tasks are waiting for this. If not, the node has time to read the files
            twice, which also detects a process that writes through a mapping.

    Raises:
        CaptureError: If there are too many changes, or files are still changing.
    """
    command = Command.CAPTURE if is_frozen else Command.CAPTURE_TWICE
    results = await copies[0].sessions.ask(command, [it.index for it in copies], list[_Capture])
    for copy, result in zip(copies, results, strict=True):
        if result.outcome is not Outcome.CAPTURED:
            raise CaptureError(copy.source, result.outcome, result.path)


async def digests(copies: Sequence[SnapshotCopy]) -> list[str]:
    """Return a hash of each source's current files, which is equal on both nodes of a move."""
    return await copies[0].sessions.ask(Command.DIGEST, [it.index for it in copies], list[str])


@asynccontextmanager
async def open_snapshots(
    node: NodeApi, group_id: str, wanted: Sequence[SnapshotRequest]
) -> AsyncGenerator[list[SnapshotCopy]]:
    """Start copies on a node of protocol level 4 or later, and end them after the block."""

    async def body() -> AsyncIterator[bytes]:
        yield msgspec.json.encode(OpenRequest(list(wanted)))

    path = f"{SNAPSHOT_PATH}/{group_id}"
    async with node.request("POST", path, body(), "application/json") as events:
        sessions = _Sessions(node, path, lines(events))
        yield [
            SnapshotCopy(sessions, index, request.source, await sessions.next_event())
            for index, request in enumerate(wanted)
        ]
