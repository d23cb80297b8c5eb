"""Tests of nodes' requests for guests, which may come from a compromised worker."""

import contextlib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.admission.hostnames import check_hostnames
from cluster.api.docker_json.guest import read_guest
from cluster.control import reaper
from cluster.control.admission import check_ports
from cluster.control.ipam import allocator
from cluster.control.ipam.allocator import DYNAMIC_PORTS
from cluster.control.standalone.containers import (
    CONTAINERS_MAX,
    ConnectContainer,
    RemoveContainer,
    StartContainer,
)
from cluster.control.standalone.guests import AttachGuest, decide
from cluster.dispatch.snapshot_view import cluster_info
from cluster.model.errors import ClusterError, ForbiddenError
from cluster.model.https.settings import Https
from cluster.model.ids import NetworkId, NodeId, TaskId
from cluster.model.labels import PUBLISH_LABEL
from cluster.model.node import Availability, NodeState, Role
from cluster.model.service import NetworkAttachmentSpec, PortSpec, PublishMode
from cluster.model.standalone import GUEST_PORTS_MAX, GuestKind, GuestSpec
from cluster.model.task import Task, TaskState, TaskStatus
from cluster.state.apply import SnapshotDraft, apply
from cluster.state.changes import (
    DeleteNetwork,
    PutCluster,
    PutNetwork,
    PutNode,
    PutService,
    PutTask,
    ReportStatus,
    SetNodeState,
)
from cluster.state.guests import guest_ports, guests
from cluster.state.ports import TASK_PORTS, published_ports, used_ports
from cluster.state.snapshot import Snapshot
from tests.unit.control.container_requests import after, make
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("guests")

TRUSTED, WORKER = NodeId("n1"), NodeId("n2")
INGRESS = PortSpec("tcp", 80, 8080)
HOST_MODE = replace(INGRESS, mode=PublishMode.HOST)


@pytest.fixture
def snapshot() -> Snapshot:
    world = World()
    world.handle("cluster\nnode n1\nnode n2\nnetwork shop\nnetwork inner\nservice web\ndecide")
    state = world.snapshot
    shop, inner = (state.networks[NetworkId(name)] for name in ("shop", "inner"))
    trusted, worker = state.nodes[TRUSTED], state.nodes[WORKER]
    labels = {PUBLISH_LABEL: "true"}
    return after(
        state,
        PutNetwork(replace(shop, spec=replace(shop.spec, attachable=True))),
        PutNetwork(replace(inner, spec=replace(inner.spec, ingress=True))),
        PutNode(replace(trusted, spec=replace(trusted.spec, role=Role.WORKER, labels=labels))),
        PutNode(replace(worker, spec=replace(worker.spec, role=Role.WORKER))),
    )


def request(name: str = "db", *ports: PortSpec, number: int = 1) -> AttachGuest:
    guest = GuestSpec(GuestKind.NETNS, "/run/netns/db", f"identity{number}", "eth0", ports=ports)
    return AttachGuest(TaskId(str(number).rjust(25, "0")), name, "shop", guest)


def attached(snapshot: Snapshot, node: NodeId, wanted: AttachGuest) -> Snapshot:
    return after(snapshot, *decide(snapshot, node, wanted, 9.0))


def only(snapshot: Snapshot) -> Task:
    (task,) = guests(snapshot)
    return task


def test_repeated_request_keeps_id_address_and_dynamic_port(snapshot: Snapshot) -> None:
    first = attached(snapshot, TRUSTED, request("db", PortSpec("udp", 53)))
    again = replace(request("db", PortSpec("udp", 53), HOST_MODE, number=2), aliases=("sql",))
    old, new = only(first), only(attached(first, TRUSTED, again))
    assert new.id == old.id
    assert new.attachments == (replace(old.attachments[0], aliases=("sql",)),)
    assert guest_ports(new) == (PortSpec("udp", 53, 30000), HOST_MODE)
    assert new.host_ports == (HOST_MODE,)


