"""A fake node for API tests, with a real in-memory store and instant reconciliation.

The fake replaces the control loops and the agents. After each proposal, every service has an
endpoint and every desired task is running on one of the nodes.
"""

import asyncio
import atexit
import shutil
import socket
import tempfile
import uuid
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, aclosing, asynccontextmanager, nullcontext
from dataclasses import replace
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

from aiohttp.test_utils import TestClient
from yarl import URL

from cluster.agent.tasks.run_spec import NodeFacts, build_run_spec
from cluster.aio.local_events import LocalEvents
from cluster.api.backend.cluster_store import RaftView, Reachability
from cluster.api.backend.exposition import Metric, MetricFamily, MetricKind, collect
from cluster.api.backend.local_node import (
    AgentView,
    LocalAgent,
    LocalGossip,
    LocalTasks,
    LocalTunnels,
)
from cluster.api.backend.membership import InitRequest, JoinRequest, RestoreRequest
from cluster.api.backend.node_context import EngineInfo, LocalState, ManagerPeer, Membership
from cluster.control.ipam.allocator import DYNAMIC_PORTS
from cluster.control.ipam.ipv6 import allocate_subnet6
from cluster.control.standalone.guests import StandaloneRequest, decide
from cluster.control.volumes.removal import RemovalPermit, VolumeRemoval, decide_removal
from cluster.dispatch.http_client import StreamedResponse
from cluster.images.store import ImageStore
from cluster.model.assignment import Assignment, ClusterInfo, ServiceInfo
from cluster.model.cluster import Cluster, FloatingAddress, JoinTokens
from cluster.model.errors import (
    ConflictError,
    ForbiddenError,
    InvalidArgumentError,
    UnavailableError,
)
from cluster.model.faults import FaultBoard
from cluster.model.ids import ClusterId, Meta, NetworkId, NodeId, TaskId, new_id
from cluster.model.network import Network, NetworkSpec, SubnetSpec
from cluster.model.node import Feature, Node, NodeDescription, NodeSpec, NodeState, Role
from cluster.model.problems import Problem
from cluster.model.protocol_level import LEVEL
from cluster.model.service import (
    Endpoint,
    EndpointMode,
    Service,
    ServiceMode,
    VirtualAddress,
)
from cluster.model.standalone import ProcessHistory
from cluster.model.task import (
    Attachment,
    HealthReport,
    LogStream,
    Task,
    TaskState,
    TaskStatus,
    is_standalone,
)
from cluster.runtime.base import LogLine
from cluster.state.changes import (
    AllocateNetwork,
    AllocateService,
    AllocateTask,
    AssignTask,
    Change,
    DeleteTask,
    PutCluster,
    PutNetwork,
    PutNode,
    PutTask,
    ReportStatus,
)
from cluster.state.ports import free_ports
from cluster.state.snapshot import Snapshot
from cluster.store.committer import Decision
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica
from cluster.volumes.store import VolumeStore
from dataplane.driver import Counters, FilteredPackets
from dataplane.floating.driver import AddressStatus
from dataplane.flows import NodeFlows
from dataplane.http_traffic import AccessPage
from tests.fakes.committer import transact_alone
from tests.fakes.consensus import LocalConsensus
from tests.fakes.gossip import NoGossip
from tests.fakes.runtime import MemoryRuntime

START = 1_700_000_000.0


@cache
def _temporary_root() -> Path:
    root = tempfile.mkdtemp(prefix="hivewire-fake-")
    atexit.register(shutil.rmtree, root, ignore_errors=True)
    return Path(root)


def _unused_directory() -> Path:
    """Return a path that does not exist yet, and that is deleted when the process exits."""
    return _temporary_root() / uuid.uuid4().hex


class _RuntimeWithSampleLogs(MemoryRuntime):
    """Provides two log lines for each task that runs only in the cluster state."""

    async def logs(
        self,
        task_id: str,
        *,
        follow: bool,
        tail: int | None,
        since_ns: int,
        is_strict: bool = False,  # noqa: ARG002
    ) -> AsyncGenerator[list[LogLine]]:
        if task_id in self._tasks:
            log = super().logs(task_id, follow=follow, tail=tail, since_ns=since_ns)
            async with aclosing(log):
                async for batch in log:
                    yield batch
            return
        lines = [
            LogLine(LogStream.STDOUT, int(START * 1e9), b"hello\n"),
            LogLine(LogStream.STDERR, int(START * 1e9) + 1, b"oh\n"),
        ]
        for line in deque((it for it in lines if it.written_at_ns >= since_ns), maxlen=tail):
            yield [line]


