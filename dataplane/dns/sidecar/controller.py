"""Keeps one companion of this version on a node, and keeps it up to date.

Driven by `apply`, with all that is wanted; `run` does it. Level-triggered: each round looks at what
there is (companions of any version, sandboxes that they serve) and does what is missing. A round
also comes when the companion has ended, and every `LOOK_S`, for its counts.

Invariants: a companion of another version is stopped only when this version's serves its sockets; a
sandbox that cannot be served (it vanished, or is not there yet) hinders no other; where no sandbox
is wanted there is no companion.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import fields
from pathlib import Path

from dataplane.dns.names import names_of
from dataplane.dns.server import DnsStats, Sockets
from dataplane.dns.sidecar.client import DnsClient
from dataplane.dns.sidecar.messages import DnsStatus
from dataplane.dns.zone import Names
from dataplane.plan import NodePlan
from dataplane.sidecar.ipc import close_all
from dataplane.sidecar.spawn import code_version, start_detached

logger = logging.getLogger(__name__)

LOG = "companion.log"
LOOK_S = 2.0
"""Between two looks at a companion that has nothing new to do: its counts are so old at most."""
RETRY_S = 0.5
"""Before the next attempt where one has failed."""
_PROGRAM = Path(__file__).with_name("__main__.py")
_CODE = (_PROGRAM.parent, _PROGRAM.parents[1])


class DnsController:
    """The companion of this node, as its daemon sees it."""

    def __init__(
        self,
        directory: Path,
        open_sockets: Callable[[str], Sockets],
        *,
        version: str | None = None,
    ) -> None:
        """Get ready; nothing happens before `run`.

        Args:
            directory: where companions have their sockets and their log: the run directory.
            open_sockets: returns a UDP and a listening TCP socket in a sandbox, by its id (see
                `dns.server.open_listening_sockets`); what tasks ask must lead to them. Raises
                OSError.
            version: of the companion; None: of the code as it is.
        """
        self._directory = directory
        self._open_sockets = open_sockets
        self._path = _socket_of(directory, version or code_version(_CODE))
        self._names: Names | None = None
        self._named: Names | None = None
        """What the companion was told last."""
        self._is_early = False
        self._client: DnsClient | None = None
        self._status = DnsStatus()
        self._wake = asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []
        self._unserved: frozenset[str] = frozenset()
        self._trouble = ""
        self._lost_at = -math.inf

    async def apply(self, plan: NodePlan, *, is_early: bool = False) -> None:
        """Answer in every sandbox of `plan` as planned.

        Returns after one attempt; what has failed is tried again by itself.

        is_early: the plan is what a restarted daemon remembers. A companion that answers in all of
        its sandboxes knows no less, and is left alone.
        """
        self._is_early = is_early
        self._names = names_of(plan, {} if self._names is None else self._names.networks)
        tried = asyncio.get_running_loop().create_future()
        self._waiting.append(tried)
        self._wake.set()
        await tried

    async def run(self) -> None:
        """Keep the companion until cancelled; it goes on then."""
        try:
            while True:
                self._wake.clear()
                waiting, self._waiting = self._waiting, []
                is_done = await self._try()
                for tried in waiting:
                    if not tried.done():
                        tried.set_result(None)
                await self._rest(LOOK_S if is_done else RETRY_S)
        finally:
            self._hang_up()

    def stats(self) -> DnsStats:
        """Return what the companion counted when it was looked at last."""
        return DnsStats(*(self._status.dns.get(field.name, 0) for field in fields(DnsStats)))

    async def _try(self) -> bool:
        """Bring the companion up to date; return whether nothing is left to do."""
        try:
            await self._bring_up_to_date()
        except OSError as error:
            self._hang_up()
            if str(error) != self._trouble:
                logger.warning("companion: will retry: error=%s", error)
            self._trouble = str(error)
            return False
        self._trouble = ""
        return not self._unserved

    async def _rest(self, seconds: float) -> None:
        client = self._client
        if client is not None:
            client.watch(self._lost)
        try:
            async with asyncio.timeout(seconds):
                await self._wake.wait()
        except TimeoutError:
            pass
        finally:
            if client is not None and client is self._client:
                client.unwatch()

    def _lost(self) -> None:
        logger.warning("the companion has ended, starting another: log=%s", self._directory / LOG)
        if self._client is not None:
            self._client.unwatch()
        self._hang_up()
        # A process that keeps disconnecting must not make the daemon spin.
        loop = asyncio.get_running_loop()
        loop.call_at(max(loop.time(), self._lost_at + RETRY_S), self._wake.set)
        self._lost_at = loop.time()

    def _hang_up(self) -> None:
        if self._client is not None:
            self._client.close()
        self._client, self._named = None, None

    async def _bring_up_to_date(self) -> None:
        names = self._names
        if names is None:
            return  # what an earlier daemon wanted still holds
        if not names.views:
            await self._end_all()
            return
        if self._client is None and self._is_early and await self._is_answering(names):
            return
        client, is_new = self._client, self._client is None
        if client is None:
            client = self._client = await self._connect()
        if names is self._named:
            status = await client.status()
        else:
            status = await client.name(names)
            self._named = names
        missing = names.views.keys() - status.sandboxes
        for other in self._others() if is_new else ():
            missing -= await _take_over(client, DnsClient(other), missing)
        if missing or self._unserved:
            await self._open(client, sorted(missing))
            status = await client.status()
        self._status = status

    async def _connect(self) -> DnsClient:
        """Return a connection to the companion of this version, which is started if need be."""
        try:
            return DnsClient(self._path)
        except (FileNotFoundError, ConnectionRefusedError):
            log = self._directory / LOG
            await asyncio.to_thread(start_detached, _PROGRAM, self._path, log)
            return DnsClient(self._path)

    def _others(self) -> list[Path]:
        """Return the sockets of companions that this daemon is not connected to, of any version."""
        connected = None if self._client is None else self._path
        found = sorted(self._directory.glob(_socket_of(Path(), "*").name))
        return [path for path in found if path != connected and _is_alive(path)]

    async def _is_answering(self, names: Names) -> bool:
        """Return whether one companion, of any version, serves all sandboxes."""
        for path in self._others():
            other = DnsClient(path)
            try:
                if names.views.keys() <= (await other.status()).sandboxes:
                    return True
            finally:
                other.close()
        return False

    async def _open(self, client: DnsClient, sandboxes: Sequence[str]) -> None:
        """Open sockets in sandboxes and let the companion serve them."""
        unserved: set[str] = set()
        for sandbox_id in sandboxes:
            try:
                udp, tcp = self._open_sockets(sandbox_id)
            except OSError as error:
                if sandbox_id not in self._unserved:
                    logger.warning("sandbox=%s error=%r no DNS, will retry", sandbox_id, str(error))
                unserved.add(sandbox_id)
                continue
            with udp, tcp:
                await client.serve(sandbox_id, (udp.fileno(), tcp.fileno()))
        self._unserved = frozenset(unserved)

    async def _end_all(self) -> None:
        """End every companion: no sandbox is left."""
        self._hang_up()
        self._unserved, self._status = frozenset(), DnsStatus()
        for path in self._others():
            client = DnsClient(path)
            try:
                await client.stop()
            finally:
                client.close()


def _socket_of(directory: Path, version: str) -> Path:
    return directory / f"companion-{version}.sock"


def _is_alive(path: Path) -> bool:
    """Return whether a companion listens at a socket; remove what a dead one has left."""
    try:
        DnsClient(path).close()
    except FileNotFoundError:
        return False
    except ConnectionRefusedError:
        path.unlink(missing_ok=True)
        return False
    return True


async def _take_over(
    client: DnsClient, other: DnsClient, wanted: AbstractSet[str]
) -> frozenset[str]:
    """Let `client` serve another companion's sandboxes, end that one, and return which.

    Both serve them for a moment, so no question is lost.
    """
    try:
        served = wanted & (await other.status()).sandboxes
        for sandbox_id in sorted(served):
            sockets = await other.sockets(sandbox_id)
            try:
                await client.serve(sandbox_id, sockets)
            finally:
                close_all(sockets)
        await other.stop()
    finally:
        other.close()
    logger.info("companion replaced: sandboxes=%d", len(served))
    return frozenset(served)
