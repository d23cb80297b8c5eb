"""The agent that runs on every member: manager session, gossip, tasks and data plane.

All components exist from the start, but they begin to run in two phases. The session comes first.
The others need the cluster information, which is either saved or arrives over that session.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from cluster.agent.plan.readiness import Serving
from cluster.agent.task_manager import TaskManager, TaskManagerStats
from cluster.agent.tasks.container_runner import start_stopped
from cluster.aio.fault_barrier import FaultBarrier
from cluster.aio.local_events import LocalEvents
from cluster.aio.waiting import poll_until
from cluster.api.backend.local_node import (
    AgentView,
    LocalGossip,
    LocalGuests,
    LocalTasks,
    LocalTunnels,
)
from cluster.api.docker_json.container import container_of
from cluster.api.engine.containers.events import emit_container
from cluster.ca.tls import TlsContexts
from cluster.dispatch.channel import Channel
from cluster.dispatch.client import ClientStats, SessionClient
from cluster.dispatch.manager_client import ManagerClient
from cluster.dispatch.messages import ManagerAddress, Registration
from cluster.dispatch.snapshot_view import managers_in
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.keeper import CopyKeeper
from cluster.images.peers.provider import ClusterImages
from cluster.images.store import ImageStore
from cluster.migrations.anonymous_volumes import needs_retention
from cluster.model.assignment import Assignment, ClusterInfo
from cluster.model.errors import UnavailableError
from cluster.model.faults import Fault, FaultBoard, FaultKind, FaultTimer
from cluster.model.ids import NodeId, TaskId
from cluster.model.node import Condition, NodeDescription, go_architecture, reportable_conditions
from cluster.model.protocol_level import without_newer_fields
from cluster.model.task import Task
from cluster.node.member.addresses import gossip_host
from cluster.node.member.conditions import ConditionMonitor, ConditionStats
from cluster.node.member.description import Describer
from cluster.node.member.floating import FloatingAddresses, FloatingStats
from cluster.node.member.gossip_peer import create_peer, member_entries, probe_host
from cluster.node.member.host_system import HostSystem
from cluster.node.member.manager_connections import ManagerConnections
from cluster.node.member.proxy_stats import ProxyStats, RoutingStats, routing_stats
from cluster.node.member.readiness import Readiness
from cluster.node.process.boot import boot_id
from cluster.node.storage import gossip_keys
from cluster.node.storage.config import WORKER_DIRECTORY, NodeConfig
from cluster.node.storage.keystore import KeyStore
from cluster.node.storage.state_file import MembershipRecord
from cluster.volumes.mounts import TaskMounts
from cluster.volumes.store import VolumeStore
from dataplane.dns.server import (
    DnsStats,
)
from dataplane.driver import DriverStats, GuestTunnel
from dataplane.plan import NodePlan
from dataplane.proxy.client import proxy_ports
from gossip.peer import MemberState, MemberView, PeerStats

logger = logging.getLogger(__name__)

COPIES_FILE = "image-copies.json"
REGISTER_AGAIN_S = 10.0
"""Minimum interval at which a node reconnects to a manager to send its changed description.

The rate is limited because each such registration causes a Raft write.
"""
RECONNECT_S = 10.0
"""Time for which a node that has lost its session still counts as connected."""
FIRST_RECORDS_S = 2.0
"""Maximum time that a restarted daemon delays gossip until it can advertise its running tasks.

Once gossip starts, other nodes drop everything that this node advertised before the restart.
Starting too early would briefly remove its tasks from DNS and load balancing.
"""
FIRST_RECORDS_POLL_S = 0.01
MEET_MANAGERS_S = 1.0
"""Maximum time that a join waits for the managers' gossip, because some of them may be down."""
MEET_MANAGERS_POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class AgentStats:
    """Statistics of the agent's components."""

    session: ClientStats
    driver: DriverStats
    dns: DnsStats
    proxy: ProxyStats
    conditions: ConditionStats
    gossip: PeerStats | None
    """Statistics of the gossip protocol, or None if it has not started yet.

    Gossip starts once the node has the cluster information from a manager. Until then, `tasks` is
    None too.
    """
    tasks: TaskManagerStats | None
    guest_tunnels: dict[str, GuestTunnel] = field(default_factory=dict)
    """The tunnels of this node's WireGuard guests, by name."""
    floating: FloatingStats = FloatingStats()
    routing: RoutingStats = field(default_factory=RoutingStats)