class _Containers:
    """A `ContainerControl` without an agent: it only stops processes."""

    def __init__(self, runtime: MemoryRuntime) -> None:
        self._runtime = runtime

    def history(self, task: TaskId) -> ProcessHistory:  # noqa: ARG002
        return ProcessHistory()

    async def stop(self, task: TaskId, signal: str, grace_s: float) -> None:
        await self._runtime.stop(task, signal=signal, grace_s=grace_s)

    async def restart(self, task: TaskId, signal: str, grace_s: float) -> None:
        await self.stop(task, signal, grace_s)

    async def cancel_restarts(self, task: TaskId) -> None:
        await self._runtime.retire(task)

    async def wait_for_managers(self) -> None:
        return


class _IdleDataPlane:
    """A `Meter` and a `LocalFloating` of a node without traffic and without floating addresses."""

    async def counters(self) -> Counters:
        return Counters()

    async def filtered(self) -> FilteredPackets:
        return FilteredPackets()

    async def backends(
        self, targets: Collection[str], sandbox_id: str | None = None
    ) -> dict[str, set[frozenset[str]]]:
        del targets, sandbox_id
        return {}

    def statuses(self) -> dict[str, AddressStatus]:
        return {}

    async def check(self, spec: FloatingAddress) -> AddressStatus:
        raise UnavailableError(f"this node cannot probe for {spec.address}")


async def _no_counters() -> tuple[()]:
    return ()


async def _no_access_log(_service: str, after: int) -> AccessPage:
    return AccessPage((), after)


async def _no_flows(_with_open: object) -> NodeFlows:
    return NodeFlows(0, {})


IDLE_VIEW = AgentView(
    info=ClusterInfo(ClusterId("")),
    disconnected_at=None,
    endpoints=tuple,
    meter=_IdleDataPlane(),
    routes=_no_counters,
    expiries={},
    floating=_IdleDataPlane(),
    readiness_problem=lambda _service, _is_local: "",
    http_traffic=_no_counters,
    access_log=_no_access_log,
    flows=_no_flows,
)


