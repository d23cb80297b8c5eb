"""Reconciles the node's data plane and its gossip records with the desired state.

The desired network configuration of the node is called its plan. It changes with calls to `update`
and with gossip from other nodes. This node's own gossip records are published immediately. A single
loop recomputes and applies the plan, so a burst of changes is applied once.

A failure to configure one task's network namespace affects only that task. It is retried with
exponential backoff, and the rest of the plan takes effect.

Invariants: nothing is applied before the first `update`. This node acknowledges that a task is
draining only after it has applied a plan that sends the task no new connections. Namespaces that
could not be configured do not delay that acknowledgment.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Protocol

from cluster.agent.endpoints.drain import DrainTracker
from cluster.agent.endpoints.drain_acks import APPLIED_KEY, KNOWN_KEY, encode_acks
from cluster.agent.endpoints.dual_stack import PortsByTask, is_dual_stack
from cluster.agent.endpoints.gossip_view import DecodedRecords, GossipView
from cluster.agent.endpoints.gossip_watcher import COALESCE_S, GossipWatcher
from cluster.agent.endpoints.host_probe import HostProbe
from cluster.agent.endpoints.listener_monitor import ListenerMonitor
from cluster.agent.endpoints.local_records import endpoint_values
from cluster.agent.endpoints.path_monitor import PathMonitor
from cluster.agent.endpoints.publisher import Gossip, Publication, Publisher
from cluster.agent.plan import planner
from cluster.agent.plan.access_plan import restricted_networks
from cluster.agent.plan.guest_plan import without_reservations
from cluster.agent.plan.https_routes import HttpsRoutes, secrets_of
from cluster.agent.plan.port_conflicts import HostPortMonitor, Port, ProxySocket
from cluster.agent.plan.readiness import Reachable, Serving
from cluster.agent.plan.start_gate import StartGate
from cluster.aio.reconcile import reconcile
from cluster.aio.task_group import TaskGroup
from cluster.allocation.build import gateway_address
from cluster.allocation.records import INGRESS_SCOPE, Phase, RecordKey
from cluster.model.assignment import Assignment, ClusterInfo
from cluster.model.faults import Fault, FaultKind
from cluster.model.https.settings import PORT
from cluster.model.ids import FileId, NodeId, TaskId
from cluster.model.task import Task
from dataplane.addressing import gateway_subnet
from dataplane.driver import ApplyResult, Driver, DriverError, Listener
from dataplane.guests import GuestStatus
from dataplane.memo import Memo
from dataplane.plan import NodePlan, Sandbox
from dataplane.proxy.routes import socket_of
from gossip.notes import NotesByNode

logger = logging.getLogger(__name__)

RETRY_AFTER_S = 0.5
RETRY_AFTER_S_MAX = 5.0
"""Maximum backoff after a plan has failed as a whole, as when a sidecar cannot start."""
SANDBOX_ATTEMPTS_MAX = 3
"""Consecutive failures to set up a task's network namespace after which the task fails.

The attempts span 1.5 s. That outlasts transient errors, such as a VXLAN ID that the kernel has not
released yet.
"""
REAPPLY_AFTER_S = 30.0
"""Interval for reapplying the node's network configuration even if it is unchanged.

This repairs parts that have failed in the meantime, such as a DNS listener.
"""
COOLDOWN_S_MAX = 0.2
"""Maximum pause between two updates of the node's network configuration.

After each update, the loop pauses for as long as the update took, up to this limit. When many tasks
start, their changes are thus combined into fewer updates, which reduces the kernel's work.
"""
SETTLE_S = 10.0
"""Time that all nodes get to learn of a drain or its end, before HTTPS traffic depends on it.