@pytest.mark.parametrize(
    ("wanted", "error"),
    [
        (request("DB", number=2), "already exists on node"),
        (request("web", number=2), "in use by a service"),
        (request("other", number=1), "already in use"),
        (request("other", replace(INGRESS, published_port=81), number=2), PUBLISH_LABEL),
        (request("other", HOST_MODE, number=2), "in use by guest 'db'"),
        (request("other", PortSpec("udp", 1, 4789, PublishMode.HOST), number=2), "already in use"),
        (request("other", PortSpec("tcp; flush", 1, 1, PublishMode.HOST), number=2), "protocol"),
        (request("a b", number=2), "invalid name"),
        (replace(request("other", number=2), network="inner"), "not manually attachable"),
    ],
)
def test_worker_cannot_claim_what_is_not_its_own(
    snapshot: Snapshot, wanted: AttachGuest, error: str
) -> None:
    snapshot = attached(snapshot, TRUSTED, request("db", INGRESS))
    with pytest.raises(ClusterError, match=error):
        attached(snapshot, WORKER, wanted)
    with pytest.raises(ClusterError, match="No such container"):
        decide(snapshot, WORKER, RemoveContainer(only(snapshot).id), 9.0)


def test_one_of_two_concurrent_requests_for_a_name_fails(snapshot: Snapshot) -> None:
    late = decide(snapshot, WORKER, request(number=2), 9.0)
    with pytest.raises(ClusterError, match="already exists"):
        after(attached(snapshot, TRUSTED, request()), *late)


def test_manager_that_applies_a_batch_sees_each_earlier_guest(snapshot: Snapshot) -> None:
    """It would otherwise diverge from a manager that applies the entries one at a time."""
    draft = SnapshotDraft(snapshot, snapshot.index)
    (first,), (second,), (duplicate,) = (
        decide(snapshot, WORKER, request(name, number=number), 9.0)
        for number, name in enumerate(("cache", "db", "db"), 1)
    )
    draft.apply_next(first, snapshot.index + 1)
    draft.apply_next(second, snapshot.index + 2)
    with pytest.raises(ClusterError, match="already exists"):
        draft.apply_next(duplicate, snapshot.index + 3)


def publishing(snapshot: Snapshot, port: PortSpec) -> PutService:
    (web,) = snapshot.services.values()
    return PutService(replace(web, spec=replace(web.spec, ports=(port,))))


@pytest.mark.parametrize("port", [INGRESS, HOST_MODE])
def test_delayed_guest_does_not_take_the_port_of_a_service(
    snapshot: Snapshot, port: PortSpec
) -> None:
    late = decide(snapshot, TRUSTED, request("db", port), 9.0)
    snapshot = after(snapshot, publishing(snapshot, INGRESS))
    with pytest.raises(ClusterError, match="in use by service 'web'"):
        after(snapshot, *late)
    after(replace(snapshot, level=1), *late)  # as on a manager of 0.4.0


def test_delayed_guest_needs_the_permission_to_publish(snapshot: Snapshot) -> None:
    late = decide(snapshot, TRUSTED, request("db", INGRESS), 9.0)
    node = snapshot.nodes[TRUSTED]
    with pytest.raises(ForbiddenError, match=PUBLISH_LABEL):
        after(snapshot, PutNode(replace(node, spec=replace(node.spec, labels={}))), *late)


@pytest.mark.parametrize(("level", "number"), [(1, 30000), (2, 30001)])
def test_delayed_allocation_does_not_take_the_port_of_a_guest(
    snapshot: Snapshot, level: int, number: int
) -> None:
    dynamic = PortSpec("tcp", 80)
    snapshot = apply(snapshot, [publishing(snapshot, dynamic)], snapshot.index + 1)
    guest = decide(snapshot, TRUSTED, request("db", dynamic), 9.0)
    snapshot = after(replace(snapshot, level=level), *guest, *allocator.decide(snapshot, 9.0))
    (web,) = snapshot.services.values()
    ports = (*guest_ports(only(snapshot)), *published_ports(web))
    assert [it.published_port for it in ports] == [30000, number]


def test_only_a_trusted_node_keeps_a_port_from_services(snapshot: Snapshot) -> None:
    (web,) = snapshot.services.values()
    publish = PutService(replace(web, spec=replace(web.spec, ports=(INGRESS,))))
    after(attached(snapshot, WORKER, request("db", HOST_MODE)), publish)
    with pytest.raises(ClusterError, match="in use by guest 'db'"):
        after(attached(snapshot, TRUSTED, request("db", HOST_MODE)), publish)
    with pytest.raises(ClusterError, match="in use by service 'web'"):
        attached(after(snapshot, publish), WORKER, request("db", HOST_MODE))


def test_guest_outlasts_a_long_outage_unless_it_is_detached(snapshot: Snapshot) -> None:
    snapshot = attached(snapshot, WORKER, request())
    task, late = only(snapshot), 10 * reaper.ORPHANED_AFTER_S
    running = ReportStatus(task.id, WORKER, TaskStatus(TaskState.RUNNING, 9.0))
    down = after(snapshot, running, SetNodeState(WORKER, NodeState.DOWN, "", 10.0))
    assert only(after(down, *reaper.decide(down, late))).attachments == task.attachments
    detached = after(down, *decide(down, WORKER, RemoveContainer(task.id), 11.0))
    assert only(attached(detached, TRUSTED, request(number=2))).attachments != task.attachments
    assert task.id not in after(detached, *reaper.decide(detached, late)).tasks


