"""The live tables of the cluster, computed once for all viewers.

Every viewer's request calls `watch`. One of them at a time does the computing, and the next takes
over when it leaves: so there is no background task. A slow viewer skips states; nothing queues up.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from functools import partial

from cluster.aio.task_group import TaskGroup
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.node_context import LocalState
from cluster.api.dashboard import timeline
from cluster.api.dashboard.collector import ReportCollector
from cluster.api.dashboard.merge import measured_tables
from cluster.api.dashboard.reports import NodeReport
from cluster.api.dashboard.rows import EventRow, NetworkRow, NodeRow, Source, Tables
from cluster.api.dashboard.sampling import PERIOD_S, report_node
from cluster.api.dashboard.state import ServiceRows, network_row, node_row
from cluster.api.dashboard.worker_snapshot import worker_snapshot
from cluster.api.engine.events import EventRoutes
from cluster.state.snapshot import Snapshot

REPORT_PATH = "/hivewire/report"
POLL_S = 0.5
"""How late a change may show that is not in Raft: gossip's beliefs, and all on a worker."""
PAUSE_S_MIN = 0.03
PAUSE_FACTOR = 40
"""A pause is this many times the processor time of the round before it, up to `POLL_S`."""
_STATE_NOTICES = {
    LocalState.INACTIVE: "This node is in no cluster: `hivewire swarm init` makes one.",
    LocalState.PENDING: "This node is joining its cluster.",
    LocalState.LOCKED: "This manager is locked: `hivewire swarm unlock` unlocks it.",
}
_WORKER_NOTICE = (
    "This node is a worker: it sees its own tasks and traffic, and the replicas in its networks "
    "and behind published ports. A manager shows everything."
)


class ClusterView:
    """What this node knows of the cluster, manager or not; `refresh` it."""

    def __init__(self, backend: StoreLocalAndRemote) -> None:
        self._backend = backend
        self._inputs: object = None
        self._node_inputs: object = None
        self.snapshot = Snapshot()
        self.nodes: dict[str, NodeRow] = {}
        self.lost = frozenset[str]()
        """Nodes that are down or unreachable."""

    def refresh(self) -> None:
        """Bring the attributes up to date."""
        backend = self._backend
        replica, agent = backend.snapshot(), backend.agent_view()
        if replica.index or agent is None or (local := backend.local_tasks()) is None:
            self.snapshot, self._inputs = replica, None
        elif (inputs := (agent.info, local.assignment, list(agent.endpoints()))) != self._inputs:
            self.snapshot, self._inputs = worker_snapshot(*inputs), inputs
        gossip, leader = backend.gossip(), backend.raft_view().leader
        members = () if gossip is None else gossip.peer.members()
        gossip_states = {member.node_id: member.state.name.lower() for member in members}
        if (self.snapshot.nodes, leader, gossip_states) == self._node_inputs:
            return
        self._node_inputs = (self.snapshot.nodes, leader, gossip_states)
        self.nodes = {
            key: node_row(node, leader, gossip_states.get(key, ""))
            for key, node in self.snapshot.nodes.items()
        }
        self.lost = frozenset(key for key, row in self.nodes.items() if row.level == "critical")


class Overview:
    """Shares one computation among the viewers."""

    def __init__(
        self, backend: StoreLocalAndRemote, events: EventRoutes, connection_slots: asyncio.Semaphore
    ) -> None:
        """places: see `ReportCollector`."""
        self._connection_slots = connection_slots
        self._backend = backend
        self._events = events
        self._compute_lock = asyncio.Lock()
        self._tables: Tables = {}
        self._published = asyncio.Event()

    async def watch(self, send: Callable[[Tables], Awaitable[None]]) -> None:
        """Send the tables after each change, and at least every second, until cancelled."""
        async with TaskGroup() as group:
            group.create_task(self._compute())
            while True:
                published = self._published
                if self._tables:
                    await send(self._tables)
                await published.wait()

    async def _compute(self) -> None:
        async with self._compute_lock, TaskGroup() as group:
            model = _Model(self._backend, self._events, self._connection_slots)
            group.create_task(model.collector.run())
            try:
                while True:
                    await self._round(model)
            finally:
                self._tables = {}

    async def _round(self, model: _Model) -> None:
        with self._backend.watch() as changed:
            began = time.thread_time()
            tables = model.state()
            pause_s = (time.thread_time() - began) * PAUSE_FACTOR
            self._tables = {**tables, **model.measured(asyncio.get_running_loop().time())}
            self._published.set()
            self._published = asyncio.Event()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await asyncio.sleep(max(pause_s, PAUSE_S_MIN))
                    await changed.wait()


class _Model:
    """What is kept from round to round."""

    def __init__(
        self, backend: StoreLocalAndRemote, events: EventRoutes, connection_slots: asyncio.Semaphore
    ) -> None:
        self._backend = backend
        self._events = events
        self.collector = ReportCollector(
            backend,
            connection_slots,
            NodeReport,
            path=REPORT_PATH,
            report_own=partial(report_node, backend),
        )
        self._known = ClusterView(backend)
        self._rows = ServiceRows()
        self._networks: dict[str, NetworkRow] = {}
        self._timeline: dict[str, EventRow] = {}
        self._last_event = 0
        self._measured: Tables = {}
        self._measured_at = 0.0
        self._stale_since: float | None = None

    def state(self) -> Tables:
        known, rows, now = self._known, self._rows, self._backend.now()
        networks, failures = known.snapshot.networks, rows.failures
        known.refresh()
        rows.update(known.snapshot, known.lost, now)
        if known.snapshot.networks is not networks:
            found = known.snapshot.networks.values()
            self._networks = {n.id: network_row(n) for n in found if not n.spec.ingress}
        new_rows = {key: rows.failures[key] for key in rows.failures.keys() - failures.keys()}
        for number, event in self._events.after(self._last_event):
            self._last_event = number
            if row := timeline.event_row(event):
                new_rows[str(number)] = row
        self._timeline = timeline.extended(self._timeline, new_rows)
        return {
            "source": {"self": self._source(now)},
            "nodes": known.nodes,
            "networks": self._networks,
            "services": rows.services,
            "tasks": rows.tasks,
            "events": self._timeline,
        }

    def measured(self, now: float) -> Tables:
        """Return the tables of `measured_tables`, merged once a period; now: monotonic."""
        reports, loads = self.collector.reports, self._measured.get("loads")
        if loads is None or reports.keys() != loads.keys() or now >= self._measured_at + PERIOD_S:
            self._measured, self._measured_at = measured_tables(reports, self._known.snapshot), now
        return self._measured

    def _source(self, now: float) -> Source:
        backend = self._backend
        membership, agent, facts = backend.membership(), backend.agent_view(), backend.engine_info()
        since = agent.disconnected_at if agent else None
        if membership.state is not LocalState.ACTIVE:
            notice, since = _STATE_NOTICES.get(membership.state, membership.error), None
        elif not membership.is_manager:
            notice = "This worker reaches no manager." if since else _WORKER_NOTICE
        elif backend.raft_view().leader is None:
            notice, since = "No manager leads the cluster.", self._stale_since or since or now
        else:
            notice, since = "", None
        self._stale_since = since
        return Source(facts.hostname, membership.is_manager, notice, since)
