"""Reconciles the node's data plane and its gossip records with the desired state.

The desired network configuration of the node is called its plan. It changes when the `TaskManager`
calls `update`, and with gossip from other nodes. This node's own gossip records are published
immediately. A single loop recomputes and applies the plan, so a burst of changes is applied once.

Each round of that loop has three steps:

1. `_desired_state` collects the inputs, from which the pure `planner` computes the plan.
2. `_decide` ends the round if that plan is already in effect.
3. `_apply` hands it to the `PlanApplier`, which calls the kernel driver and the sidecars. It then
   notifies the other nodes and the local tasks.

Invariants: nothing is applied before the first `update`. This node acknowledges that a task is
draining only after it has applied a plan that sends the task no new connections. Namespaces that
could not be configured do not delay that acknowledgment.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path

from cluster.agent.endpoints.drain import DrainTracker
from cluster.agent.endpoints.drain_acks import APPLIED_KEY, KNOWN_KEY, encode_acks
from cluster.agent.endpoints.gossip_view import DecodedRecords, GossipView
from cluster.agent.endpoints.gossip_watcher import COALESCE_S, GossipWatcher
from cluster.agent.endpoints.host_probe import HostProbe
from cluster.agent.endpoints.path_monitor import PathMonitor
from cluster.agent.endpoints.publisher import Gossip
from cluster.agent.plan import planner
from cluster.agent.plan.applier import ApplyNames, BeforeApply, DesiredState, PlanApplier
from cluster.agent.plan.failures import RETRY_AFTER_S
from cluster.agent.plan.guest_plan import without_reservations
from cluster.agent.plan.https_routes import HttpsRoutes, secrets_of
from cluster.agent.plan.local_state import LocalState
from cluster.agent.plan.own_records import OwnRecords
from cluster.agent.plan.port_conflicts import HostPortMonitor, ProxySocket
from cluster.agent.plan.proxy_ports import ApplyRoutes, ProxyPorts
from cluster.agent.plan.readiness import Serving
from cluster.agent.plan.stack_names import StackMemory
from cluster.agent.plan.start_gate import StartGate
from cluster.agent.plan.stats import PlanStats
from cluster.aio.reconcile import reconcile
from cluster.endpoint_records.build import gateway_address
from cluster.model.assignment import ClusterInfo
from cluster.model.faults import Fault, FaultKind
from cluster.model.ids import NodeId, TaskId
from cluster.model.task import Task
from dataplane.addressing import gateway_subnet
from dataplane.driver import Driver, DriverError, Listener
from dataplane.guests import GuestStatus
from dataplane.memo import Memo
from dataplane.plan import NodePlan
from gossip.notes import NotesByNode

RETRY_AFTER_S_MAX = 5.0
"""Maximum backoff after a plan has failed as a whole, as when a sidecar cannot start."""
COOLDOWN_S_MAX = 0.2
"""Maximum pause between two updates of the node's network configuration.

After each update, the loop pauses for as long as the update took, up to this limit. When many tasks
start, their changes are thus combined into fewer updates, which reduces the kernel's work.
"""
SETTLE_S = 10.0
"""Time that all nodes get to learn of a drain or its end, before HTTPS traffic depends on it.