def test_drained_node_can_attach(snapshot: Snapshot) -> None:
    node = snapshot.nodes[WORKER]
    drain = PutNode(replace(node, spec=replace(node.spec, availability=Availability.DRAIN)))
    task = only(attached(after(snapshot, drain), WORKER, request()))
    assert task.status.state is TaskState.ASSIGNED


_VALUES = st.recursive(
    st.sampled_from(["db", "netns", "host", "/x", "tcp", 0, 80, 70000, True, None]) | st.text(),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["TargetPort", "PublishedPort", "Protocol"]), inner)
    ),
    max_leaves=6,
)
_KEYS = st.sampled_from(["Name", "Kind", "Path", "Interface", "Ports", "Aliases", "Labels", "X"])


@given(st.dictionaries(_KEYS, _VALUES, max_size=2))
def test_parser_raises_only_cluster_errors(changes: dict[str, object]) -> None:
    body = {"Name": "db", "Network": "shop", "Kind": "netns", "Path": "/x", **changes}
    with contextlib.suppress(ClusterError):
        read_guest(body, TaskId("1" * 25))


def test_ports_of_a_guest_are_limited(snapshot: Snapshot) -> None:
    def with_ports(count: int) -> AttachGuest:
        return request("db", *(replace(INGRESS, published_port=2000 + it) for it in range(count)))

    guest = only(attached(snapshot, TRUSTED, with_ports(GUEST_PORTS_MAX)))
    assert len(guest_ports(guest)) == GUEST_PORTS_MAX
    for count in (GUEST_PORTS_MAX + 1, 16_384):
        with pytest.raises(ClusterError, match="at most 48 per guest"):
            attached(snapshot, TRUSTED, with_ports(count))


def test_guests_of_a_node_are_limited(snapshot: Snapshot) -> None:
    for number in range(CONTAINERS_MAX):
        snapshot = attached(snapshot, WORKER, request(f"g{number}", number=number))
    with pytest.raises(ClusterError, match="limit of 100"):
        attached(snapshot, WORKER, request("next", number=1000))
    attached(snapshot, WORKER, request("g0", number=0))  # a repeated request adds none
    attached(snapshot, TRUSTED, request("next", number=1000))


def with_ports_of_a_worker(snapshot: Snapshot, numbers: range) -> Snapshot:
    for first in numbers[::GUEST_PORTS_MAX]:
        block = range(first, min(first + GUEST_PORTS_MAX, numbers.stop))
        ports = (replace(HOST_MODE, published_port=it) for it in block)
        snapshot = attached(snapshot, WORKER, request(f"g{first}", *ports, number=first))
    return snapshot


@pytest.mark.parametrize(("held", "expected"), [(1, 30001), (len(DYNAMIC_PORTS), 30000)])
def test_worker_keeps_its_dynamic_ports_but_cannot_use_up_the_range(
    snapshot: Snapshot, held: int, expected: int
) -> None:
    snapshot = with_ports_of_a_worker(snapshot, DYNAMIC_PORTS[:held])
    (web,) = snapshot.services.values()
    world = World()
    dynamic = replace(web.spec, ports=(PortSpec("tcp", 80),))
    world.snapshot = after(snapshot, PutService(replace(web, spec=dynamic)))
    world.handle("decide")
    assert published_ports(world.snapshot.services[web.id])[0].published_port == expected
    other = attached(snapshot, TRUSTED, request("db", replace(HOST_MODE, published_port=0)))
    assert guest_ports(other.tasks[request().id])[0].published_port == expected


def test_worker_keeps_no_task_port_from_services(snapshot: Snapshot) -> None:
    snapshot = with_ports_of_a_worker(snapshot, TASK_PORTS[:1])
    (web,) = snapshot.services.values()
    check_ports(replace(web.spec, ports=(PortSpec("tcp", 80, TASK_PORTS[0]),)), snapshot, web.id)
    assert ("tcp", TASK_PORTS[0]) not in used_ports(snapshot)


