"""A large simulated cluster in one process: a real leader and sessions, with fake agents.

The agents use the session protocol over in-memory queues. They run nothing, and report each
assigned task as preparing and then as running.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random

from cluster.control.incremental import IncrementalBatch
from cluster.control.liveness import LivenessInputs
from cluster.dispatch.channel import ChannelClosedError, CloseCode
from cluster.dispatch.messages import (
    MANAGER_MESSAGES,
    AssignmentDiff,
    FullAssignment,
    Hello,
    NodeMessage,
    Registration,
    StatusAck,
    StatusBatch,
    StatusReport,
    decode_from_manager_untrusted,
    encode,
)
from cluster.dispatch.requests import LivenessReport
from cluster.dispatch.sessions.server import SessionServer
from cluster.formats.pki.certificates import PeerIdentity
from cluster.model.cluster import Cluster, ClusterSpec, JoinTokens
from cluster.model.ids import ClusterId, NetworkId, NodeId, ServiceId, new_id
from cluster.model.network import Network, NetworkSpec
from cluster.model.node import Node, NodeDescription, NodeSpec, NodeState, Role
from cluster.model.service import (
    NetworkAttachmentSpec,
    PortSpec,
    Service,
    ServiceSpec,
    TaskSpec,
)
from cluster.model.task import Task, TaskState, TaskStatus, is_ended
from cluster.node.manager.leader import Leader
from cluster.state.apply import apply
from cluster.state.changes import (
    AssignTask,
    Change,
    PutCluster,
    PutNetwork,
    PutNode,
    PutService,
    ReportStatus,
    SetNodeState,
)
from cluster.state.codec import encode_snapshot
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica
from tests.fakes.consensus import LocalConsensus

TASKS_PER_NODE = 30
REPLICAS = 10
SERVICES_PER_NETWORK = 30
SERVICES_PER_PORT = 10
"""One service in this many publishes a port."""
HEARTBEAT_PERIOD_S = 3600.0
"""Long enough to exclude heartbeats, whose cost does not depend on the measured changes."""


def converged_snapshot(nodes: int, rng: Random, tasks_per_node: int = TASKS_PER_NODE) -> Snapshot:
    """Return the state of a cluster in which all tasks are running.

    Args:
        nodes: Number of worker nodes.
        rng: Source of object IDs.
        tasks_per_node: Average number of tasks on each node.
    """
    cluster = Cluster(
        ClusterId(new_id(rng)),
        ClusterSpec(heartbeat_period_s=HEARTBEAT_PERIOD_S, replacement_delay_s=0.0),
        b"",
        b"",
        JoinTokens("", ""),
        subnet_size=22,
    )
    changes: list[Change] = [PutCluster(cluster)]
    changes += [PutNode(_node(index, rng)) for index in range(1, nodes + 1)]
    networks: list[NetworkId] = []
    for number in range(nodes * tasks_per_node // REPLICAS):
        if number % SERVICES_PER_NETWORK == 0:
            networks.append(NetworkId(new_id(rng)))
            changes.append(PutNetwork(Network(networks[-1], NetworkSpec(f"net{number}"))))
        changes.append(PutService(_service(number, networks[-1], rng)))
    snapshot, loops, now = apply(Snapshot(), changes, 1), IncrementalBatch(rng), time.monotonic()
    while changes or loops.next_wakeup(snapshot, now) is not None:
        changes = loops.decide(snapshot, now)
        snapshot = apply(snapshot, changes, snapshot.index + 1)
        running = TaskStatus(TaskState.RUNNING, now)
        reports = [
            ReportStatus(c.id, c.node, running) for c in changes if isinstance(c, AssignTask)
        ]
        snapshot = apply(snapshot, reports, snapshot.index + 1)
    return snapshot


def _node(index: int, rng: Random) -> Node:
    address = f"10.{200 + index // 250}.0.{index % 250 + 1}"
    return Node(
        NodeId(new_id(rng)),
        NodeSpec(Role.WORKER),
        NodeDescription(f"host{index}", nano_cpus=8 * 10**9, memory_bytes=2**35),
        index,
        address=address,
        data_address=address,
        state=NodeState.READY,
    )


def _service(number: int, network: NetworkId, rng: Random) -> Service:
    spec = TaskSpec("host", ("sleep", "inf"), networks=(NetworkAttachmentSpec(network),))
    ports = () if number % SERVICES_PER_PORT else (PortSpec("tcp", 80, 10_000 + number),)
    service_spec = ServiceSpec(f"service{number}", spec, replicas=REPLICAS, ports=ports)
    return Service(ServiceId(new_id(rng)), service_spec)


class SimulatedCluster:
    """A single manager, which is the leader, and a fake agent for each node."""

    def __init__(self, snapshot: Snapshot, rng: Random) -> None:
        self.replica = Replica()
        self.replica.restore(encode_snapshot(snapshot))
        self.proposer = Proposer(LocalConsensus(self.replica), self.replica)
        self._rng = rng
        self._dead: set[NodeId] = set()
        self._agents: dict[NodeId, _Agent] = {}

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Run the leader's control loops and all agent sessions for the duration of the block."""
        sessions = SessionServer(
            replica=self.replica,
            propose=self.proposer.propose,
            forward=_forward,
            clock=time.monotonic,
            rng=self._rng,
        )

        def liveness_inputs(since: float) -> LivenessInputs:
            live = {n: it for n, it in sessions.liveness().items() if n not in self._dead}
            return LivenessInputs(since, live, self._dead)

        leader = Leader(
            replica=self.replica,
            proposer=self.proposer,
            liveness_inputs=liveness_inputs,
            clock=time.monotonic,
            rng=self._rng,
        )
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(sessions.run())]
            for node in self.replica.snapshot().nodes.values():
                agent = self._agents[node.id] = _Agent(node)
                identity = PeerIdentity(node.id, Role.WORKER, ClusterId(""), 0.0, float("inf"))
                tasks.append(group.create_task(sessions.serve(agent, identity, node.address)))
            tasks.append(group.create_task(leader.run()))
            yield
            for task in tasks:
                task.cancel()

    async def fail_nodes(self, nodes: Sequence[NodeId]) -> None:
        """Disconnect the nodes and mark them as down immediately, skipping failure detection."""
        for node in nodes:
            self._agents[node].disconnect()
        self._dead.update(nodes)
        await self.proposer.propose([SetNodeState(node, NodeState.DOWN, "") for node in nodes])

    async def wait_until_all_run(self) -> None:
        """Wait until all replicas of every service are running on nodes that have not failed."""
        with self.replica.watch() as changed:
            while not all(map(self._runs, self.replica.snapshot().services.values())):
                changed.clear()
                await changed.wait()

    def _runs(self, service: Service) -> bool:
        tasks = self.replica.snapshot().tasks.by_service.get(service.id, NO_TASKS).values()
        running = sum(
            task.status.state is TaskState.RUNNING
            and task.desired_state is TaskState.RUNNING
            and task.node not in self._dead
            for task in tasks
        )
        return running == service.spec.replicas


