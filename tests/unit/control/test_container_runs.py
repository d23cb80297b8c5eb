"""Tests of the addresses and ports that a standalone container gets each time it starts."""

from dataclasses import replace
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from cluster.api.admission.port_checks import port_warnings
from cluster.api.docker_json.run.spec import validate_container
from cluster.control import batch, reaper
from cluster.control.ipam import allocator
from cluster.control.standalone.containers import (
    NODE_PORTS_MAX,
    ContainerRequest,
    CreateContainer,
    RunContainer,
    UpdateContainer,
    decide,
)
from cluster.model.errors import ClusterError, ConflictError, NotFoundError, UnavailableError
from cluster.model.https.settings import Https
from cluster.model.ids import NetworkId, NodeId, ServiceId, TaskId
from cluster.model.network import Network, NetworkSpec, SubnetSpec
from cluster.model.node import Availability, NodeState
from cluster.model.service import (
    NetworkAttachmentSpec,
    PortSpec,
    PublishMode,
    Service,
    ServiceSpec,
    TaskSpec,
)
from cluster.model.standalone import ContainerRestart, ContainerSettings, PortRequest, RestartMode
from cluster.model.task import TaskState, TaskStatus, is_ended
from cluster.state.apply import apply
from cluster.state.changes import PutNetwork, PutNode, PutService, ReportStatus, SetNodeState
from cluster.state.snapshot import Snapshot
from tests.unit.control.container_requests import ME, OTHER, after
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("worker-containers")
SHOP = NetworkId("shop")
A, B, C = (TaskId(digit * 25) for digit in "123")
ALWAYS = ContainerRestart(RestartMode.ALWAYS)
WEB = (PortRequest("tcp", 80, 8080, 8080),)


@pytest.fixture
def snapshot() -> Snapshot:
    world = World()
    world.handle("cluster\nnode n1\nnode n2\nnetwork ingress ingress=yes\ndecide")
    subnet = SubnetSpec("10.60.0.0/24", aux_addresses={"router": "10.60.0.9"})
    spec = NetworkSpec(
        "shop", attachable=True, subnets=(subnet,), is_dual_stack=True,
        subnet6=SubnetSpec("fd00:60::/64"),
    )  # fmt: skip
    return after(world.snapshot, PutNetwork(Network(SHOP, spec)))


def create(
    task: TaskId, address: str = "", address6: str = "", ports: tuple[PortRequest, ...] = ()
) -> CreateContainer:
    spec = TaskSpec("alpine", networks=(NetworkAttachmentSpec(SHOP, (), address, address6),))
    return CreateContainer(task, f"box{task[0]}", spec, settings=ContainerSettings(ports=ports))


def ask(snapshot: Snapshot, *requests: ContainerRequest, node: NodeId = ME) -> Snapshot:
    for request in requests:
        snapshot = after(snapshot, *decide(snapshot, node, request, 9.0))
    return snapshot


def exited(snapshot: Snapshot, task: TaskId) -> Snapshot:
    found = snapshot.tasks[task]
    status = TaskStatus(TaskState.COMPLETE, run=found.status.run)
    return after(snapshot, ReportStatus(task, found.node, status))


def test_port_and_address_are_held_only_while_running(snapshot: Snapshot) -> None:
    both = (create(it, "10.60.0.50", ports=WEB) for it in (A, B))
    state = ask(snapshot, *both, RunContainer(A, 0))
    assert state.tasks[A].attachments[0].address == "10.60.0.50"
    assert (state.tasks[B].attachments, state.tasks[B].host_ports) == ((), ())
    with pytest.raises(ConflictError, match="already allocated by box1"):
        ask(state, RunContainer(B, 0))
    state = ask(exited(state, A), RunContainer(B, 0))
    assert [it.published_port for it in state.tasks[B].host_ports or ()] == [8080]


@pytest.mark.parametrize("options", [{"ports": WEB}, {"address": "10.60.0.50"}])
def test_only_one_of_two_concurrent_starts_wins(
    snapshot: Snapshot, options: dict[str, object]
) -> None:
    state = ask(snapshot, *(create(it, **options) for it in (A, B)))
    state = after(state, *(c for it in (A, B) for c in decide(state, ME, RunContainer(it, 0), 9.0)))
    assert {it.status.state for it in state.tasks.values()} == {TaskState.READY, TaskState.FAILED}
    assert state.tasks.by_node[ME].keys() == {A, B}