def test_ingress_port_cannot_be_that_of_a_task_on_another_node(snapshot: Snapshot) -> None:
    chosen = replace(HOST_MODE, published_port=TASK_PORTS[0])
    task = replace(next(iter(snapshot.tasks.values())), id=TaskId("9" * 25), node=WORKER)
    snapshot = after(snapshot, PutTask(replace(task, host_ports=(chosen,))))
    attached(snapshot, TRUSTED, request("db", chosen))
    with pytest.raises(ClusterError, match="in use by task"):
        attached(snapshot, TRUSTED, request("db", replace(chosen, mode=PublishMode.INGRESS)))


def test_hostname_is_rejected_while_a_guest_publishes_its_port(snapshot: Snapshot) -> None:
    snapshot = attached(snapshot, TRUSTED, request("db", replace(INGRESS, published_port=443)))
    (web,) = snapshot.services.values()
    spec = replace(web.spec, https=Https(names=("example.com",), port=80, secret="tls"))  # noqa: S106
    with pytest.raises(ClusterError, match="in use by guest 'db'"):
        check_hostnames(spec, web.id, snapshot, 9.0)


def test_port_that_admits_only_unserved_ipv6_clients_is_rejected(snapshot: Snapshot) -> None:
    cluster = snapshot.cluster
    assert cluster is not None
    ipv4_only = PutCluster(replace(cluster, spec=replace(cluster.spec, serves_ipv6=False)))
    wanted = replace(request("db", HOST_MODE), labels={"hivewire.port.8080.from": "2001:db8::/32"})
    with pytest.raises(ClusterError, match="--ipv6-clients"):
        attached(after(snapshot, ipv4_only), WORKER, wanted)


def test_namespace_joins_a_network_only_once(snapshot: Snapshot) -> None:
    snapshot = attached(snapshot, WORKER, request())
    again = replace(request("again", number=2), guest=request().guest)
    with pytest.raises(ClusterError, match="already attached to network shop as db"):
        attached(snapshot, WORKER, again)
    disconnected = TaskStatus(TaskState.RUNNING, 9.0, is_opening=True)
    attached(after(snapshot, ReportStatus(request().id, WORKER, disconnected)), WORKER, again)


def test_network_removal_names_the_guest_that_prevents_it(snapshot: Snapshot) -> None:
    with pytest.raises(ClusterError, match=r"in use by task \w+: detach db first"):
        after(attached(snapshot, WORKER, request()), DeleteNetwork(NetworkId("shop")))


@pytest.fixture
def constrained(snapshot: Snapshot) -> Snapshot:
    """Return the state in which only the node TRUSTED may attach to the network `shop`."""
    shop = snapshot.networks[NetworkId("shop")]
    labels = {"hivewire.attach.constraint": f"node.role==worker, node.labels.{PUBLISH_LABEL}==true"}
    return after(snapshot, PutNetwork(replace(shop, spec=replace(shop.spec, labels=labels))))


@pytest.mark.promise("worker-containers")
def test_worker_outside_the_networks_constraint_cannot_attach(constrained: Snapshot) -> None:
    unattached = make(2, "unattached")
    state = after(constrained, *decide(constrained, WORKER, unattached, 9.0))
    connect = ConnectContainer(unattached.id, NetworkAttachmentSpec(NetworkId("shop")))
    for wanted in (request(), make(3, "box", "shop"), connect):
        with pytest.raises(ForbiddenError, match=r"does not meet.*node\.role==worker"):
            decide(state, WORKER, wanted, 9.0)
    assert only(attached(state, TRUSTED, request())).attachments


def test_node_loses_the_network_when_it_stops_meeting_the_constraint(constrained: Snapshot) -> None:
    state, box = attached(constrained, TRUSTED, request()), make(2, "box", "shop")
    state = after(state, *decide(state, TRUSTED, box, 9.0))
    state = after(state, *decide(state, TRUSTED, StartContainer(box.id), 9.0))
    assert state.tasks[box.id].attachments

    node = state.nodes[TRUSTED]
    assert cluster_info(state).attaching_nodes == (("shop", (node.index,)),)
    state = after(state, PutNode(replace(node, spec=replace(node.spec, labels={}))))
    assert cluster_info(state).attaching_nodes == (("shop", ()),)
    assert not list(guests(state))
    container = state.tasks[box.id]
    assert (container.spec.networks, container.attachments) == ((), ())
    assert container.desired_state is TaskState.RUNNING


def test_guest_is_deleted_once_it_has_ended(snapshot: Snapshot) -> None:
    snapshot = attached(snapshot, WORKER, request())
    ended = ReportStatus(request().id, WORKER, TaskStatus(TaskState.FAILED, 9.0))
    assert request().id not in after(snapshot, ended).tasks