It also covers TLS handshakes in progress, and the handover of floating addresses.
"""
_DOUBLINGS_MAX = 10
_WAITING = "waiting for the network"


class ApplyNames(Protocol):
    """A callback that loads a plan's DNS names into the node's DNS server."""

    async def __call__(self, plan: NodePlan, *, is_early: bool) -> None:
        """Load the plan's DNS names. A DriverError or OSError causes a retry.

        Args:
            plan: The plan to take the names from.
            is_early: Whether the plan is based on the previous daemon's saved state, and so is no
                newer than the data of a DNS server that is already running.
        """


BeforeApply = Callable[[NodePlan, Container[str]], Awaitable[None]]
"""Called before a plan removes any sandbox, with the plan and the IDs of the assigned tasks."""
ApplyRoutes = Callable[[HttpsRoutes], Awaitable[AbstractSet[int] | None]]
"""Configures the HTTPS proxy, and returns the ports that it listens on, or None if unknown."""


@dataclass(frozen=True, slots=True)
class LocalState:
    """The node's assignment, cluster info and task state, from which its data plane is planned."""

    assignment: Assignment
    info: ClusterInfo
    sandboxes: frozenset[TaskId] = frozenset()
    phases: Mapping[TaskId, Phase] = field(default_factory=dict[TaskId, Phase])
    files: frozenset[FileId] = frozenset()
    """The IDs of the secrets and configs that this node holds in memory."""
    is_leaving: bool = False
    """Whether to remove the whole data plane once no task needs a sandbox."""
    checked_hosts: Mapping[TaskId, frozenset[str]] = field(
        default_factory=dict[TaskId, frozenset[str]]
    )
    """The hostnames that the health check of each starting task may use."""


@dataclass(frozen=True, slots=True)
class PlanStats:
    """Counters and current state of data plane reconciliation."""

    plans: Annotated[
        int,
        "hivewire_worker_plans_total",
        "Times that this node applied its desired network state (plan).",
    ]
    failures: Annotated[
        int,
        "hivewire_worker_plan_failures_total",
        "Attempts to apply the desired network state that failed fully or partly. They are "
        "retried.",
    ]
    broken: Annotated[
        int,
        "hivewire_worker_sandboxes_broken",
        "Task network namespaces that could not be configured.",
    ]
    last_apply_ms: float
    records: Annotated[
        int,
        "hivewire_worker_records_published",
        "Gossip records, such as task addresses, that this node publishes to other nodes.",
    ]
    refused: Annotated[
        int,
        "hivewire_worker_records_refused_total",
        "Gossip records, such as task addresses, that this node failed to publish because its own "
        "gossip component rejected them.",
    ]
    malformed: Annotated[
        int,
        "hivewire_worker_records_malformed",
        "Gossip records from other nodes that cannot be decoded.",
    ]
    unsigned: Annotated[
        int,
        "hivewire_worker_records_unsigned",
        "Gossip records from other nodes that claim an address or name without a valid signature "
        "from the managers.",
    ]
    conflicts: Annotated[
        int,
        "hivewire_worker_conflicts",
        "IP addresses, DNS names, VIPs and ports that more than one gossip record claims.",
    ]
    live_nodes: Annotated[
        int, "hivewire_worker_live_nodes", "Other nodes that the data plane considers reachable."
    ]
    ipv4_only: Annotated[
        int,
        "hivewire_worker_tasks_ipv4_only",
        "Tasks on dual-stack networks that have no AAAA records, because they listen on a port "
        "only over IPv4.",
    ]
    restricted: Annotated[
        int, "hivewire_policy_tasks", "Tasks on this node that have an access policy."
    ]
    sticky: Annotated[
        int,
        "hivewire_worker_client_ip_balancers",
        "VIPs and published ports on this node that select a replica by the client's address.",
    ]
    start_timeouts: Annotated[
        int,
        "hivewire_policy_start_timeouts_total",
        "Tasks that started before all nodes had confirmed that their access policies know them.",
    ]
    restricted_ports: Annotated[
        int,
        "hivewire_worker_restricted_ports",
        "Published ports that this node serves only at certain addresses or to certain clients.",
    ] = 0


