"""Tests of nodes' requests for standalone containers."""

from dataclasses import replace

import pytest

from cluster.control.standalone import containers as standalone
from cluster.control.standalone.containers import (
    ConnectContainer,
    RemoveContainer,
    StartContainer,
    decide,
)
from cluster.model.container import FileReference, Mount, MountKind
from cluster.model.errors import (
    ClusterError,
    ConflictError,
    FailedPreconditionError,
    ForbiddenError,
    NotFoundError,
)
from cluster.model.ids import FileId, NetworkId, NodeId, ServiceId, TaskId
from cluster.model.network import SubnetSpec
from cluster.model.node import Role
from cluster.model.service import NetworkAttachmentSpec
from cluster.model.task import TaskState, TaskStatus
from cluster.model.volume import VolumeMove
from cluster.state.apply import apply
from cluster.state.changes import BeginMove, DeleteNode, PutNetwork, PutNode, ReportStatus
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import tasks_of
from tests.unit.control.container_requests import ME, OTHER, after, make, settled
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("worker-containers")
ID = TaskId("1" * 25)


@pytest.fixture
def snapshot() -> Snapshot:
    world = World()
    world.handle("cluster\nnode n1\nnode n2\nnetwork shop\nnetwork inner\ndecide")
    shop = world.snapshot.networks[NetworkId("shop")]
    attachable = replace(shop, spec=replace(shop.spec, attachable=True))
    return apply(world.snapshot, [PutNetwork(attachable)], world.snapshot.index + 1)


def test_container_is_created_started_and_removed(snapshot: Snapshot) -> None:
    request = make(1, "box", "shop")
    made = after(snapshot, *decide(snapshot, ME, request, 9.0))
    task = made.tasks[request.id]
    assert (task.node, task.status.state, task.desired_state) == (
        ME, TaskState.ASSIGNED, TaskState.READY,
    )  # fmt: skip
    assert task.attachments[0].network == "shop"
    started = after(made, *decide(made, ME, StartContainer(task.id), 9.0))
    assert started.tasks[task.id].desired_state is TaskState.RUNNING
    ended = after(started, ReportStatus(task.id, ME, TaskStatus(TaskState.COMPLETE, 11.0)))
    assert list(ended.tasks) == [task.id]  # nothing replaces it, and its output is kept
    assert not after(ended, *decide(ended, ME, RemoveContainer(task.id), 9.0)).tasks


def test_container_is_deleted_after_auto_remove_rejection_or_node_removal(
    snapshot: Snapshot,
) -> None:
    request = replace(make(), is_removed_at_end=True)
    made = after(snapshot, *decide(snapshot, ME, request, 9.0))
    complete = TaskStatus(TaskState.COMPLETE, 11.0)
    assert not after(made, ReportStatus(request.id, ME, complete)).tasks
    kept = after(snapshot, *decide(snapshot, ME, make(), 9.0))
    assert not after(kept, ReportStatus(request.id, ME, TaskStatus(TaskState.REJECTED, 11.0))).tasks
    assert not after(kept, DeleteNode(ME)).tasks


@pytest.mark.parametrize(
    ("request_", "error", "text"),
    [
        (make(2, "BOX"), ConflictError, "already in use"),
        (make(2, "b", "inner"), ForbiddenError, "network inner not manually attachable"),
        (make(2, "b", "nowhere"), NotFoundError, "network nowhere not found"),
        (make(1, "b"), ClusterError, "ID is malformed or already in use"),
        (
            make(2, "b", secrets=(FileReference(FileId("s"), "s", "s"),)),
            ClusterError,
            "secrets is supported only for services",
        ),
        (StartContainer(TaskId("x")), NotFoundError, "No such container"),
    ],
)
def test_invalid_request_is_rejected(
    snapshot: Snapshot,
    request_: standalone.ContainerRequest,
    error: type[ClusterError],
    text: str,
) -> None:
    made = after(snapshot, *decide(snapshot, ME, make(), 9.0))
    with pytest.raises(error, match=text):
        decide(made, ME, request_, 9.0)