def publishing(number: int) -> PutService:
    spec = ServiceSpec("web", TaskSpec("nginx"), ports=(PortSpec("tcp", 80, number),))
    return PutService(Service(ServiceId("web"), spec))


def test_delayed_run_does_not_take_the_port_of_a_service(snapshot: Snapshot) -> None:
    state = ask(snapshot, create(A, ports=WEB))
    state = apply(state, decide(state, ME, RunContainer(A, 0), 9.0), state.index + 1)
    changes = publishing(8080), *allocator.decide(state, 9.0)
    assert "already allocated by service web" in after(state, *changes).tasks[A].status.error
    assert after(replace(state, level=1), *changes).tasks[A].host_ports  # as in 0.4.0


def test_replica_and_service_never_get_the_same_port_in_either_order(snapshot: Snapshot) -> None:
    spec = ServiceSpec("game", TaskSpec("game"), ports=(PortSpec("tcp", 80, 0, PublishMode.HOST),))
    state = apply(snapshot, [PutService(Service(ServiceId("game"), spec))], snapshot.index + 1)
    late = batch.decide_all(state, 9.0, Random(2))
    (task,) = after(state, *late).tasks.values()
    (chosen,) = list(task.host_ports or ())
    rival = publishing(chosen.published_port)
    with pytest.raises(ClusterError, match="in use by task"):
        after(state, *late, rival)
    (other,) = list(after(state, rival, *late).tasks[task.id].host_ports or ())
    assert other.published_port not in (0, chosen.published_port)


def test_repeated_request_and_stale_report_are_ignored(snapshot: Snapshot) -> None:
    state = ask(snapshot, create(A), RunContainer(A, 0))
    with pytest.raises(UnavailableError, match="not yet recorded"):
        ask(state, RunContainer(A, 1))
    for run in (0, 2):
        report = ReportStatus(A, ME, TaskStatus(TaskState.COMPLETE, run=run))
        assert after(state, report).tasks[A] == state.tasks[A]
    stopped = exited(state, A)
    assert decide(stopped, ME, RunContainer(A, 0), 9.0) == []
    assert ask(stopped, RunContainer(A, 1)).tasks[A].attachments == state.tasks[A].attachments


@pytest.mark.parametrize(
    ("address", "address6", "error"),
    [
        ("10.60.0.1", "", "reserved"), ("10.60.0.9", "", "reserved"),
        ("10.60.0.255", "", "reserved"), ("10.61.0.5", "", "does not belong"),
        ("10.60.0.5", "fd00:60::6", "same offset"), ("", "fd00:60::1:0", "expected an address in"),
        ("10.60.0.5/24", "", "invalid IPv4Address"), ("", "fd00:60::5%a", "invalid IPv6Address"),
    ],
)  # fmt: skip
def test_invalid_static_address_is_rejected(
    snapshot: Snapshot, address: str, address6: str, error: str
) -> None:
    def handle(request: CreateContainer) -> None:
        validate_container(request)
        ask(snapshot, request)

    with pytest.raises(ClusterError, match=error):
        handle(create(A, address, address6))


def test_static_address_is_kept_from_other_nodes_and_dynamic_use(snapshot: Snapshot) -> None:
    state = ask(snapshot, create(A, address6="fd00:60::2"), create(B))
    assert state.tasks[A].spec.networks[0].address == "10.60.0.2"
    assert state.tasks[B].attachments[0].address == "10.60.0.3"
    with pytest.raises(ConflictError, match="on another node"):
        ask(state, create(C, "10.60.0.2"), node=OTHER)
    with pytest.raises(ConflictError, match="belongs to box2"):
        ask(state, create(C, "10.60.0.3"), RunContainer(C, 0), node=OTHER)
    for request in (RunContainer(A, 0), UpdateContainer(A, "mine")):
        with pytest.raises(NotFoundError):
            ask(state, request, node=OTHER)