@dataclass(frozen=True, slots=True)
class _DesiredState:
    """A plan, with the drains that it implements and the HTTPS proxy's routes."""

    plan: NodePlan
    draining: frozenset[tuple[str, TaskId]]
    """The (scope, task) pairs to which the plan sends no new connections."""
    https_routes: HttpsRoutes | None = HttpsRoutes()
    """None if some of their secrets are missing, in which case the proxy keeps its current routes.
    """
    is_early: bool = False
    """Whether gossip has not synchronized since the start, so the kernel's state is at least as
    new.
    """
    acks: NotesByNode = field(default_factory=dict[str, Mapping[str, bytes]])
    """The acknowledgments to send once the plan is applied."""
    reachable: Reachable = Reachable()
    checked: frozenset[TaskId] = frozenset()
    """The starting tasks whose health checks the plan accounts for."""


@dataclass(frozen=True, slots=True)
class _Broken:
    """A sandbox that the driver failed to configure."""

    reason: str
    attempts: int
    """The number of consecutive failures."""


class PlanLoop:
    """Computes and applies the node's data plane plan, and publishes its endpoints in gossip."""

    def __init__(  # noqa: PLR0915  (one statement per attribute)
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
        proxy_ports: AbstractSet[ProxySocket],
        on_yield: Callable[[], None],
        before_apply: BeforeApply | None = None,
    ) -> None:
        """Create the loop. It applies nothing before `run`.

        Args:
            node: This node's ID.
            driver: Applies plans to the data plane.
            gossip: This node's gossip peer.
            apply_names: Loads a plan's names into the DNS server.
            apply_routes: Configures the HTTPS proxy. An OSError causes a retry.
            on_change: Called after each attempt to apply a plan, and after gossip changes.
            remembered: The gossip view that the previous daemon saved.
            probe_host: Checks whether the host of a dead member still responds.
            has_predecessor: Whether a previous daemon may have left its plan in the kernel.
            proxy_ports: The ports on which the previous daemon's HTTPS proxy listens.
            on_yield: Called when the set of published ports that host programs occupy changes.
            before_apply: See `BeforeApply`.
        """
        self._node = node
        self._driver = driver
        self._gossip = gossip
        self._before_apply = before_apply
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
        self._listeners = ListenerMonitor(driver.task_listeners, self._on_listeners_change)
        self._paths = PathMonitor(driver.probe_paths, lambda: self.reading, self._changed.set)
        self._proxy_ports = proxy_ports
        """The HTTPS proxy's own ports, which do not count as conflicts."""
        self._served: tuple[HttpsRoutes | None, float] = (None, 0.0)
        """The routes that are completely in effect in the proxy, and when they were sent."""
        self._skipped_ports: frozenset[Port] = frozenset()
        self._on_yield = on_yield
        self._local: LocalState | None = None
        self._unsettled: list[NodeId] = []
        """The nodes whose drain began or ended within `SETTLE_S`, once for each such change."""
        self._applied: _DesiredState | None = None
        self._named: _DesiredState | None = None
        """An early plan of which only the DNS names were applied."""
        self._sandboxes: dict[str, Sandbox] = {}
        self._applied_at = 0.0
        self._planned_at = 0.0
        """Gossip records received before this monotonic time are in the applied plan."""
        self._last_apply_ms = 0.0
        self._memo, self._publication_memo = Memo(), Memo()
        self._planned_gossip: object = None  # `_gossip_inputs` at the last computation
        self._gate = StartGate(node, driver, self._watcher, gossip.note, on_change)
        self.drains = DrainTracker(
            lambda: self._publisher.published.records, lambda: self.reading, gossip.note
        )
        self._plans = self._conflicts = self._failures = 0
        self._error = ""
        """The error from the last attempt to apply a plan, or empty after a success."""
        self._broken: dict[str, _Broken] = {}
        self._incomplete = 0
        """The number of consecutive plans that were applied only in part."""

    @property
    def gossip_view(self) -> GossipView:
        """The last known gossip members and records, to be saved for use after a daemon restart."""
        return self._watcher.last_known

    @property
    def reading(self) -> DecodedRecords:
        """The other nodes' records, decoded and verified."""
        return self._watcher.reading

    @property
    def plan(self) -> NodePlan | None:
        """The most recently applied plan, or None if there is none yet."""
        return None if self._applied is None else self._applied.plan

    @property
    def serving(self) -> Serving | None:
        """The traffic that the applied plan serves, or None if there is no plan yet."""
        if self._applied is None:
            return None
        # A proxy that is already running keeps its keys while this daemon lacks them.
        routes = self._applied.https_routes
        has_keys = routes is not None and not routes.keeps_hostnames
        has_keys = has_keys or any(it[:2] == ("tcp", PORT) for it in self._proxy_ports)
        return Serving(
            self._applied.reachable,
            has_keys,
            has_all_ports=not self._skipped_ports,
            is_current=not self._error,
        )

    @property
    def has_published(self) -> bool:
        """Whether this node has handed its task endpoints to the gossip layer for distribution."""
        return bool(self._publisher.published.scopes)

    def faults(self) -> Iterator[Fault]:
        """Yield the parts of the plan that are not in effect, and those that do not answer."""
        if self._error:
            yield Fault(FaultKind.DATA_PLANE_FAILED)
        yield from (Fault(FaultKind.TASK_NETWORK_FAILED, task) for task in self._broken)
        for protocol, number in self._skipped_ports:
            yield Fault(FaultKind.PORT_TAKEN, f"{number}/{protocol}")
        for path in self._paths.broken:
            # If the peer itself has failed, its tunnel is not to blame.
            if path.node in self.reading.live and path.node not in self.reading.unresponsive:
                kind = FaultKind.WIREGUARD_BROKEN if path.is_encrypted else FaultKind.VXLAN_BROKEN
                is_cut = path.node in self.reading.relay_only
                yield Fault(FaultKind.LINK_BROKEN if is_cut else kind, path.node)
        for task, phase in self._local.phases.items() if self._local else ():
            if phase is Phase.NOT_LISTENING:
                yield Fault(FaultKind.NOT_LISTENING, task)

    def sandbox(self, task: TaskId) -> Path | None:
        """Return the path of a task's network namespace, or None if it is not ready."""
        return self._driver.sandbox_path(task) if task in self._sandboxes else None

    def has_names(self, task: Task, *, has_check: bool = False) -> bool:
        """Return whether a task can already resolve and reach the peers on its networks.

        With `has_check`, the names that its health check uses must also lead to the task itself.
        """
        if has_check and (self._applied is None or task.id not in self._applied.checked):
            return False
        return self._gate.is_open(task, self._planned_at)

    def has_networks(self, task: Task) -> bool:
        """Return whether a task's interfaces match its networks, and are ready for traffic."""
        plan, local = self.plan, self._local
        if plan is None or plan.underlay is None or local is None or task.id not in self._sandboxes:
            return False
        subnet = gateway_subnet(plan.underlay.index, plan.underlay.pool)
        uplink = gateway_address(task, local.assignment.networks, subnet)
        addresses = [attachment.address for attachment in task.attachments]
        sandbox = self._sandboxes[task.id]
        planned = [str(interface.address) for interface in sandbox.interfaces]
        return self.has_names(task) and (sandbox.gateway_address, planned) == (uplink, addresses)

    def last_error(self, task: TaskId) -> str:
        """Return the error that is delaying a task's sandbox, or an empty string."""
        broken = self._broken.get(task)
        return self._error if broken is None else f"{_WAITING}: {broken.reason}"

    def fatal_error(self, task: TaskId) -> str:
        """Return the error if a task's network setup has failed permanently, or an empty string."""
        broken = self._broken.get(task)
        if broken is None or broken.attempts < SANDBOX_ATTEMPTS_MAX:
            return ""
        return f"failed to set up the task's network: {broken.reason}"

    def port_conflict(self, task: Task) -> str:
        """Return an error if one of a task's host-mode ports is in use, or an empty string."""
        if task.guest is not None and task.guest.has_reserved_ports:
            return ""
        is_rootless = not self._driver.has_reachable_ports
        for port in task.host_ports or ():
            if any(
                (it.protocol, it.port) == (port.protocol, port.published_port)
                and port.access.conflicts(it.bound, is_rootless=is_rootless)
                for it in self._taken.ports
            ):
                return f"port {port.published_port}/{port.protocol} is already in use"
        return ""

    def update(self, local: LocalState) -> None:
        """Set the node's local state, publish its endpoints, and schedule a new plan."""
        if self._local is not None and self._local.info is not local.info:
            was_drained = {it.id: it.is_drained for it in self._local.info.nodes}
            for node in local.info.nodes:
                if was_drained.get(node.id, node.is_drained) != node.is_drained:
                    self._unsettled.append(node.id)
                    asyncio.get_running_loop().call_later(SETTLE_S, self._settle, node.id)
        self._local = local
        self._gate.update(local.assignment, local.info, local.phases)
        self._watcher.trust(local.info)
        tasks = filter(None, map(local.assignment.tasks.get, local.phases))
        dual_stack = (task.id for task in tasks if is_dual_stack(task, local.assignment))
        self._listeners.watch({task: local.phases[task] for task in dual_stack})
        self._publish()
        self._changed.set()

    async def open_ports(self, task: TaskId) -> AbstractSet[tuple[str, int]] | None:
        """Return the (protocol, port) pairs that a task listens on, or None if that is unknown."""
        try:
            return await asyncio.to_thread(self._driver.open_ports, task)
        except OSError:
            return None  # the sandbox was removed, or the sock_diag kernel module is missing

    async def guest_status(self, task: Task) -> GuestStatus | None:
        """Return the state of a guest, or None until its settings are in effect."""
        if task.guest is None or task.id not in self._sandboxes:
            return None
        planned = self._sandboxes[task.id].guest
        if planned is None or planned.revision != task.guest.revision:
            return None
        try:
            return await asyncio.to_thread(self._driver.guest_status, task.id)
        except OSError:
            return None  # the sandbox was removed

    async def run(self) -> None:
        """Compute and apply a plan after every change, until canceled."""
        self._taken.poll()
        async with TaskGroup() as group:
            group.create_task(self._taken.run())
            group.create_task(self._listeners.run())
            group.create_task(self._paths.run())
            group.create_task(self._watcher.run())
            group.create_task(self._watch_acks())
            group.create_task(
                reconcile(
                    "plan",
                    self._changed,
                    self._desired_state,
                    self._decide,
                    self._apply,
                    next_wakeup_s=lambda _: self._retry_s() if self._incomplete else None,
                    retry_after_s=RETRY_AFTER_S,
                    retry_after_s_max=RETRY_AFTER_S_MAX,
                    cooldown_s=lambda: min(self._last_apply_ms / 1e3, COOLDOWN_S_MAX),
                )
            )

    def stats(self) -> PlanStats:
        """Return the reconciliation counters and current state."""
        plan = self.plan or NodePlan()
        vips = (service for network in plan.networks for service in network.services)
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
            ipv4_only=sum(bool(it.ipv4_only) for it in self._listeners.ports.values()),
            live_nodes=len(self._watcher.reading.live),
            restricted=sum(it.policy is not None for it in plan.sandboxes),
            sticky=sum(it.balancing.is_sticky for it in plan.ports)
            + sum(it.balancing.is_sticky for it in vips),
            start_timeouts=self._gate.waits.timeouts,
            restricted_ports=sum(it.access.is_restricted for it in (self.plan or NodePlan()).ports),
        )

    async def _watch_acks(self) -> None:
        """Report the other nodes' acknowledgments, which need no new plan."""
        while True:
            await self._gossip.noted.wait()
            await asyncio.sleep(COALESCE_S)
            self._gossip.noted.clear()
            self._on_change()

    def _list_host_ports(self) -> AbstractSet[Listener]:
        return self._driver.host_listeners(self._proxy_ports)

    def _on_listeners_change(self) -> None:
        self._publish()
        self._changed.set()

    def _settle(self, node: NodeId) -> None:
        self._unsettled.remove(node)
        self._changed.set()

    def _gossip_inputs(self) -> object:
        """Return everything in gossip on which the desired state depends."""
        watcher = self._watcher
        return watcher.is_ready, watcher.is_up_to_date, planner.planned_records(watcher.reading)

    def _on_gossip_change(self) -> None:
        has_synced = self._watcher.has_synced_since(self._planned_at)
        if has_synced or self._gossip_inputs() != self._planned_gossip:
            self._changed.set()
        self._on_change()

    def _publish(self) -> None:
        local = self._local
        if local is None or all(node.id != self._node for node in local.info.nodes):
            return
        has_plan = self._applied is not None or self._has_predecessor
        own = replace(local, assignment=replace(local.assignment, directory={}))
        ports = {**self._listeners.ports}
        desired = self._publication_memo.call("", _publication, own, ports, has_plan=has_plan)
        self._publisher.sync(desired)
        self._watcher.listen(desired.scopes)

    def _desired_state(self) -> _DesiredState | None:
        local, self._planned_gossip = self._local, self._gossip_inputs()
        if local is None:
            return None
        if local.is_leaving and not local.sandboxes:
            return _DesiredState(NodePlan(), frozenset())
        if not self._watcher.is_ready:
            return None  # a plan without remote endpoints would reset open connections
        view = planner.PlanInputs(
            node=self._node,
            assignment=local.assignment,
            info=local.info,
            sandboxes=local.sandboxes,
            phases=local.phases,
            checked_hosts=local.checked_hosts,
            reading=self._watcher.reading,
            taken=without_reservations(self._taken.ports, local.assignment),
            listening=self._listeners.ports,
            unsettled=frozenset(self._unsettled),
            broken=self._paths.broken,
            has_reachable_ports=self._driver.has_reachable_ports,
        )
        planned = planner.plan(view, self._memo)
        if planned is None:
            return None
        self._conflicts = planned.conflicts
        self._paths.watch(planned.paths)
        if planned.yielded != self._skipped_ports:
            self._skipped_ports = planned.yielded
            ports = [f"{number}/{protocol}" for protocol, number in sorted(planned.yielded)]
            logger.warning(
                "published ports not served because host programs use them: ports=%s",
                ports or "none",
            )
            self._on_yield()
        has_secrets = secrets_of(local.info.https_served_by(self._node)) <= local.files
        https_routes = planned.https_routes if has_secrets else None
        if not has_secrets and (local.info.serves_ipv6 or not view.has_reachable_ports):
            # The backends and restrictions of published ports must not wait for a manager.
            https_routes = planned.https_routes.without_hostnames()
        acks = _acknowledgments(planned, view.reading)
        is_early = not self._watcher.is_up_to_date
        return _DesiredState(
            planned.plan,
            planned.draining,
            https_routes,
            is_early,
            acks,
            planned.reachable,
            frozenset(local.checked_hosts),
        )

    def _decide(self, desired: _DesiredState | None) -> list[_DesiredState]:
        now = asyncio.get_running_loop().time()
        age_s = now - self._applied_at
        if desired == self._applied and self._watcher.has_synced_since(self._planned_at):
            self._planned_at = now  # the new records do not change the plan
            self._on_change()
        # A plan that has failed since may have replaced parts of the applied one.
        is_in_effect = desired == self._applied and not self._error and age_s < self._retry_s()
        if desired is None or desired == self._named or is_in_effect:
            return []
        return [desired]

    def _retry_s(self) -> float:
        """Return the time in seconds after which an unchanged plan is applied again."""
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
            # Sandboxes that the plan removes are unusable as soon as it starts to apply.
            kept = {sandbox.id: sandbox for sandbox in desired.plan.sandboxes}
            self._sandboxes = {key: it for key, it in self._sandboxes.items() if key in kept}
            if self._before_apply is not None and self._local is not None:
                await self._before_apply(desired.plan, self._local.assignment.tasks)
            try:
                outcome = await self._driver.apply(desired.plan)
                await self._apply_names(desired.plan, is_early=False)
                if desired.https_routes is not None:
                    await self._configure_proxy(desired.https_routes)
            except (DriverError, OSError) as error:
                self._failures += 1
                self._error = f"{_WAITING}: {error}"
                self._on_change()
                raise
            self._take(outcome)
            self._applied, self._error = desired, ""
            self.drains.applied = desired.draining
            self._gossip.set_notes(desired.acks)
            self._sandboxes = {key: it for key, it in kept.items() if key not in outcome.broken}
            self._applied_at, self._planned_at = clock(), begun
            self._last_apply_ms = (self._applied_at - begun) * 1e3
            self._plans += 1
            self._publish()
            self._on_change()

    async def _configure_proxy(self, routes: HttpsRoutes) -> None:
        """Apply the proxy's routes, and keep its own sockets from counting as conflicts."""
        now, (served, served_at) = asyncio.get_running_loop().time(), self._served
        if routes == served and now - served_at < REAPPLY_AFTER_S:
            return  # most plans change nothing that concerns the proxy
        wanted = {port.port for port in routes.ports if port.is_listening}
        self._served = None, now
        self._proxy_ports |= set(map(socket_of, wanted))
        held = await self._apply_routes(routes)
        if held is not None:
            self._proxy_ports = frozenset(map(socket_of, held))
            self._served = (routes if wanted <= held else None), now

    def _take(self, outcome: ApplyResult) -> None:
        """Record the parts of a plan that failed, and log each new failure once."""
        before = self._broken
        self._broken = {
            sandbox: _Broken(reason, 1 if sandbox not in before else before[sandbox].attempts + 1)
            for sandbox, reason in outcome.broken.items()
        }
        for sandbox in sorted(self._broken.keys() - before.keys()):
            reason = self._broken[sandbox].reason
            logger.warning(
                "failed to set up task network, retrying: task=%s error=%s", sandbox, reason
            )
        if outcome.leftovers and not self._incomplete:
            logger.warning(
                "failed to remove obsolete network resources, retrying: error=%s",
                "; ".join(outcome.leftovers),
            )
        self._incomplete = 0 if outcome.is_complete else self._incomplete + 1
        self._failures += not outcome.is_complete


