"""Users are warned when a host process occupies a published port."""

from __future__ import annotations

from dataclasses import replace

from cluster.api.docker_json.task import task_view
from cluster.api.swarm.service_warnings import capability_warnings
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import ListeningPort, Role
from cluster.model.service import Endpoint, PortSpec, Service, ServiceSpec, TaskSpec
from cluster.model.task import Task, TaskState, TaskStatus
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import tasks_of
from tests.fakes.backend import MemoryBackend, make_node

SSH = ListeningPort("tcp", 22, "sshd")
NODES = {
    node.id: replace(node, description=replace(node.description, listening=listening))
    for node, listening in (
        (make_node(NodeId("a"), "m1", Role.MANAGER), (SSH,)),
        (make_node(NodeId("b"), "w1", Role.WORKER), (ListeningPort("tcp", 22),)),
        (make_node(NodeId("c"), "w2", Role.WORKER), (ListeningPort("tcp", 80, "nginx"),)),
    )
}
SPEC = ServiceSpec(
    "web", TaskSpec("host"), ports=(PortSpec("tcp", 80, 22), PortSpec("udp", 80, 80))
)


def test_warning_names_nodes_with_port_conflict() -> None:
    (warning,) = capability_warnings(SPEC, Snapshot(nodes=NODES), MemoryBackend().engine_info())
    assert warning.startswith("port 22/tcp is in use on m1 (sshd), w1: ")


def test_task_error_reports_port_conflict() -> None:
    service = Service(ServiceId("s"), SPEC, endpoint=Endpoint(SPEC.ports))
    task = Task(
        TaskId("t"), service.id, "web", SPEC.task, slot=1, node=NodeId("a"),
        status=TaskStatus(TaskState.RUNNING),
    )  # fmt: skip
    snapshot = Snapshot(nodes=NODES, services={service.id: service}, tasks=tasks_of([task]))
    status = task_view(task, snapshot)["Status"]
    assert isinstance(status, dict)
    assert status["Err"] == "port already in use on this node: 22/tcp (sshd)"