class MemoryBackend:
    """An in-memory `Backend` that is also its own agent. It is inactive until `swarm_init`."""

    def __init__(self, hostname: str = "n1") -> None:
        self.replica = Replica()
        self.local_events = LocalEvents()
        self.board = FaultBoard()
        self.images = ImageStore(_unused_directory())
        self.has_leader = True
        self.concurrent_changes: Sequence[Change] = ()
        """Changes committed once, just before the next proposal, to simulate another client."""
        self.joined: list[JoinRequest] = []
        self.local_gossip = LocalGossip(NoGossip(), {})
        self.local_tunnels: LocalTunnels | None = None
        self.allows_ui_actions = False
        self.is_in_local_cluster = False
        self.encrypts_new_cluster = False
        self.features = frozenset(Feature)
        self.published_port_min = 1
        self.managers: TestClient[Any, Any] | None = None
        """A client for the managers' API, or None if they reject this worker's requests."""
        self.warning_messages: Sequence[str] = ()
        self.other_managers: dict[NodeId, Reachability] = {}
        self.move_timeout_s: float | None = None
        self.findings: list[Problem] = []
        self.rejection = ""
        """If set, every new service task is rejected with this error."""
        self.start_failure = ""
        """If set, every standalone container fails to start with this error."""
        self.volumes = VolumeStore(Path("/dev/null"), self.now)
        self.runtime = _RuntimeWithSampleLogs(clock_ns=lambda: int(self.now() * 1e9))
        self.health: dict[TaskId, HealthReport] = {}
        """The health reports of the tasks that have a health check."""
        self._proposer = Proposer(LocalConsensus(self.replica), self.replica)
        self._membership = Membership()
        self._hostname = hostname
        self._rng = Random(1)
        self._now = START

    def set_membership(self, membership: Membership) -> None:
        """Override the node's membership state."""
        self._membership = membership

    def membership(self) -> Membership:
        return self._membership

    async def warnings(self) -> Sequence[str]:
        return self.warning_messages

    async def wait_until_ready(self) -> None:
        return

    def engine_info(self) -> EngineInfo:
        return EngineInfo(
            engine_id="engine-1",
            hostname=self._hostname,
            version="1.0.0",
            operating_system="Test OS",
            kernel_version="6.1.0",
            cpus=2,
            memory_bytes=2**32,
            data_root="/var/lib/hivewire",
            features=self.features,
            published_port_min=self.published_port_min,
            allows_ui_actions=self.allows_ui_actions,
            is_in_local_cluster=self.is_in_local_cluster,
            encrypts_new_cluster=self.encrypts_new_cluster,
        )

    def snapshot(self) -> Snapshot:
        return self.replica.snapshot()

    async def fresh_snapshot(self) -> Snapshot:
        if not self.has_leader:
            raise UnavailableError("Raft request timed out after 5 s: no leader; nothing was read")
        return self.snapshot()

    def watch(self) -> AbstractContextManager[asyncio.Event]:
        return self.replica.watch()

    async def transact[T](self, decide: Callable[[Snapshot], Decision[T]]) -> T:
        return await transact_alone(self.replica, self.propose, decide)

    async def propose(self, changes: Sequence[Change]) -> int:
        """Commit changes, and run the simulated control loops."""
        if self.concurrent_changes:
            others, self.concurrent_changes = self.concurrent_changes, ()
            await self._proposer.propose(others)
        index = await self._proposer.propose(changes)
        while reaction := list(self._reconcile()):
            await self._proposer.propose(reaction)
        return index

    async def commit(self, changes: Sequence[Change]) -> None:
        """Commit changes without running the simulated control loops."""
        await self._proposer.propose(changes)

    @asynccontextmanager
    async def ask_managers(self, path: str) -> AsyncGenerator[StreamedResponse]:
        if self.managers is None:
            raise ForbiddenError("no task of this node mounts the engine's socket")
        async with self.managers.get(URL(path, encoded=True)) as response:
            yield StreamedResponse(
                response.status, response.content_type, response.content.iter_any()
            )

    async def connect_node(self, node: NodeId) -> socket.socket:
        raise UnavailableError(f"no manager reaches node {node}")

    async def connect_own_api(self) -> socket.socket:
        assert self._membership.node
        return await self.connect_node(self._membership.node)

    def open_transfer(self) -> AbstractContextManager[None]:
        return nullcontext()

    def agent(self) -> LocalAgent | None:
        return None if self._membership.node is None else self

    def absent_since(self, members: object, nodes: Iterable[str]) -> dict[str, float]:  # noqa: ARG002
        return {}

    def local_tasks(self) -> LocalTasks:
        state = self.snapshot()
        tasks = {t.id: t for t in state.tasks.values() if t.node == self._membership.node}
        services = {
            s.id: ServiceInfo(s.id, s.spec.name, s.spec.endpoint_mode, s.endpoint)
            for s in state.services.values()
            if s.endpoint
        }
        assignment = Assignment(dict(state.networks), services, tasks)
        return LocalTasks(
            assignment,
            self.runtime,
            lambda task: self.health.get(task, HealthReport()),
            lambda task, spec: self.runtime.execute(build_run_spec(tasks[task], NodeFacts()), spec),
            _Containers(self.runtime),
            volumes=self.volumes.used_by,
        )

    async def start(self, task: Task) -> None:
        """Prepare and start a task in the fake runtime."""
        await self.runtime.prepare(build_run_spec(task, NodeFacts()))
        await self.runtime.start(build_run_spec(task, NodeFacts()), None)

    async def change_container(self, request: StandaloneRequest) -> None:
        node = self._membership.node
        if node is None:
            raise UnavailableError("this node is in no cluster")
        await self.transact(lambda it: (decide(it, node, request, self.now()), None))

    async def request_removal(self, removal: VolumeRemoval) -> RemovalPermit:
        assert self._membership.node is not None
        permit, changes = decide_removal(
            await self.fresh_snapshot(), self._membership.node, removal
        )
        if changes:
            await self.commit(changes)
        return permit

    def raft_view(self) -> RaftView:
        if self._membership.node is None or not self.has_leader:
            return RaftView()
        own = {self._membership.node: Reachability.REACHABLE}
        return RaftView(self._membership.node, own | self.other_managers)

    def gossip(self) -> LocalGossip:
        return self.local_gossip

    def view(self) -> AgentView:
        return IDLE_VIEW

    async def tunnels(self) -> LocalTunnels | None:
        return self.local_tunnels

    async def run_diagnostics(self) -> list[Problem]:
        return self.findings

    async def prepare_shutdown(self, move_timeout_s: float) -> None:
        self.move_timeout_s = move_timeout_s

    async def accept_host(self) -> None:
        raise ConflictError("this host is not waiting to be accepted")

    async def cancel_shutdown(self) -> None:
        self.move_timeout_s = None

    async def metrics(self) -> list[MetricFamily]:
        return collect(
            [Metric(MetricKind.GAUGE, "memory_hostname_length", "Of it.", len)], self._hostname
        )

    async def swarm_init(self, request: InitRequest) -> NodeId:
        node_id = NodeId(new_id(self._rng))
        meta = Meta(created_at=self.now(), updated_at=self.now())
        cluster = Cluster(
            id=ClusterId(new_id(self._rng)),
            spec=request.spec,
            ca_certificate=b"no certificate",
            ca_key=b"",
            join_tokens=JoinTokens("SWMTKN-1-w", "SWMTKN-1-m"),
            address_pool=request.address_pool,
            subnet_size=request.subnet_size,
            data_path_port=request.data_path_port,
            encrypted_path_port=request.encrypted_path_port,
            encrypts_networks=request.encrypts_networks,
            meta=meta,
        )
        cluster = replace(cluster, gateway_pool=request.gateway_pool or cluster.gateway_pool)
        node = make_node(node_id, self._hostname, Role.MANAGER)
        options = {"encrypted": "true"} if request.encrypts_networks else {}
        spec = NetworkSpec("ingress", options=options, ingress=True)
        ingress = Network(NetworkId(new_id(self._rng)), spec, meta=meta)
        await self.propose([PutCluster(cluster), PutNode(node), PutNetwork(ingress)])
        self._membership = Membership(
            LocalState.ACTIVE, node_id, True, "10.9.0.1", (ManagerPeer(node_id, "10.9.0.1:2377"),)
        )
        return node_id

    async def swarm_join(self, request: JoinRequest) -> None:
        self.joined.append(request)
        self._membership = Membership(LocalState.ACTIVE, NodeId("0" * 25), False, "10.9.0.2")

    def backup_key(self) -> str:
        return "HWKEY-1-a"

    async def backup(self) -> bytes:
        return b"sealed"

    async def restore(self, request: RestoreRequest) -> NodeId:
        if (request.data, request.key) != (b"sealed", self.backup_key()):
            raise InvalidArgumentError("this backup cannot be used")
        return await self.swarm_init(InitRequest(advertise_address=request.advertise_address))

    async def swarm_leave(self) -> None:
        self._membership = Membership()

    async def swarm_unlock(self, key: str) -> None:
        if key != "SWMKEY-1-right":
            raise InvalidArgumentError("swarm could not be unlocked: invalid key provided")
        self._membership = replace(self._membership, state=LocalState.ACTIVE)

    def apply_autolock(self) -> None:
        return

    def new_join_token(self, cluster: Cluster) -> str:
        assert cluster.ca_certificate
        return f"SWMTKN-1-{new_id(self._rng)}"

    def set_time(self, now: float) -> None:
        """Set the clock, in Unix seconds. Each call of `now` advances it by one second."""
        self._now = now

    def now(self) -> float:
        self._now += 1.0
        return self._now

    @property
    def rng(self) -> Random:
        return self._rng

    def _reconcile(self) -> Sequence[Change]:
        state = self.snapshot()
        changes: list[Change] = []
        for number, network in enumerate(state.networks.values()):
            if not network.vni:
                subnets = network.spec.subnets or (SubnetSpec(f"10.0.{number}.0/24"),)
                first = subnets[0].with_gateway()
                subnet6 = ""
                if network.spec.is_dual_stack and state.cluster is not None:
                    subnet6 = str(allocate_subnet6(network.spec, state.cluster, (), state))
                changes.append(
                    AllocateNetwork(network.id, 4096 + number, first.subnet, first.gateway, subnet6)
                )
        for service in state.services.values():
            changes += self._reconcile_service(service, state)
        changes += [
            DeleteTask(task.id)
            for task in state.tasks.values()
            if task.service not in state.services
            and (task.desired_state >= TaskState.REMOVE or not is_standalone(task))
        ]
        changes += [
            ReportStatus(task.id, task.node, self._status_for(task.desired_state))
            for task in state.tasks.values()
            if is_standalone(task) and task.status.state < task.desired_state <= TaskState.RUNNING
        ]
        return changes

    def _status_for(self, state: TaskState) -> TaskStatus:
        if state is TaskState.RUNNING and self.start_failure:
            return TaskStatus(TaskState.FAILED, self.now(), "starting", self.start_failure, 127)
        return TaskStatus(state, self.now())

    def _reconcile_service(self, service: Service, state: Snapshot) -> list[Change]:
        if service.endpoint is None:
            free = {
                protocol: free_ports(state, protocol, DYNAMIC_PORTS)
                for protocol in {it.protocol for it in service.spec.ports}
            }
            endpoint = Endpoint(
                tuple(
                    replace(port, published_port=port.published_port or next(free[port.protocol]))
                    for port in service.spec.ports
                ),
                tuple(
                    VirtualAddress(a.target, f"10.0.{number}.2")
                    for number, a in enumerate(service.spec.task.networks)
                    if service.spec.endpoint_mode is EndpointMode.VIP
                ),
            )
            return [AllocateService(service.id, endpoint, service.meta.version)]
        if service.spec.is_scheduled:
            return []  # a test runs the real control loops for these
        nodes = sorted(state.nodes)
        is_global = service.spec.mode is ServiceMode.GLOBAL
        desired = len(nodes) if is_global else service.spec.replicas
        tasks = [t for t in state.tasks.values() if t.service == service.id]
        current = [t for t in tasks if t.spec == service.spec.task]
        changes: list[Change] = [DeleteTask(t.id) for t in tasks if t not in current]
        changes += [DeleteTask(t.id) for t in current[desired:]]
        for number in range(len(current), desired):
            changes += self._run(
                service, 0 if is_global else number + 1, nodes[number % len(nodes)]
            )
        return changes

    def _run(self, service: Service, slot: int, node: NodeId) -> list[Change]:
        task_id, now = TaskId(new_id(self._rng)), self.now()
        task = Task(
            task_id,
            service.id,
            service.spec.name,
            service.spec.task,
            slot,
            spec_version=service.spec_version,
            service_labels=service.spec.labels,
            service_settings=service.spec.settings,
            meta=Meta(created_at=now, updated_at=now),
        )
        attachments = tuple(
            Attachment(a.target, f"10.0.1.{slot + 10}") for a in service.spec.task.networks
        )
        return [
            PutTask(task),
            AllocateTask(task_id, attachments, now),
            AssignTask(task_id, node, 2, now),
            ReportStatus(task_id, node, self._start_status(now)),
        ]

    def _start_status(self, now: float) -> TaskStatus:
        if self.rejection:
            return TaskStatus(TaskState.REJECTED, now, "preparing", self.rejection)
        return TaskStatus(TaskState.RUNNING, now, "started", pid=42)


def make_node(node_id: NodeId, hostname: str, role: Role, index: int = 1) -> Node:
    """Return a node in the READY state."""
    return Node(
        node_id,
        NodeSpec(role),
        NodeDescription(
            hostname,
            nano_cpus=2_000_000_000,
            engine_version="1.0.0",
            has_haproxy=True,
            has_acme_dns_hook=True,
            protocol_level=LEVEL,
        ),
        index=index,
        address=f"10.9.0.{index}",
        manager_address=f"10.9.0.{index}:2377" if role is Role.MANAGER else "",
        state=NodeState.READY,
        meta=Meta(created_at=START, updated_at=START),
    )