def _acknowledgments(planned: planner.PlanResult, reading: DecodedRecords) -> NotesByNode:
    """Return the notes that tell other nodes which of their tasks a plan accounts for."""
    return encode_acks(
        (endpoint.owner, kind, scope, endpoint.record.task)
        for kind, tasks in ((APPLIED_KEY, planned.draining), (KNOWN_KEY, planned.known))
        for scope in {scope for scope, _ in tasks}
        for endpoint in reading.endpoints.get(scope, ())
        if (scope, endpoint.record.task) in tasks
    )


def _publication(local: LocalState, ports: PortsByTask, *, has_plan: bool) -> Publication:
    """Return the records to publish: this node's endpoints, and which acknowledgments it owes.

    `has_plan` includes a previous daemon's plan, which may still send connections to any task.
    """
    tasks = (local.assignment.tasks.get(task) for task in local.sandboxes)
    attachments = (a.network for task in tasks if task is not None for a in task.attachments)
    scopes = frozenset({INGRESS_SCOPE, *attachments})
    records = {
        key: value
        for key, value in endpoint_values(local.assignment, local.phases, ports).items()
        if key.scope in scopes
    }
    for scope in scopes if has_plan else ():
        records[RecordKey(scope, APPLIED_KEY)] = b""
    for scope in restricted_networks(local.assignment, local.sandboxes):
        records[RecordKey(scope, KNOWN_KEY)] = b""
    return Publication(scopes, records)