@pytest.mark.parametrize(
    "port",
    [
        PortRequest("icmp", 80), PortRequest("tcp", 0), PortRequest("tcp", 80, 9, 70000),
        PortRequest("tcp", 80, addresses=("x",)), PortRequest("", 80),
    ],
)  # fmt: skip
def test_invalid_port_from_worker_is_rejected(port: PortRequest) -> None:
    with pytest.raises(ClusterError):
        validate_container(create(A, ports=(port,)))


def test_port_of_the_cluster_is_rejected(snapshot: Snapshot) -> None:
    with pytest.raises(ConflictError, match="internal traffic"):
        ask(snapshot, create(A, ports=(PortRequest("udp", 1, 4789, 4789),)), RunContainer(A, 0))


@pytest.mark.promise("daemon-shares")
def test_ports_of_a_node_are_limited(snapshot: Snapshot) -> None:
    many = (PortRequest("tcp", 80, 1, 65535),) * (NODE_PORTS_MAX // 2)
    state = ask(snapshot, create(A, ports=many), create(B, ports=many))
    with pytest.raises(ClusterError, match="at most 2000 ports"):
        ask(state, create(C, ports=WEB))
    ask(state, create(C, ports=WEB), node=OTHER)


def test_drained_node_starts_its_containers_but_creates_none(snapshot: Snapshot) -> None:
    state = ask(snapshot, create(A))
    node = state.nodes[ME]
    drained = replace(node, spec=replace(node.spec, availability=Availability.DRAIN))
    state = ask(after(state, PutNode(drained)), RunContainer(A, 0))
    assert state.tasks[A].desired_state is TaskState.RUNNING
    with pytest.raises(ClusterError, match="paused or drained"):
        ask(state, create(B))


@pytest.mark.parametrize("port", [80, 443])
def test_https_service_is_warned_about_a_container_on_its_port(
    snapshot: Snapshot, port: int
) -> None:
    state = ask(
        snapshot, create(A, ports=(PortRequest("tcp", 80, port, port),)), RunContainer(A, 0)
    )
    spec = ServiceSpec("web", TaskSpec("nginx"), https=Https(("app.example.com",), 80))
    (warning,) = port_warnings(spec, None, state)
    assert f"port '{port}' is already in use by container 'box1'" in warning


def test_rename_rejects_a_name_in_use(snapshot: Snapshot) -> None:
    state = ask(snapshot, create(A), create(B), UpdateContainer(A, "new"))
    assert state.tasks[A].service_name == "new"
    with pytest.raises(ConflictError, match="already in use"):
        ask(state, UpdateContainer(B, "NEW"))


def test_containers_outlast_a_long_outage_of_their_node(snapshot: Snapshot) -> None:
    state = ask(snapshot, create(A), create(B), RunContainer(A, 0), RunContainer(B, 0))
    state = ask(state, UpdateContainer(A, restart=ALWAYS))
    state = after(state, SetNodeState(ME, NodeState.DOWN, "", 1.0))
    state = after(state, *reaper.decide(state, 2 * reaper.ORPHANED_AFTER_S))
    states = [state.tasks[it].status.state for it in (A, B)]
    assert states == [TaskState.READY, TaskState.ORPHANED]
    assert ask(state, RunContainer(B, 1)).tasks[B].status.state is TaskState.READY


@settings(
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
    max_examples=25,
)
@given(st.lists(st.tuples(st.sampled_from([A, B, C]), st.booleans()), max_size=12))
def test_running_containers_never_share_a_port_or_address(
    snapshot: Snapshot, steps: list[tuple[TaskId, bool]]
) -> None:
    ports = (PortRequest("tcp", 80, 8080, 8081),)
    state = ask(snapshot, create(A, ports=ports), create(C, ports=ports))
    state = ask(state, create(B, state.tasks[A].attachments[0].address, ports=ports))
    for task, starts in steps:
        try:
            run = RunContainer(task, state.tasks[task].status.run)
            state = ask(state, run) if starts else exited(state, task)
        except ConflictError, UnavailableError:
            continue
        live = [it for it in state.tasks.values() if not is_ended(it.status.state)]
        held: list[object] = [it.gateway_host for it in live]
        held += [port.published_port for it in live for port in it.host_ports or ()]
        held += [attachment.address for it in live for attachment in it.attachments]
        assert len(held) == len(set(held))