It also covers TLS handshakes in progress, and the handover of floating addresses.
"""


class PlanLoop:
    """Computes and applies the node's data plane plan, and publishes its endpoints in gossip."""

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
        self._on_change = on_change
        self._changed = asyncio.Event()
        """Set when an input of the plan has changed."""

        # The inputs of the plan.
        self._local: LocalState | None = None
        self._watcher = GossipWatcher(
            node,
            gossip,
            remembered=remembered,
            probe_host=probe_host,
            on_refresh=self._on_gossip_change,
        )
        self._host_ports = HostPortMonitor(self._list_host_ports, self._changed.set, on_yield)
        self._paths = PathMonitor(driver.probe_paths, lambda: self.reading, self._changed.set)
        self._unsettled: list[NodeId] = []
        """The nodes whose drain began or ended within `SETTLE_S`, once for each such change."""
        self._stacks = StackMemory()

        # The last computation.
        self._memo = Memo()
        self._planned_gossip: object = None
        """The result of `_gossip_inputs` when the plan was last computed."""
        self._planned_at = 0.0
        """Gossip records received before this monotonic time are in the applied plan."""
        self._conflicts = 0

        # The effects on the data plane, on other nodes, and on tasks that start or stop.
        proxy = ProxyPorts(apply_routes, proxy_ports)
        self._applier = PlanApplier(driver, apply_names, proxy, before_apply)
        self._records = OwnRecords(gossip, has_plan=has_predecessor)
        self._gate = StartGate(node, driver, self._watcher, gossip.note, on_change)
        self.drains = DrainTracker(
            lambda: self._records.publisher.published.records, lambda: self.reading, gossip.note
        )

    def update(self, local: LocalState) -> None:
        """Set the node's local state, publish its endpoints, and schedule a new plan."""
        if self._local is not None and self._local.info is not local.info:
            self._track_drained_nodes(self._local.info, local.info)
        self._local = local
        self._gate.update(local.assignment, local.info, local.phases)
        self._watcher.trust(local.info)
        self._publish()
        self._changed.set()

    async def run(self) -> None:
        """Compute and apply a plan after every change, until canceled."""
        self._host_ports.poll()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._host_ports.run())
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
                    next_wakeup_s=lambda _: self._applier.failures.retry_after_s(),
                    retry_after_s=RETRY_AFTER_S,
                    retry_after_s_max=RETRY_AFTER_S_MAX,
                    cooldown_s=lambda: min(self._applier.duration_s, COOLDOWN_S_MAX),
                )
            )

    # One round of the loop.

    def _desired_state(self) -> DesiredState | None:
        """Compute the plan, or return None while some of its inputs are missing."""
        self._planned_gossip = self._gossip_inputs()
        local = self._local
        if local is None:
            return None
        if local.is_leaving and not local.sandboxes:
            return DesiredState(NodePlan(), frozenset())
        if not self._watcher.is_ready:
            return None  # a plan without remote endpoints would reset open connections
        inputs = planner.PlanInputs(
            node=self._node,
            assignment=local.assignment,
            info=local.info,
            sandboxes=local.sandboxes,
            phases=local.phases,
            open_ports=local.open_ports,
            readiness=local.readiness,
            checked_hosts=local.checked_hosts,
            reading=self._watcher.reading,
            taken=without_reservations(self._host_ports.ports, local.assignment),
            listening=local.listening,
            unsettled=frozenset(self._unsettled),
            broken=self._paths.broken,
            has_reachable_ports=self._driver.has_reachable_ports,
            stack_names=self._stacks.update(local.assignment),
        )
        planned = planner.plan(inputs, self._memo)
        if planned is None:
            return None
        self._conflicts = planned.conflicts
        self._paths.watch(planned.paths)
        self._host_ports.set_yielded(planned.yielded)
        return DesiredState(
            plan=planned.plan,
            draining=planned.draining,
            https_routes=self._usable_routes(planned.https_routes, local),
            is_early=not self._watcher.is_up_to_date,
            acks=_acknowledgments(planned, inputs.reading),
            reachable=planned.reachable,
            checked=frozenset(local.checked_hosts),
        )

    def _usable_routes(self, routes: HttpsRoutes, local: LocalState) -> HttpsRoutes | None:
        """Return the routes that need no missing secret, or None to leave the proxy as it is."""
        if secrets_of(local.info.https_served_by(self._node)) <= local.files:
            return routes
        if local.info.serves_ipv6 or not self._driver.has_reachable_ports:
            # The backends and restrictions of published ports must not wait for a manager.
            return routes.without_hostnames()
        return None

    def _decide(self, desired: DesiredState | None) -> list[DesiredState]:
        """Return `desired` as the only action, or no action if it need not be applied."""
        now = asyncio.get_running_loop().time()
        if desired == self._applier.applied and self._watcher.has_synced_since(self._planned_at):
            self._planned_at = now  # the new records do not change the plan
            self._on_change()
        if desired is not None and self._applier.is_needed(desired, now):
            return [desired]
        return []

    async def _apply(self, actions: Sequence[DesiredState]) -> None:
        """Apply the plan, and only then acknowledge the drains that it implements."""
        (desired,) = actions
        if desired.is_early:  # gossip has not synchronized since the daemon started
            await self._applier.apply_early(desired)
            return
        begun_at = asyncio.get_running_loop().time()
        assigned = () if self._local is None else self._local.assignment.tasks
        try:
            await self._applier.apply(desired, assigned)
        except DriverError, OSError:
            self._on_change()  # the waiting tasks show the error in their statuses
            raise
        self._planned_at = begun_at
        self.drains.applied = desired.draining
        self._gossip.set_notes(desired.acks)
        self._records.has_plan = True
        self._publish()
        self._on_change()

    # Changes of the inputs.

    async def _watch_acks(self) -> None:
        """Report the other nodes' acknowledgments, which need no new plan."""
        while True:
            await self._gossip.noted.wait()
            await asyncio.sleep(COALESCE_S)
            self._gossip.noted.clear()
            self._on_change()

    def _list_host_ports(self) -> AbstractSet[Listener]:
        return self._driver.host_listeners(self._applier.proxy.sockets)

    def _track_drained_nodes(self, before: ClusterInfo, after: ClusterInfo) -> None:
        was_drained = {node.id: node.is_drained for node in before.nodes}
        for node in after.nodes:
            if was_drained.get(node.id, node.is_drained) != node.is_drained:
                self._unsettled.append(node.id)
                asyncio.get_running_loop().call_later(SETTLE_S, self._settle, node.id)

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
        scopes = self._records.publish(local, local.listening)
        self._watcher.listen(scopes)

    # The state of one task's network.

    def sandbox(self, task: TaskId) -> Path | None:
        """Return the path of a task's network namespace, or None if it is not ready."""
        return self._driver.sandbox_path(task) if task in self._applier.sandboxes else None

    def has_names(self, task: Task, *, has_check: bool = False) -> bool:
        """Return whether a task can already resolve and reach the peers on its networks.

        With `has_check`, the names that its health check uses must also lead to the task itself.
        """
        applied = self._applier.applied
        if has_check and (applied is None or task.id not in applied.checked):
            return False
        return self._gate.is_open(task, self._planned_at)

    def has_networks(self, task: Task) -> bool:
        """Return whether a task's interfaces match its networks, and are ready for traffic."""
        plan = self.plan
        sandbox = self._applier.sandboxes.get(task.id)
        if plan is None or plan.underlay is None or self._local is None or sandbox is None:
            return False
        subnet = gateway_subnet(plan.underlay.index, plan.underlay.pool)
        uplink = gateway_address(task, self._local.assignment.networks, subnet)
        addresses = [attachment.address for attachment in task.attachments]
        planned = [str(interface.address) for interface in sandbox.interfaces]
        return self.has_names(task) and (sandbox.gateway_address, planned) == (uplink, addresses)

    def last_error(self, task: TaskId) -> str:
        """Return the error that is delaying a task's sandbox, or an empty string."""
        return self._applier.failures.last_error(task)

    def fatal_error(self, task: TaskId) -> str:
        """Return the error if a task's network setup has failed permanently, or an empty string."""
        return self._applier.failures.fatal_error(task)

    def port_conflict(self, task: Task) -> str:
        """Return an error if one of a task's host-mode ports is in use, or an empty string."""
        if task.guest is not None and task.guest.has_reserved_ports:
            return ""
        is_rootless = not self._driver.has_reachable_ports
        for port in task.host_ports or ():
            # A range may cover the host's ephemeral ports. It leaves those in use to the host.
            if port.count == 1 and any(
                (occupied.protocol, occupied.port) == (port.protocol, port.published_port)
                and port.access.conflicts(occupied.bound, is_rootless=is_rootless)
                for occupied in self._host_ports.ports
            ):
                return f"port {port.published_port}/{port.protocol} is already in use"
        return ""

    async def is_idle(self, task: TaskId) -> bool:
        """Return whether a task is known to have no client."""
        try:
            return await asyncio.to_thread(self._driver.is_idle, task)
        except OSError:
            return False  # the task uses the host's network, or sock_diag is missing

    async def guest_status(self, task: Task) -> GuestStatus | None:
        """Return the state of a guest, or None until its settings are in effect."""
        if task.guest is None or task.id not in self._applier.sandboxes:
            return None
        planned = self._applier.sandboxes[task.id].guest
        if planned is None or planned.revision != task.guest.revision:
            return None
        try:
            return await asyncio.to_thread(self._driver.guest_status, task.id)
        except OSError:
            return None  # the sandbox was removed

    # The state of the node.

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
        return None if self._applier.applied is None else self._applier.applied.plan

    @property
    def serving(self) -> Serving | None:
        """The traffic that the applied plan serves, or None if there is no plan yet."""
        if self._applier.applied is None:
            return None
        # A proxy that is already running keeps its keys while this daemon lacks them.
        routes = self._applier.applied.https_routes
        has_keys = routes is not None and not routes.keeps_hostnames
        has_keys = has_keys or self._applier.proxy.has_https_port
        return Serving(
            self._applier.applied.reachable,
            has_keys,
            has_all_ports=not self._host_ports.yielded,
            is_current=not self._applier.failures.error,
        )

    @property
    def has_published(self) -> bool:
        """Whether this node has handed its task endpoints to the gossip layer for distribution."""
        return bool(self._records.publisher.published.scopes)

    @property
    def unreachable(self) -> frozenset[str]:
        """The IDs of the nodes to which a tunnel is broken."""
        return frozenset(it.node for it in self._paths.broken)

    def faults(self) -> Iterator[Fault]:
        """Yield the parts of the plan that are not in effect, and those that do not answer."""
        if self._applier.failures.error:
            yield Fault(FaultKind.DATA_PLANE_FAILED)
        for sandbox in self._applier.failures.sandboxes:
            yield Fault(FaultKind.TASK_NETWORK_FAILED, sandbox)
        for protocol, number in self._host_ports.yielded:
            yield Fault(FaultKind.PORT_TAKEN, f"{number}/{protocol}")
        for path in self._paths.broken:
            # If the peer itself has failed, its tunnel is not to blame.
            if path.node in self.reading.live and path.node not in self.reading.unresponsive:
                kind = FaultKind.WIREGUARD_BROKEN if path.is_encrypted else FaultKind.VXLAN_BROKEN
                yield Fault(kind, path.node)
        if self._local is not None:
            for task in self._local.tasks_without_listener(self.reading):
                yield Fault(FaultKind.NOT_LISTENING, task)

    def diagnose(self, fault: Fault) -> Fault:
        """Return `LINK_BROKEN` for a broken tunnel to a peer that gossip cannot reach either.

        Call it after the `FaultTimer`. Gossip may come and go, which must not restart the wait.
        """
        is_of_tunnel = fault.kind in (FaultKind.VXLAN_BROKEN, FaultKind.WIREGUARD_BROKEN)
        is_cut = is_of_tunnel and fault.subject in self.reading.relay_only
        return Fault(FaultKind.LINK_BROKEN, fault.subject) if is_cut else fault

    def stats(self) -> PlanStats:
        """Return the reconciliation counters and current state."""
        plan = self.plan or NodePlan()
        vips = (service for network in plan.networks for service in network.services)
        listening = self._local.listening.values() if self._local else ()
        return PlanStats(
            plans=self._applier.count,
            failures=self._applier.failures.total,
            broken=len(self._applier.failures.sandboxes),
            last_apply_ms=self._applier.duration_s * 1e3,
            records=len(self._records.publisher.published.records),
            refused=self._records.publisher.refused,
            malformed=self._watcher.reading.malformed,
            unsigned=sum(self._watcher.reading.unsigned.values()),
            conflicts=self._conflicts,
            ipv4_only=sum(bool(it.ipv4_only) for it in listening),
            live_nodes=len(self._watcher.reading.live),
            restricted=sum(it.policy is not None for it in plan.sandboxes),
            sticky=sum(it.balancing.is_sticky for it in plan.ports)
            + sum(it.balancing.is_sticky for it in vips),
            start_timeouts=self._gate.waits.timeouts,
            restricted_ports=sum(it.access.is_restricted for it in plan.ports),
        )


def _acknowledgments(planned: planner.PlanResult, reading: DecodedRecords) -> NotesByNode:
    """Return the notes that tell other nodes which of their tasks a plan accounts for."""
    return encode_acks(
        (endpoint.owner, kind, scope, endpoint.record.task)
        for kind, tasks in ((APPLIED_KEY, planned.draining), (KNOWN_KEY, planned.known))
        for scope in {scope for scope, _ in tasks}
        for endpoint in reading.endpoints.get(scope, ())
        if (scope, endpoint.record.task) in tasks
    )