async def _forward(_: LivenessReport) -> None:
    return None


class _Agent:
    """A fake agent, implemented as the manager's end of a session `Channel`."""

    def __init__(self, node: Node) -> None:
        registration = Registration(node.description, node.address, data_address=node.data_address)
        self._outgoing: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._reports: deque[tuple[StatusReport, ...]] = deque()
        self._batch = 0
        self._enqueue(Hello(registration))

    def disconnect(self) -> None:
        """Make `receive` fail as if the connection had been lost."""
        self._outgoing.put_nowait(None)

    async def send(self, *messages: bytes) -> None:
        """Handle messages from the manager."""
        for message in messages:
            self._handle(message)

    def _handle(self, data: bytes) -> None:
        kind = MANAGER_MESSAGES[data[1]]
        if kind is StatusAck:
            self._reports.popleft()
            self._report()
        elif kind in (FullAssignment, AssignmentDiff):
            match decode_from_manager_untrusted(data):
                case FullAssignment(page=page) | AssignmentDiff(changed=page):
                    self._run_tasks([*page.tasks.values()])
                case _:
                    pass

    async def receive(self) -> bytes:
        """Return the agent's next message to the manager."""
        data = await self._outgoing.get()
        if data is None:
            raise ChannelClosedError(None, "the node disconnected")
        return data

    def read_ahead(self, size_bytes: int) -> None:
        """Do nothing, because there is no network."""

    async def close(self, code: CloseCode, reason: str) -> None:
        """Do nothing, because the fake channel holds no resources."""

    def _run_tasks(self, tasks: Sequence[Task]) -> None:
        is_idle = not self._reports
        left = [task for task in tasks if not is_ended(task.status.state)]
        starting = [
            task.id
            for task in left
            if task.desired_state is TaskState.RUNNING and task.status.state < TaskState.RUNNING
        ]
        stopping = [task.id for task in left if task.desired_state > TaskState.RUNNING]
        for ids, state in (
            (stopping, TaskState.SHUTDOWN),
            (starting, TaskState.PREPARING),
            (starting, TaskState.RUNNING),
        ):
            if ids:
                status = TaskStatus(state, time.monotonic())
                self._reports.append(tuple(StatusReport(task, status) for task in ids))
        if is_idle:
            self._report()

    def _report(self) -> None:
        if self._reports:
            self._batch += 1
            self._enqueue(StatusBatch(self._batch, self._reports[0]))

    def _enqueue(self, message: NodeMessage) -> None:
        self._outgoing.put_nowait(encode(message))


def relabel(service: Service, label: str) -> PutService:
    """Return a change that sets a service label, which replaces no tasks."""
    return PutService(replace(service, spec=replace(service.spec, labels={"is": label})))


def scale_up(service: Service) -> PutService:
    """Return a change that adds one replica to the service."""
    spec = replace(service.spec, replicas=service.spec.replicas + 1)
    return PutService(replace(service, spec=spec))