def test_node_cannot_remove_service_tasks_or_containers_of_other_nodes(snapshot: Snapshot) -> None:
    request = make()
    made = after(snapshot, *decide(snapshot, ME, request, 9.0))
    with pytest.raises(NotFoundError):
        decide(made, OTHER, RemoveContainer(request.id), 9.0)
    service = replace(made.tasks[request.id], service=ServiceId("web"))
    of_service = replace(made, tasks=tasks_of([service]))
    with pytest.raises(NotFoundError):
        decide(of_service, ME, RemoveContainer(request.id), 9.0)


@pytest.mark.promise("daemon-shares")
def test_containers_per_node_are_limited(snapshot: Snapshot) -> None:
    for number in range(standalone.CONTAINERS_MAX):
        changes = decide(snapshot, ME, make(number, f"box{number}"), 9.0)
        snapshot = apply(snapshot, changes, snapshot.index + 1)
    with pytest.raises(FailedPreconditionError, match="remove some"):
        decide(snapshot, ME, make(999, "more"), 9.0)
    assert decide(snapshot, OTHER, make(999, "more"), 9.0)


def test_container_cannot_mount_a_volume_that_is_being_moved(snapshot: Snapshot) -> None:
    moving = after(snapshot, BeginMove(VolumeMove("move", ("data",), ME, OTHER, "n2")))
    request = make(mounts=(Mount(MountKind.VOLUME, "/data", "data"),))
    with pytest.raises(ConflictError, match="being moved"):
        decide(moving, ME, request, 9.0)


def test_task_of_a_service_cannot_be_removed_as_a_container() -> None:
    world = World()
    world.handle("cluster\nnode n1\nservice web")
    snapshot = settled(world.snapshot)
    (task,) = snapshot.tasks.values()
    assert task.node == ME
    with pytest.raises(NotFoundError):
        decide(snapshot, ME, RemoveContainer(task.id), 9.0)


@pytest.mark.promise("daemon-shares")
@pytest.mark.parametrize("is_connected_later", [False, True])
def test_worker_cannot_exhaust_a_subnet(snapshot: Snapshot, *, is_connected_later: bool) -> None:
    def join(node: NodeId, number: int) -> None:
        nonlocal snapshot
        request = make(number, f"box{number}", *([] if is_connected_later else ["shop"]))
        snapshot = after(snapshot, *decide(snapshot, node, request, 9.0))
        if is_connected_later:
            connect = ConnectContainer(request.id, NetworkAttachmentSpec(NetworkId("shop")))
            snapshot = after(snapshot, *decide(snapshot, node, connect, 9.0))

    shop = snapshot.networks[NetworkId("shop")]
    small = replace(shop, subnet=shop.subnet.replace("/24", "/28"))  # 13 addresses
    snapshot = replace(snapshot, networks={shop.id: small})
    for number in range(7):
        join(ME, number)
    with pytest.raises(FailedPreconditionError, match="half of the available addresses"):
        join(ME, 7)
    join(OTHER, 8)
    me = snapshot.nodes[ME]
    snapshot = after(snapshot, PutNode(replace(me, spec=replace(me.spec, role=Role.MANAGER))))
    join(ME, 9)


def test_static_addresses_outside_the_ip_range_take_no_share(snapshot: Snapshot) -> None:
    def join(number: int, address: str = "") -> None:
        nonlocal snapshot
        request = make(number, f"box{number}")
        networks = (NetworkAttachmentSpec(shop.id, address=address),)
        request = replace(request, spec=replace(request.spec, networks=networks))
        snapshot = after(snapshot, *decide(snapshot, ME, request, 9.0))

    shop = snapshot.networks[NetworkId("shop")]
    prefix = shop.subnet.removesuffix("0/24")
    spec = replace(shop.spec, subnets=(SubnetSpec(shop.subnet, ip_range=f"{prefix}128/30"),))
    snapshot = replace(snapshot, networks={shop.id: replace(shop, spec=spec)})
    for number in range(10, 15):
        join(number, f"{prefix}{number}")
    join(1)
    join(2, f"{prefix}129")
    with pytest.raises(FailedPreconditionError, match="half of the available addresses"):
        join(3)
    join(15, f"{prefix}15")
