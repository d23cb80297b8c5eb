"""Applies a new plan to the data plane, and publishes to gossip, whenever something changes.

Driven by `update`, with everything that this node is told and runs, and by gossip. What this node
says is brought up to date at once; the plan is computed anew and applied by one loop, so that a
burst of changes becomes one application.

What the driver could not do for one sandbox is that task's trouble alone: it is tried again, ever
more seldom, and the rest of the plan is in effect.

Invariants: nothing is applied before `update` was called with an assignment and cluster facts; an
`applied` record names only what an applied plan avoids (but in a broken sandbox).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from cluster.agent import planner
from cluster.agent.drain import ScopeMember, unacknowledged
from cluster.agent.drain_acks import APPLIED_KEY, encode_applied
from cluster.agent.endpoints import endpoint_values
from cluster.agent.gossip_view import DecodedRecords, GossipView
from cluster.agent.gossip_watcher import GossipWatcher
from cluster.agent.host_probe import HostProbe
from cluster.agent.https_routes import HttpsRoutes, secrets_of
from cluster.agent.plan_cache import PlanCache
from cluster.agent.port_conflicts import HostPortMonitor, Port
from cluster.agent.publisher import Gossip, Publication, Publisher
from cluster.agent.tasks.stack_start import StackStart
from cluster.aio.reconcile import reconcile
from cluster.aio.task_group import TaskGroup
from cluster.allocation.records import INGRESS_SCOPE, Phase, RecordKey
from cluster.model.assignment import Assignment, ClusterInfo
from cluster.model.ids import FileId, NodeId, TaskId
from cluster.model.task import Task
from dataplane.driver import ApplyResult, Driver, DriverError
from dataplane.ingress.routes import protocol_and_port
from dataplane.plan import NodePlan

logger = logging.getLogger(__name__)

RETRY_AFTER_S = 0.5
SANDBOX_ATTEMPTS_MAX = 3
"""After so many failures in a row a sandbox will not be made: what passes by itself (a VNI that the
kernel has not given back yet) has done so by then, 1.5 s after the first."""
REAPPLY_AFTER_S = 30.0
"""An unchanged plan is applied again after this: heals what failed half-way, like a resolver."""
COOLDOWN_S_MAX = 0.2
"""The next plan waits as long as the last one took to apply, this at most: where many tasks start,
plans hold more of them, and the kernel makes as many networks with half of the work."""
_DOUBLINGS_MAX = 10
_TIMER_SLACK_S = 0.01
"""Timers can fire early by the resolution of the clock."""
_WAITING = "waiting for the network"


class ApplyNames(Protocol):
    """Makes the DNS server answer from a plan; raises DriverError or OSError to be called again."""

    async def __call__(self, plan: NodePlan, *, is_early: bool) -> None:
        """is_early: it is what a restarted daemon remembers, no newer than what is answered."""


ApplyRoutes = Callable[[HttpsRoutes], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class LocalState:
    """What this node is told, and what it runs."""

    assignment: Assignment
    info: ClusterInfo
    sandboxes: frozenset[TaskId] = frozenset()
    phases: Mapping[TaskId, Phase] = field(default_factory=dict[TaskId, Phase])
    files: frozenset[FileId] = frozenset()
    """The secrets and configs that are here."""
    is_leaving: bool = False
    """Nothing is to be left of the data plane once no task needs a sandbox."""


@dataclass(frozen=True, slots=True)
class PlanStats:
    """Counts since the start, and how things stand."""

    plans: int
    """Times that a plan was applied."""
    failures: int
    """Times that the node could not be made as planned, or a part of the plan was left out."""
    broken: int
    """Sandboxes that are not as planned now."""
    last_apply_ms: float
    records: int
    """Published now."""
    refused: int
    """Times that gossip would not take something."""
    malformed: int
    """Records of other nodes that cannot be read, in the last look."""
    unsigned: int
    """Records of other nodes that the managers have not allocated to them, in the last look."""
    conflicts: int
    """Addresses, names, virtual IPs and ports that several records claim, in the last plan."""
    live_nodes: int
    """Other nodes."""


@dataclass(frozen=True, slots=True)
class _DesiredState:
    """A plan, and what it means for tasks."""

    plan: NodePlan
    draining: frozenset[tuple[str, TaskId]]
    """Scope and task of what it gives no new connections."""
    https_routes: HttpsRoutes | None = HttpsRoutes()
    """None: not all secrets for them are here; those that the edge has are no older."""
    is_early: bool = False
    """The others have not been heard since the start: what the kernel holds is no older."""


@dataclass(frozen=True, slots=True)
class _Broken:
    """A sandbox that is not as planned."""

    reason: str
    attempts: int
    """Applications in a row that have failed it."""


class PlanLoop:
    """Plans, applies and publishes."""

    def __init__(
        self,
        node: NodeId,
        *,
        driver: Driver,
        gossip: Gossip,
        apply_names: ApplyNames,
        apply_routes: ApplyRoutes,
        on_change: Callable[[], None],
        remembered: GossipView,
        probe_host: HostProbe,
        has_predecessor: bool,
        edge_ports: AbstractSet[Port],
        on_yield: Callable[[], None],
    ) -> None:
        """Wire up; nothing happens before `run`.

        Args:
            node: this node.
            driver: its data plane.
            gossip: its gossip peer.
            apply_names: makes the DNS server answer from a plan.
            apply_edges: makes the edge do this; raises OSError to be called again.
            host_answers: whether the host of a dead member lives.
            has_predecessor: a daemon before this one may have left a plan in the kernel.
            edge_ports: those that its edge listens on.
            on_yield: called when other published ports than before are left to programs.
            on_change: called when a plan was applied, could not be, or others said something.
            remembered: what gossip said before this start.
        """
        self._node = node
        self._driver = driver
        self._gossip = gossip
        self._apply_names = apply_names
        self._apply_routes = apply_routes
        self._on_change = on_change
        self._publisher = Publisher(gossip)
        self._watcher = GossipWatcher(
            node,
            gossip,
            remembered=remembered,
            probe_host=probe_host,
            on_refresh=self._on_gossip_change,
        )
        self._has_predecessor = has_predecessor
        self._changed = asyncio.Event()
        self._taken = HostPortMonitor(self._list_host_ports, self._changed.set)
        self._proxy_ports = edge_ports
        """That this node's edge has: they are no other program's."""
        self._skipped_ports: frozenset[Port] = frozenset()
        self._on_yield = on_yield
        self._local: LocalState | None = None
        self._applied: _DesiredState | None = None
        self._named: _DesiredState | None = None
        """An early plan whose names are answered, and nothing else of it is in effect."""
        self._sandboxes: frozenset[str] = frozenset()
        self._applied_at = 0.0
        self._planned_at = 0.0
        """What was heard by then is in effect."""
        self._last_apply_ms = 0.0
        self._plans = 0
        self._cache = PlanCache()
        self._stack_start = StackStart()
        self._conflicts = 0
        self._failures = 0
        self._error = ""
        """Why the last plan could not be applied; empty: it was."""
        self._broken: dict[str, _Broken] = {}
        self._incomplete = 0
        """How many applications in a row have left something out."""

    @property
    def gossip_view(self) -> GossipView:
        """The view to save for the next daemon; see `GossipWatcher.last_known`."""
        return self._watcher.last_known

    @property
    def reading(self) -> DecodedRecords:
        """The other nodes' records, decoded and verified."""
        return self._watcher.reading

    @property
    def plan(self) -> NodePlan | None:
        """The plan that was applied last; None: none yet."""
        return None if self._applied is None else self._applied.plan

    @property
    def has_published(self) -> bool:
        """Whether what this node has to say is with gossip."""
        return bool(self._publisher.published.scopes)

    def sandbox(self, task: TaskId) -> Path | None:
        """Return where a task's sandbox is; None: it is not there."""
        return self._driver.sandbox_path(task) if task in self._sandboxes else None

    def has_names(self, task: Task) -> bool:
        """Return whether what the others say in a task's networks is in the last plan."""
        if self._stack_start.is_delayed(task.id, asyncio.get_running_loop().time()):
            return False
        return all(
            self._watcher.is_synced(attachment.network, before=self._planned_at)
            for attachment in task.attachments
        ) and (self._is_key_known() or not self._is_encrypted(task))

    def _is_encrypted(self, task: Task) -> bool:
        if self._local is not None and self._local.info.is_ingress_encrypted:
            return True
        networks = {} if self._local is None else self._local.assignment.networks
        attached = (networks.get(attachment.network) for attachment in task.attachments)
        return any(network is not None and network.spec.is_encrypted for network in attached)

    def _is_key_known(self) -> bool:
        """Return whether the managers have told everybody the key of this node's tunnels."""
        nodes = () if self._local is None else self._local.info.nodes
        registered = next((node.tunnel_key for node in nodes if node.id == self._node), b"")
        return bool(registered) and registered == self._driver.tunnel_key

    def last_error(self, task: TaskId) -> str:
        """Return why a task waits for its sandbox, as far as that is an error; else nothing."""
        broken = self._broken.get(task)
        return self._error if broken is None else f"{_WAITING}: {broken.reason}"

    def fatal_error(self, task: TaskId) -> str:
        """Return why a task will not get its sandbox; empty: it may yet."""
        broken = self._broken.get(task)
        if broken is None or broken.attempts < SANDBOX_ATTEMPTS_MAX:
            return ""
        return f"the network cannot be made: {broken.reason}"

    def port_conflict(self, task: Task) -> str:
        """Return why a task cannot have its host-mode ports; empty: it can."""
        for port in task.host_ports or ():
            if (port.protocol, port.published_port) in self._taken.ports:
                return f"port {port.published_port}/{port.protocol} is already in use"
        return ""

    def update(self, local: LocalState) -> None:
        """Take what this node is told and runs: publish it at once, and plan soon."""
        self._local = local
        loop = asyncio.get_running_loop()
        for ends_at in self._stack_start.update(local.assignment, loop.time()):
            loop.call_at(ends_at + _TIMER_SLACK_S, self._on_change)
        self._watcher.trust(local.info)
        self._publish()
        self._changed.set()

    async def open_ports(self, task: TaskId) -> AbstractSet[tuple[str, int]] | None:
        """Return the ports (protocol, number) that are open in a task's sandbox.

        None: nobody can tell.
        """
        try:
            return await asyncio.to_thread(self._driver.open_ports, task)
        except OSError:
            return None  # the sandbox is gone, and soon the task; or no kernel module for that

    def is_drained(self, task: TaskId, pending: AbstractSet[ScopeMember]) -> bool:
        """See `local_task.TaskNetwork`."""
        if self._applied is None:
            return False
        scopes = {p.scope for p in self._publisher.published.records if _task_of(p) == task}
        if any((scope, task) not in self._applied.draining for scope in scopes):
            return False
        return not unacknowledged(task, scopes, self._watcher.reading, pending)

    def suspects(self, task: TaskId) -> frozenset[ScopeMember]:
        """See `local_task.TaskNetwork`."""
        scopes = {p.scope for p in self._publisher.published.records if _task_of(p) == task}
        reading = self._watcher.reading
        pending = unacknowledged(task, scopes, reading)
        return frozenset(row for row in pending if row[1] in reading.suspects)

    async def run(self) -> None:
        """Plan and apply until cancelled."""
        self._taken.poll()
        async with TaskGroup() as group:
            group.create_task(self._taken.run())
            group.create_task(self._watcher.run())
            group.create_task(
                reconcile(
                    "plan",
                    self._changed,
                    self._desired_state,
                    self._decide,
                    self._apply,
                    next_wakeup_s=lambda _: self._retry_s() if self._incomplete else None,
                    retry_after_s=RETRY_AFTER_S,
                    cooldown_s=lambda: min(self._last_apply_ms / 1e3, COOLDOWN_S_MAX),
                )
            )

    def stats(self) -> PlanStats:
        """Return counts."""
        return PlanStats(
            plans=self._plans,
            failures=self._failures,
            broken=len(self._broken),
            last_apply_ms=self._last_apply_ms,
            records=len(self._publisher.published.records),
            refused=self._publisher.refused,
            malformed=self._watcher.reading.malformed,
            unsigned=sum(self._watcher.reading.unsigned.values()),
            conflicts=self._conflicts,
            live_nodes=len(self._watcher.reading.live),
        )

    def _list_host_ports(self) -> AbstractSet[Port]:
        return self._driver.open_ports(None) - self._proxy_ports

    def _on_gossip_change(self) -> None:
        self._changed.set()
        self._on_change()

    def _publish(self) -> None:
        local = self._local
        if local is None or all(node.id != self._node for node in local.info.nodes):
            return
        desired = _publication(local, self._applied, has_predecessor=self._has_predecessor)
        self._publisher.sync(desired)
        self._watcher.listen(desired.scopes)

    def _desired_state(self) -> _DesiredState | None:
        local = self._local
        if local is None:
            return None
        if local.is_leaving and not local.sandboxes:
            return _DesiredState(NodePlan(), frozenset())
        if not self._watcher.is_ready:
            return None  # a plan without the others would cut connections that a restart must keep
        view = planner.PlanInputs(
            node=self._node,
            assignment=local.assignment,
            info=local.info,
            sandboxes=local.sandboxes,
            phases=local.phases,
            reading=self._watcher.reading,
            taken=self._taken.ports,
            has_reachable_ports=self._driver.has_reachable_ports,
        )
        planned = planner.plan(view, self._cache)
        if planned is None:
            return None
        self._conflicts = planned.conflicts
        if planned.yielded != self._skipped_ports:
            self._skipped_ports = planned.yielded
            ports = [f"{number}/{protocol}" for protocol, number in sorted(planned.yielded)]
            logger.warning(
                "published ports left to programs that listen there: %s", ports or "none"
            )
            self._on_yield()
        has_secrets = secrets_of(local.info.https_served_by(self._node)) <= local.files
        https_routes = planned.https_routes if has_secrets else None
        is_early = not self._watcher.is_up_to_date
        return _DesiredState(planned.plan, planned.draining, https_routes, is_early)

    def _decide(self, desired: _DesiredState | None) -> list[_DesiredState]:
        now = asyncio.get_running_loop().time()
        age_s = now - self._applied_at
        if desired == self._applied and self._watcher.has_synced_since(self._planned_at):
            self._planned_at = now  # what was heard changes nothing
            self._on_change()
        if (
            desired is None
            or desired == self._named
            or (desired == self._applied and age_s < self._retry_s())
        ):
            return []
        return [desired]

    def _retry_s(self) -> float:
        """Return how long what was applied may stay so, seconds."""
        if not self._incomplete:
            return REAPPLY_AFTER_S
        doublings = min(self._incomplete - 1, _DOUBLINGS_MAX)
        return min(RETRY_AFTER_S * 2.0**doublings, REAPPLY_AFTER_S)

    async def _apply(self, actions: Sequence[_DesiredState]) -> None:
        clock = asyncio.get_running_loop().time
        for desired in actions:
            if desired.is_early:
                await self._apply_names(desired.plan, is_early=True)
                self._named = desired
                continue
            begun = clock()
            # While it is under way, a sandbox to be removed may be half gone.
            kept = {sandbox.id for sandbox in desired.plan.sandboxes}
            self._sandboxes = self._sandboxes & kept
            try:
                outcome = await self._driver.apply(desired.plan)
                await self._apply_names(desired.plan, is_early=False)
                if desired.https_routes is not None:
                    ports = frozenset(protocol_and_port(p.port) for p in desired.https_routes.ports)
                    self._proxy_ports |= ports
                    await self._apply_routes(desired.https_routes)
                    self._proxy_ports = ports
            except (DriverError, OSError) as error:
                self._failures += 1
                self._error = f"{_WAITING}: {error}"
                self._on_change()
                raise
            self._take(outcome)
            self._applied, self._error = desired, ""
            self._sandboxes = frozenset(kept - outcome.broken.keys())
            self._applied_at, self._planned_at = clock(), begun
            self._last_apply_ms = (self._applied_at - begun) * 1e3
            self._plans += 1
            self._publish()
            self._on_change()

    def _take(self, outcome: ApplyResult) -> None:
        """Take note of what an application has left out; each thing is logged once."""
        before = self._broken
        self._broken = {
            sandbox: _Broken(reason, 1 if sandbox not in before else before[sandbox].attempts + 1)
            for sandbox, reason in outcome.broken.items()
        }
        for sandbox in sorted(self._broken.keys() - before.keys()):
            reason = self._broken[sandbox].reason
            logger.warning("sandbox broken, will retry: task=%s error=%s", sandbox, reason)
        if outcome.leftovers and not self._incomplete:
            logger.warning("leftovers, will retry: error=%s", "; ".join(outcome.leftovers))
        self._incomplete = 0 if outcome.is_complete else self._incomplete + 1
        self._failures += not outcome.is_complete


def _task_of(key: RecordKey) -> str:
    return key.key.partition(".")[0]


def _publication(
    local: LocalState, applied: _DesiredState | None, *, has_predecessor: bool
) -> Publication:
    """Return what this node says: its endpoints, and what its applied plan avoids.

    Of a plan that a predecessor applied nothing is known: it may avoid nothing.
    """
    tasks = (local.assignment.tasks.get(task) for task in local.sandboxes)
    attachments = (a.network for task in tasks if task is not None for a in task.attachments)
    scopes = frozenset({INGRESS_SCOPE, *attachments})
    records = {
        key: value
        for key, value in endpoint_values(local.assignment, local.phases).items()
        if key.scope in scopes
    }
    draining = frozenset[tuple[str, TaskId]]() if applied is None else applied.draining
    for scope in scopes if applied is not None or has_predecessor else ():
        tasks_out = (task for where, task in draining if where == scope)
        records[RecordKey(scope, APPLIED_KEY)] = encode_applied(tasks_out)
    return Publication(scopes, records)