class Agent:
    """Runs a member's manager session, gossip peer, tasks and data plane."""

    def __init__(  # noqa: PLR0915  (it wires all components)
        self,
        *,
        config: NodeConfig,
        keystore: KeyStore,
        record: MembershipRecord,
        describe: Callable[[], NodeDescription],
        system: HostSystem,
        images: ImageStore,
        volumes: VolumeStore,
        events: LocalEvents,
        board: FaultBoard,
        contexts: TlsContexts,
        peers: ManagerClient,
        on_cluster_info: Callable[[ClusterInfo], None],
        daemon_started_at: float,
    ) -> None:
        """Create the components and load the saved state, without starting anything.

        Args:
            config: The daemon's settings.
            keystore: Holds the gossip secret.
            record: This node's membership.
            describe: Returns the current description of this node.
            system: This node's host.
            images: This node's image store.
            volumes: This node's volume store.
            events: Receives the events of this node's containers.
            board: This node's faults, which are sent to the managers.
            contexts: This node's TLS contexts.
            peers: Client for the managers.
            on_cluster_info: Called with each update of the cluster information.
            daemon_started_at: Unix time at which this process started.
        """
        self._daemon_started_at = daemon_started_at
        self._config = config
        self._volumes = volumes
        self._events = events
        self._barrier = FaultBarrier("events")
        self._record = record
        self.board = board
        self._fault_timer = FaultTimer()
        self.managers = ManagerConnections(peers, record, self._gossip_member, system.rng)
        self._needs_registration = asyncio.Event()
        """Set when the node's description has changed since it last registered."""
        self._address_error = ""
        """The reason why other nodes cannot reach this node, or "" if they can."""
        self._on_cluster_info = on_cluster_info
        self._clock = system.now
        self._watch_firewall = partial(
            system.watch_firewall,
            lambda: (self.tasks.network.plan, self.info),
            record.data_device,
            board,
        )
        fetcher = PeerFetcher(images, self.managers, go_architecture(system.engine.architecture))
        state_directory = config.data_root / WORKER_DIRECTORY
        self._copies = CopyKeeper(images, fetcher, record.node, state_directory / COPIES_FILE)
        self._images = ClusterImages(images, fetcher)
        mounts = TaskMounts(
            volumes, socket=config.api_socket, private=config.private, state=config.state_paths
        )
        self.runtime = system.create_runtime(self._images, mounts)
        self._data_plane = system.create_data_plane(
            record,
            on_new_key=self._needs_registration.set,
            https=lambda: self.info.https,
            guest_key=lambda task: self.tasks.tunnel_key(task),  # noqa: PLW0108  (not created yet)
        )
        self.driver = self._data_plane.driver
        self._describer = Describer(describe, system, self.driver)
        self._proxy = self._data_plane.proxy
        keys = gossip_keys.load(keystore)
        self.peer = create_peer(record, config.profile, keys, contexts, system.rng)
        self.monitor = ConditionMonitor(system.measure)
        self.client = SessionClient(
            agent=self,
            connect=self._open_session,
            registration=lambda: Registration(
                description=replace(
                    self._describer.describe(),
                    tunnel_key=self.driver.tunnel_key,
                    gossip_key=keys.public,
                    conditions=reportable_conditions(
                        self.monitor.stats.conditions, self.info.level
                    ),
                    faults=board.reportable(self.info.level),
                ),
                address=record.address,
                gossip_port=config.gossip_port,
                data_address=record.data_address,
                control_port=record.control_port,
                roster=self.info.roster,
            ),
            managers=[ManagerAddress(node, address) for node, address in record.managers],
            rng=system.rng,
        )
        self.tasks: TaskManager = TaskManager(
            node_id=record.node,
            architecture=system.engine.architecture,
            runtime=self.runtime,
            driver=self.driver,
            gossip=self.peer,
            apply_names=self._apply_names,
            apply_routes=self._proxy.apply,
            report=lambda task, status: self.client.report(
                {task: without_newer_fields(status, self.info.level)}
            ),
            wait_until_committed=self.client.wait_until_committed,
            state_directory=state_directory,
            boot_id=boot_id(config.run_root),
            probe_host=lambda node, host, port: probe_host(
                self.info, self.driver, node, host, port
            ),
            now=system.now,
            proxy_ports=self._proxy_ports(),
            on_yield=self.announce,
            before_apply=self._data_plane.flows.prepare,
            on_event=self._emit,
        )
        saved = self.tasks.saver.saved
        self.info: ClusterInfo = saved.info or ClusterInfo(record.cluster)
        """The latest cluster information received from a manager."""
        self._informed = asyncio.Event()
        if saved.info is not None:
            self._informed.set()
        self._network_names = _network_names(saved.assignment or Assignment())
        self._running = asyncio.Event()
        self._session: asyncio.Task[None] | None = None
        self._disconnected_at: float | None = system.now()
        self.has_session = asyncio.Event()
        """Set once the first assignment has arrived from a manager."""
        self.readiness = Readiness(record.node, lambda: self.info, self._serving, self._alive_nodes)
        self.floating = FloatingAddresses(
            config,
            record.node,
            self.info,
            self.readiness,
            lambda: self._disconnected_at is None,
            driver=self._data_plane.floating,
        )

    @property
    def is_started(self) -> bool:
        """Whether the node has the cluster information, without which only the session runs."""
        return self._informed.is_set()

    @property
    def is_connected(self) -> bool:
        """Whether the node has a current assignment from a manager, apart from brief gaps."""
        since = self._disconnected_at
        return self.has_session.is_set() and (since is None or self._clock() - since < RECONNECT_S)

    async def run(self) -> None:
        """Run the agent until canceled. Cancellation leaves the tasks running."""
        if needs_retention(self.info.level):
            await self._volumes.retain(self.tasks.saver.saved.tasks())
        async with asyncio.TaskGroup() as group:
            self._session = group.create_task(self.client.run())
            group.create_task(self.monitor.run(self._report_health))
            await self._informed.wait()
            is_restart = self.tasks.saver.saved.assignment is not None
            self._apply_cluster_info(self.info)
            group.create_task(self.floating.run())
            group.create_task(self._data_plane.dns.run())
            group.create_task(self._data_plane.guest_tunnels.run())
            group.create_task(self._proxy.run(self.board, self._clock))
            group.create_task(self.tasks.run())
            group.create_task(
                start_stopped(self._tasks_of_last_daemon(), self.managers.change_container)
            )
            group.create_task(self._copies.run())
            group.create_task(self.runtime.watch_disk())
            group.create_task(self.driver.run())
            group.create_task(self.driver.watch_tables(self.runtime.evict))
            group.create_task(self._watch_firewall())
            group.create_task(self._register_again())
            group.create_task(self._describer.run(self.announce))
            if is_restart:
                await _wait_until_published(self.tasks)
            group.create_task(
                self.peer.run(
                    (gossip_host(self._record.address), self._config.gossip_port),
                    (self._record.address, self._config.gossip_port),
                )
            )
            self._running.set()

    async def meet_managers(self) -> None:
        """Wait, with a timeout, until every manager has answered this node's gossip.

        A manager that answers has this node in its member list, which it saves at once. If all
        managers then change their addresses, they find each other through this node.
        """
        others = {it.node for it in managers_in(self.info)} - {self._record.node}
        await poll_until(
            lambda: others <= self._alive_nodes(), MEET_MANAGERS_S, MEET_MANAGERS_POLL_S
        )

    async def set_address_error(self, reason: str) -> None:
        """Record why other nodes cannot reach this node, or clear the error with "".

        While the error is set, the node has no session, so that the managers do not consider it
        ready.
        """
        self._address_error = reason
        if reason:
            await self.client.disconnect()

    def announce(self) -> None:
        """Schedule a reconnection to a manager, which sends it this node's current description."""
        self._needs_registration.set()

    async def close(self) -> None:
        """Release the driver's and the runtime's resources, leaving tasks and networks running."""
        self.board.set("data plane", ())
        self.board.set("retained volumes", ())
        await self.driver.close()
        await self.runtime.close()

    async def divert_traffic(self) -> None:
        """Send external clients to other nodes before a planned stop.

        This hands over the floating addresses, and gives load balancers time to see `/ready` fail.
        `readiness.cancel_stop` undoes it.
        """
        self.readiness.begin_stop()
        await self.floating.hand_over()
        if self._config.health_listen is not None:
            await self.readiness.wait_since_stop(self._config.health_stop_delay_s)

    async def leave(self) -> None:
        """Stop all tasks, remove this node's networks and leave the gossip group.

        The connection to the manager is closed first. Otherwise, the managers would see the tasks
        stop and would start replacements on this same node.
        """
        if self._session is not None:
            self._session.cancel()
        if self.is_started:
            # Wait for startup, so that tasks adopted from the saved state are stopped too.
            await self._running.wait()
        self.readiness.begin_stop()
        await self.floating.leave()
        if self._running.is_set():
            await self.tasks.leave()
            await self.peer.leave()

    def dead_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that gossip has declared dead."""
        gone = (MemberState.DEAD, MemberState.LEFT)
        return frozenset(NodeId(m.node_id) for m in self.peer.members() if m.state in gone)

    def _tasks_of_last_daemon(self) -> list[Task]:
        """Return the saved tasks, except those that an earlier agent of this daemon has changed."""
        saved = self.tasks.saver.saved.tasks()
        now = self._clock()
        return [it for it in saved if not self._daemon_started_at < it.status.timestamp <= now]

    def _report_health(self, conditions: frozenset[Condition]) -> None:
        faults = [*self.tasks.network.faults(), *self._proxy.faults(), *self.floating.faults()]
        if self._data_plane.dns.is_failing:
            faults.append(Fault(FaultKind.SIDECAR_FAILED, "DNS"))
        if self._data_plane.guest_tunnels.is_failing or self.driver.is_wireguard_failing:
            faults.append(Fault(FaultKind.SIDECAR_FAILED, "WireGuard"))
        if self.driver.is_firewall_blocking:
            faults.append(Fault(FaultKind.FIREWALL_BLOCKS))
        if not os.access(self._config.data_root, os.W_OK):
            faults.append(Fault(FaultKind.DISK_READ_ONLY))
        now = asyncio.get_running_loop().time()
        lasting = self._fault_timer.lasting(faults, now)
        self.board.set("data plane", map(self.tasks.network.diagnose, lasting))
        self.board.set("retained volumes", self._volumes.retained())
        level = self.info.level
        self.client.report_conditions(
            reportable_conditions(conditions, level), self.board.reportable(level)
        )

    def _serving(self) -> Serving | None:
        serving = self.tasks.network.serving
        if serving is None or self._proxy.has_all_ports:
            return serving
        return replace(serving, has_all_ports=False)

    def _alive_nodes(self) -> frozenset[str]:
        return frozenset(it.node_id for it in self.peer.members() if it.state is MemberState.ALIVE)

    def unseen_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that gossip has not seen since this daemon started."""
        seen = {it.node_id for it in self.peer.members()}
        return frozenset(node.id for node in self.info.nodes if node.id not in seen)

    def stats(self) -> AgentStats:
        """Return the current statistics of the agent's components."""
        return AgentStats(
            session=self.client.stats(),
            driver=self.driver.stats(),
            dns=self._data_plane.dns.stats(),
            proxy=self._proxy.stats(),
            conditions=self.monitor.stats,
            gossip=self.peer.stats() if self.is_started else None,
            tasks=self.tasks.stats() if self.is_started else None,
            guest_tunnels=self._tunnels_by_name(),
            floating=self.floating.stats(),
            routing=routing_stats(
                self.info, self._record.node, self._proxy.traffic, self._proxy.haproxy.stats()
            ),
        )

    async def tunnels(self) -> LocalTunnels | None:
        """Return the WireGuard tunnels' state, or None if there are none or the query fails."""
        now = self._clock()
        try:
            found = await self.driver.tunnels(now)
        except OSError as error:
            logger.warning("failed to query the WireGuard tunnels: error=%s", error)
            return None
        if found is None:
            return None
        by_key = {tunnel.key: tunnel for tunnel in found.tunnels}
        down = self.tasks.network.reading.down  # their tunnels carry only probes
        nodes = [it for it in self.info.nodes if it.tunnel_key in by_key and it.id not in down]
        return LocalTunnels(
            now,
            found.is_kernel,
            {node.id: by_key[node.tunnel_key] for node in nodes},
            {node.id: node.hostname for node in nodes},
            found.dropped,
        )

    def gossip(self) -> LocalGossip:
        """Return this node's gossip instance, and the names of nodes and networks by ID."""
        names = self._network_names | {node.id: node.hostname for node in self.info.nodes}
        return LocalGossip(self.peer, names)

    def view(self) -> AgentView:
        """Return the agent's state for the dashboard."""
        network = self.tasks.network
        scopes = network.reading.endpoints
        return AgentView(
            self.info,
            self._disconnected_at,
            lambda: ((scope, e.owner, e.record) for scope in scopes for e in scopes[scope]),
            self._data_plane.create_meter(network.plan or NodePlan()),
            self._proxy.routes,
            self._proxy.stats().expiries,
            self.floating,
            self.readiness.problem,
            self._proxy.current_traffic,
            self._proxy.haproxy.access_log,
            lambda with_open: self._data_plane.flows.read(with_open=with_open),
            self.monitor.stats.conditions,
            network.unreachable,
            self.monitor.stats.samples,
        )

    def local_tasks(self, only: Collection[TaskId] = ()) -> LocalTasks:
        """Return an object for inspecting and running commands in this node's tasks, or in some."""
        tasks = self.tasks
        assignment = tasks.assignment(only)
        guests = {key: task for key, task in assignment.tasks.items() if task.guest is not None}
        containers = {key: task for key, task in assignment.tasks.items() if key not in guests}
        return LocalTasks(
            replace(assignment, tasks=containers),
            self.runtime,
            tasks.health,
            tasks.execute,
            tasks.containers,
            tasks.node.subnet,
            LocalGuests(
                guests,
                self.driver,
                tasks.network.guest_status,
                self._data_plane.guest_tunnels.tunnels,
            ),
            tasks.network.sandbox,
            has_networks=tasks.network.has_networks,
            volumes=self._volumes.used_by,
            images=self._images,
            excusing_checks=tasks.pacing.health_checks.excuses.excusing,
        )

    # Callbacks of the manager session.

    async def informed(self, info: ClusterInfo) -> None:
        """Apply new cluster information from the manager."""
        if not self.is_started:
            self.info = info
            self._informed.set()
        self.managers.update(info)
        self._on_cluster_info(info)
        await self._running.wait()
        self._apply_cluster_info(info)

    async def assigned(self, assignment: Assignment) -> None:
        """Apply the manager's full list of tasks for this node, with the objects that they use."""
        await self._running.wait()
        self.tasks.set_assignment(assignment)
        self._copies.assign(assignment.images.values())
        self._network_names = _network_names(assignment)
        self._disconnected_at = None
        self.has_session.set()

    async def dial_back(self, ticket: str) -> None:
        """Open a connection to the current manager, over which it can call this node's API.

        `ticket` identifies the manager's request for the connection.
        """
        await self.managers.dial_back(ticket, self._config.api_socket)

    async def _open_session(self, manager: ManagerAddress, extra_s: float) -> Channel:
        self._disconnected_at = self._disconnected_at or self._clock()
        if self._address_error:
            raise UnavailableError(self._address_error)
        await self._describer.list_ports()
        return await self.managers.open_session(manager, extra_s)

    def _gossip_member(self, node: str) -> MemberView | None:
        return next((it for it in self.peer.members() if it.node_id == node and it.address), None)

    def _emit(self, task: Task, action: str, attributes: Mapping[str, str]) -> None:
        with self._barrier(task.id):
            container = container_of(self.local_tasks([task.id]), task)
            emit_container(self._events, container, action, attributes)

    def _proxy_ports(self) -> frozenset[tuple[str, int, int]]:
        """Return the ports of an HTTPS proxy that outlived the previous daemon, if it responds."""
        try:
            return proxy_ports(self._config.run_root)
        except OSError as error:
            logger.warning("failed to query the HTTPS proxy: error=%s", error)
            return frozenset()

    async def _register_again(self) -> None:
        """Reconnect when the description changes; it is sent only at the start of a session."""
        while True:
            await self._needs_registration.wait()
            self._needs_registration.clear()
            await self._describer.list_ports()  # for a session that is just being opened
            await self.client.disconnect()
            await asyncio.sleep(REGISTER_AGAIN_S)

    async def _apply_names(self, plan: NodePlan, *, is_early: bool) -> None:
        await self._data_plane.dns.apply(plan, is_early=is_early)
        if not is_early:
            await self._data_plane.guest_tunnels.apply(plan)

    def _tunnels_by_name(self) -> dict[str, GuestTunnel]:
        tunnels = self._data_plane.guest_tunnels.tunnels
        tasks = self.tasks.assignment().tasks if tunnels else {}
        return {task.service_name: tunnels[key] for key, task in tasks.items() if key in tunnels}

    def _apply_cluster_info(self, info: ClusterInfo) -> None:
        """Pass the cluster information to gossip and the task manager."""
        saved = self.tasks.saver.saved.gossip_view.live
        self.peer.set_members(
            member_entries(info, self._record.node, self.managers.join_hosts, saved)
        )
        self.info = info
        self.tasks.set_cluster_info(info)
        self.floating.update(info)


def _network_names(assignment: Assignment) -> dict[str, str]:
    return {network.id: network.spec.name for network in assignment.networks.values()}


async def _wait_until_published(tasks: TaskManager) -> None:
    """Wait, with a timeout, until the task manager has published the records of its adopted tasks.

    A new gossip incarnation hides the previous one's records, so it must start with those of the
    running tasks.
    """
    await poll_until(lambda: tasks.network.has_published, FIRST_RECORDS_S, FIRST_RECORDS_POLL_S)
