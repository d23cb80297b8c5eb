"""Finds out which dead members' machines still answer: only their daemon is gone.

Gossip declares daemons dead. Where only the daemon is gone, its node's tasks and forwarding go on
in the kernel, so the way there must stay open; where the machine is gone, connections to it must
end. A machine that lives answers at the port where gossip was, if only by refusing.

Driven by `take` with the members that are dead, and by `run`, which asks them again and again.

Where no member lives and no host of several answers, this node has lost its own link: they all
count as living, so that its traffic flows again as soon as the link does.

Invariant: until a host has been asked, it counts as living: the way to it stays as it was.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass

from cluster.aio.task_group import TaskGroup
from cluster.model.ids import NodeId

logger = logging.getLogger(__name__)

PROBE_INTERVAL_S = 5.0
"""Between two questions to a dead member's host."""
PROBED_HOSTS_MAX = 64
"""Hosts that are asked at one time; further ones count as gone."""

HostProbe = Callable[[str, int], Coroutine[None, None, bool]]
"""(address, port) -> whether the host answers there, be it with a refusal; never raises OSError."""


@dataclass(frozen=True, slots=True)
class DeadMember:
    """A member that gossip has declared dead."""

    address: str
    port: int
    """Where it spoke gossip."""
    data_address: str
    """As it said last."""


class DeadHosts:
    """The hosts of dead members."""

    def __init__(self, probe: HostProbe, on_change: Callable[[], None]) -> None:
        """on_change: called when `living` has other nodes than before."""
        self._probe = probe
        self._on_change = on_change
        self._dead: dict[NodeId, DeadMember] = {}
        self._gone: set[NodeId] = set()
        """Those that did not answer when they were asked last."""
        self._has_changes = asyncio.Event()
        self._is_alone = False

    def take(self, dead: Mapping[NodeId, DeadMember], *, is_alone: bool) -> None:
        """Take who is dead now; is_alone: all other members are."""
        self._is_alone = is_alone
        before, self._dead = self._dead, dict(sorted(dead.items())[:PROBED_HOSTS_MAX])
        self._gone &= self._dead.keys()
        if self._dead != before:
            self._has_changes.set()

    @property
    def living(self) -> dict[NodeId, str]:
        """The dead members whose hosts live -> data-path address."""
        is_cut_off = self._is_alone and len(self._dead) > 1 and self._gone == self._dead.keys()
        gone = frozenset[NodeId]() if is_cut_off else self._gone
        return {n: m.data_address for n, m in self._dead.items() if n not in gone}

    async def run(self) -> None:
        """Ask until cancelled."""
        while True:
            await self._wait()
            probed = dict(self._dead)
            async with TaskGroup() as group:
                probes = {
                    node: group.create_task(self._probe(member.address, member.port))
                    for node, member in probed.items()
                }
            gone = {node for node, probe in probes.items() if not probe.result()}
            for node in sorted(gone - self._gone):
                logger.info("host of a dead member does not answer: node=%s", node)
            if gone != self._gone:
                self._gone = gone & self._dead.keys()
                self._on_change()

    async def _wait(self) -> None:
        if self._dead:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PROBE_INTERVAL_S):
                    await self._has_changes.wait()
        else:
            await self._has_changes.wait()
        self._has_changes.clear()
