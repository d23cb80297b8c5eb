"""Users are warned when a host process occupies a published port."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cluster.api.admission.service_warnings import capability_warnings
from cluster.api.docker_json.task import task_view
from cluster.dispatch.messages import MalformedMessageError, Registration, validated_registration
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import Feature, ListeningPort, NodeDescription, Role, port_conflicts
from cluster.model.service import Endpoint, PortSpec, Service, ServiceSpec, TaskSpec
from cluster.model.task import Task, TaskState, TaskStatus
from cluster.node.member.description import describe_node
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import tasks_of
from dataplane.access import Access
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


@pytest.mark.parametrize(
    ("bound", "published", "expected"),
    [
        (("127.0.0.53", "127.0.0.54"), (), []),
        (("127.0.0.53",), ("10.0.0.5/32",), []),
        (("10.0.0.6",), ("10.0.0.5/32",), []),
        (("127.0.0.53",), ("127.0.0.0/8",), [" at 127.0.0.53 (dns)"]),
        (("127.0.0.53", "10.0.0.6"), (), [" at 10.0.0.6 (dns)"]),
        (("127.0.0.1",), (), [" at 127.0.0.1 (dns)"]),
        (("127.0.0.1",), ("0.0.0.0/0",), []),
        (("0.0.0.0", "::"), ("10.0.0.5/32",), [" (dns)"]),
    ],
)
def test_only_listeners_that_cost_clients_are_reported(
    bound: tuple[str, ...], published: tuple[str, ...], expected: list[str]
) -> None:
    listening = tuple(ListeningPort("udp", 53, "dns", it) for it in bound)
    node = NodeDescription("w1", listening=listening, features=frozenset(Feature))
    assert port_conflicts(node, PortSpec("udp", 53, 53, access=Access(published))) == expected


@pytest.mark.parametrize("is_behind_nat", [False, True])
@pytest.mark.parametrize("is_rootless", [False, True])
def test_loopback_listener_conflicts_only_on_a_rootless_node(
    is_rootless: bool, is_behind_nat: bool
) -> None:
    features = frozenset({Feature.ENCRYPTION} if is_rootless else Feature)
    engine = replace(MemoryBackend().engine_info(), features=features)
    node = replace(
        describe_node(engine, is_behind_nat=is_behind_nat),
        listening=(ListeningPort("udp", 53, "dns", "127.0.0.53"),),
    )
    assert bool(port_conflicts(node, PortSpec("udp", 53, 53))) is is_rootless


def test_node_registers_with_an_sctp_listener_but_not_with_an_invalid_address() -> None:
    def check(listening: ListeningPort) -> None:
        description = NodeDescription("w1", listening=(listening,))
        validated_registration(Registration(description, "10.0.0.5"))

    check(ListeningPort("sctp", 21064, "dlm", "10.0.0.5"))
    for address in ("", "host", "fe80::1%\x1b"):
        with pytest.raises(MalformedMessageError, match="expected an IP address"):
            check(ListeningPort("tcp", 22, "sshd", address))
