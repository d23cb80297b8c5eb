"""`find_problems` names each fault, and nothing on a cluster that makes progress."""

import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.control.liveness import NO_SESSION
from cluster.control.problem_rules.nodes import RECONNECT_S
from cluster.control.problem_rules.observations import Observations
from cluster.control.problems import find_problems
from cluster.model.assignment import ClusterInfo
from cluster.model.faults import (
    FAULTS_PER_KIND_MAX,
    LASTING_S,
    PATH_FAULTS,
    RECURRENCE_S,
    Fault,
    FaultKind,
    FaultTimer,
    bounded_faults,
    storage_fault,
)
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.https.settings import Https
from cluster.model.ids import ClusterId, NodeId, ServiceId
from cluster.model.node import NodeState
from cluster.model.problems import KINDS
from cluster.model.task import TaskState, TaskStatus
from cluster.model.thresholds import RECENT_S
from cluster.state.changes import ReportStatus, SetNodeState
from tests.unit.control.found_problems import LATER, kinds, problems, world_of
from tests.unit.control.world import World

WEB = "node a\nservice web\nrun\n"


def report(world: World, name: str, *faults: Fault) -> None:
    node = world.snapshot.nodes[NodeId(name)]
    node = replace(node, description=replace(node.description, faults=bounded_faults(faults)))
    world.snapshot = replace(world.snapshot, nodes={**world.snapshot.nodes, node.id: node})


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (WEB + LATER, ""),
        (WEB + "node a state=down", "node-down replica-lost"),
        ("node a state=unknown\n" + LATER, "no-report"),
        ("node a state=disconnected\n" + LATER, "daemon-stopped"),
        ("node a role=manager\n" + LATER, "manager-unreachable"),
        ("node a lacks=clear-networks", "needs-encryption"),
        ("node a conditions=NeighborPressure", "low-resources"),
        ("node a conditions=DiskPressure state=down", "node-down"),
        ("node a\nservice web cpus=9\ndecide", ""),
        ("node a\nservice web cpus=9\ndecide\n" + LATER, "unschedulable"),
        ("node a\nservice web\ndecide\n" + LATER, "replica-slow"),
        (WEB + "service web replicas=2\ndecide\n" + LATER, ""),
        (WEB + "service web replicas=2\ndecide\nat 400", "replica-slow"),
        ("node a\nservice web\ndecide\nreport web.1#1 accepted error=x\n" + LATER, "replica-stuck"),
        ("node a\nservice web\ndecide\nreport web.1#1 rejected reason=image", "image-unavailable"),
        (WEB + "report web.1#1 running error=timeout", "replica-unhealthy"),
        (
            "node a\nservice web delay=3600\nrun\nreport web.1#1 complete\ndecide\n" + LATER,
            "server-exits",
        ),
        (WEB + "report web.1#1 failed\ndecide", "replica-failed"),
        (WEB + "report web.1#1 complete\ndecide", "server-exits"),
        (WEB + "report web.1#1 failed\ndecide\nat 6\nrun", "replica-restarted"),
        (WEB + f"report web.1#1 failed\ndecide\nat 6\nrun\nat {RECENT_S + 7}", ""),
        (
            "cluster history=0\n" + WEB + "report web.1#1 failed\ndecide\nat 6\ndecide",
            "replica-failed",
        ),
        ("node a\nservice web restart=none\nrun\nreport web.1#1 complete\ndecide\n" + LATER, ""),
        ("node a\nservice web restart=none\nrun\nreport web.1#1 failed\ndecide", "replica-failed"),
        ("node a\nservice web mode=replicated-job replicas=2\nrun\n" + LATER, ""),
        (WEB + "service web image=y\ndecide\nreport web.1#2 rejected\ndecide", ".*update-paused.*"),
        (
            "node a\nservice db volumes=d\nrun\nnode b\nremove a\nrun\nat 60\nrun\nat 99",
            "volume-unavailable",
        ),
    ],
)
def test_state_yields_its_problem(script: str, expected: str) -> None:
    assert re.fullmatch(expected, kinds(world_of(script)))


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("node a\nservice web\ndecide", "replica-slow"),
        (WEB + "report web.1#1 failed\ndecide\nat 6\nrun", ""),
    ],
)
def test_clock_that_is_behind_neither_hides_nor_prolongs_a_problem(
    script: str, expected: str
) -> None:
    world = world_of(script)
    found = find_problems(world.snapshot, Observations(world.now - 90))
    assert " ".join(it.kind for it in found) == expected


@pytest.mark.promise("same-problems")
@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_normal_changes_are_no_problem(order: str) -> None:
    web = f"service web update=order:{order}"
    world = world_of("node a\nnode b")
    for change in (
        f"{web} replicas=3",
        "service agent mode=global",
        f"{web} replicas=3 image=y",
        f"{web} replicas=1 image=y",
        "node c",
        "node a availability=drain",
    ):
        world.handle(change)
        for _ in range(30):
            world.now += 2
            world.handle("decide")
            assert not problems(world), change
            for task in world.snapshot.tasks.values():
                if task.node and task.status.state < min(task.desired_state, TaskState.COMPLETE):
                    state = min(task.desired_state, TaskState.SHUTDOWN)
                    world.apply([ReportStatus(task.id, task.node, TaskStatus(state, world.now))])
            assert not problems(world), change


@pytest.mark.parametrize(
    ("left_s", "error", "expected"),
    [(9, "", ""), (9, "x", "certificate-renewal-failed"), (-1, "", "certificate-expired")],
)
def test_certificate_yields_its_problem(left_s: int, error: str, expected: str) -> None:
    world = world_of(WEB)
    (web,) = world.snapshot.services.values()
    web = replace(web, spec=replace(web.spec, https=Https(("a.test",), port=80, is_automatic=True)))
    issued = AcmeCertificate("a.test", credential=b"k", expires_at=world.now + left_s, error=error)
    world.snapshot = replace(
        world.snapshot, services={web.id: web}, certificates={"a.test": issued}
    )
    assert kinds(world) == expected


@pytest.mark.promise("honest-status")
def test_outdated_state_is_not_shown_as_healthy() -> None:
    world = world_of(WEB)
    (found,) = problems(world, node="a", lacks_leader=True)
    assert (found.kind, found.services) == ("no-leader", tuple(world.snapshot.services))
    assert not kinds(world, disconnected_at=world.now)
    assert kinds(world, disconnected_at=world.now - RECONNECT_S - 1) == "no-manager"


@pytest.mark.parametrize("state", [NodeState.READY, NodeState.DOWN])
def test_node_that_gossips_without_a_session_is_told_about_the_control_port(
    state: NodeState,
) -> None:
    world = world_of("node a")
    world.apply([SetNodeState(NodeId("a"), state, NO_SESSION, world.now)])
    (found,) = problems(world, alive=frozenset("a"))
    assert found.kind == "no-report"
    assert "control port" in found.remedy


def test_node_without_a_session_or_gossip_is_told_to_start() -> None:
    """The observer's daemon has restarted, so its gossip has never seen the node."""
    world = world_of("node a\n" + LATER)
    world.apply([SetNodeState(NodeId("a"), NodeState.READY, NO_SESSION, world.now)])
    assert kinds(world, long_absent=frozenset("a")) == "node-unreachable"


@pytest.mark.parametrize(("port", "name"), [("8080/tcp", "web"), ("8080/udp", ""), ("443/tcp", "")])
def test_occupied_port_affects_the_service_that_publishes_it(port: str, name: str) -> None:
    world = world_of(
        "node a\nnetwork ingress ingress=yes\nservice web ports=8080:80\nservice db\nrun"
    )
    report(world, "a", Fault(FaultKind.PORT_TAKEN, port))
    (found,) = (it for it in problems(world) if it.kind == FaultKind.PORT_TAKEN)
    services = world.snapshot.services
    assert " ".join(services[ServiceId(it)].spec.name for it in found.services) == name


@pytest.mark.parametrize(
    ("script", "expected"),
    [(WEB, ""), ("node a", "node-shut-down"), ("node a state=down", "node-down")],
)
def test_shutdown_is_a_problem_once_the_tasks_have_stopped(script: str, expected: str) -> None:
    world = world_of(script)
    node = world.snapshot.nodes[NodeId("a")]
    node = replace(node, description=replace(node.description, is_shutting_down=True))
    world.snapshot = replace(world.snapshot, nodes={node.id: node})
    assert kinds(world) == expected


def test_fault_affects_the_services_of_its_subject_while_both_nodes_are_up() -> None:
    world = world_of(WEB + "node b")
    (task,) = world.snapshot.tasks.values()
    for subject in (task.id, task.service, "a"):
        report(world, "b", Fault(FaultKind.TASK_NETWORK_FAILED, subject))
        (found,) = problems(world)
        assert (found.subject, found.services) == ("node b", (task.service,))
    assert kinds(world, silent=frozenset("a")) == "node-unreachable replica-lost"


def test_replica_on_faulty_storage_gets_the_remedy_of_that_storage() -> None:
    world = world_of(WEB + "node b\nreport web.1#1 running error=timeout reason=unhealthy")
    (service,) = world.snapshot.services
    faults = [storage_fault(FaultKind.STORAGE_HUNG, "/mnt/a:b", it) for it in ("", service)]
    report(world, "b", *faults)  # it has no task of the service
    assert "start_period" in problems(world)[1].remedy
    report(world, "b")
    report(world, "a", *faults)
    of_node, of_service = problems(world)
    assert of_node.text == "node a gets no response from the file system at /mnt/a:b"
    assert of_node.services == (service,)
    assert (of_service.kind, of_service.remedy) == ("replica-unhealthy", of_node.remedy)


def test_server_errors_on_several_nodes_are_one_problem_of_the_service() -> None:
    world = world_of(WEB + "node b")
    (service,) = world.snapshot.services
    for node, subject in (("a", "node a"), ("b", "service web")):
        report(world, node, Fault(FaultKind.SERVER_ERRORS, service))
        (found,) = problems(world)
        assert (found.subject, found.services) == (subject, (service,))
    assert "2 nodes" in problems(world)[0].cause


def test_failed_data_plane_explains_broken_links_and_affects_the_nodes_services() -> None:
    world = world_of(WEB + "node b")
    report(world, "b", Fault(FaultKind.VXLAN_BROKEN, "a"))
    assert kinds(world) == FaultKind.VXLAN_BROKEN
    report(world, "a", Fault(FaultKind.DATA_PLANE_FAILED))
    (found,) = problems(world)
    assert (found.subject, found.services) == ("node a", tuple(world.snapshot.services))


@pytest.mark.promise("worker-input")
@given(st.lists(st.builds(Fault, st.sampled_from(FaultKind), st.text() | st.just("a"))))
def test_any_report_yields_only_bounded_problems_of_its_node(faults: list[Fault]) -> None:
    world = world_of("node a\nnode b")
    many = (Fault(FaultKind.PORT_TAKEN, f"$({number})") for number in range(99))
    report(world, "b", *faults, *many)
    found = problems(world)
    assert sum(it.kind == FaultKind.PORT_TAKEN for it in found) == FAULTS_PER_KIND_MAX
    for it in found:
        assert (it.node, it.subject) == ("b", "node b")
        assert (it.cause + it.remedy).isprintable()
        assert it.kind in PATH_FAULTS or "$(" not in it.cause + it.remedy


@pytest.mark.parametrize("kind", sorted(PATH_FAULTS))
@pytest.mark.parametrize(("path", "shown"), [
    ("/mnt/data", "/mnt/data"), ("/mnt/Données 2", "'/mnt/Données 2'"),
    ("/mnt/$(id); it's", """'/mnt/$(id); it'"'"'s'"""), ("/mnt/`id`\x1b\n\udcff", "/mnt/_id____"),
])  # fmt: skip
def test_path_is_shown_as_one_shell_word(kind: FaultKind, path: str, shown: str) -> None:
    world = world_of("node a")
    report(world, "a", Fault(kind, path))
    (found,) = problems(world)
    assert f" {shown}" in found.cause
    assert f" {shown}" in found.remedy
    assert path == shown or path not in found.message.replace(shown, "")


@pytest.mark.parametrize(("name", "shown"), [
    ("büro 2", "'büro 2'"), ("web+1", "web+1"), ("$(id)`id`", "'$(id)_id_'"),
])  # fmt: skip
def test_node_name_is_shown_as_one_shell_word(name: str, shown: str) -> None:
    world = world_of("node a")
    report(world, "a", Fault(FaultKind.PORT_TAKEN, "80/tcp"))
    node = world.snapshot.nodes[NodeId("a")]
    node = replace(node, description=replace(node.description, hostname=name))
    world.snapshot = replace(world.snapshot, nodes={node.id: node})
    (found,) = problems(world)
    assert found.subject == f"node {shown}"
    assert f" on {shown}," in found.remedy


def test_long_path_is_limited_in_bytes() -> None:
    (fault,) = bounded_faults([Fault(FaultKind.STORAGE_FULL, "/x" + "é" * 999)])
    assert fault.subject == "/x" + "é" * 126


def test_every_kind_of_fault_has_a_row_that_can_be_filled_in() -> None:
    faults = tuple(map(Fault, FaultKind))
    assert len(problems(World(), faults=faults)) == sum(bool(KINDS[it].text) for it in FaultKind)


def test_only_a_lasting_fault_is_reported() -> None:
    timer, faults = FaultTimer(), [Fault(FaultKind.DATA_PLANE_FAILED)]
    assert not timer.lasting(faults, 0)
    assert timer.lasting(faults, LASTING_S) == faults
    assert not timer.lasting([], LASTING_S + 1)
    assert timer.lasting(faults, LASTING_S + 2) == faults, "an interruption must not hide it"
    assert not timer.lasting([], LASTING_S + 3)
    assert not timer.lasting(faults, LASTING_S + 2 + RECURRENCE_S)


@pytest.mark.parametrize(
    ("kind", "port"), [(FaultKind.VXLAN_BROKEN, 1234), (FaultKind.WIREGUARD_BROKEN, 5678)]
)
def test_remedy_for_a_broken_tunnel_names_the_port_and_both_nodes(
    kind: FaultKind, port: int
) -> None:
    world = world_of(WEB + "node b")
    report(world, "b", Fault(kind, "a"))
    info = ClusterInfo(ClusterId(""), data_path_port=1234, encrypted_path_port=5678)
    (found,) = problems(world, info=info)
    assert f"Allow {port}/udp in both directions between b and a" in found.remedy
    assert (found.node, found.services) == ("b", tuple(world.snapshot.services))


@pytest.mark.parametrize(
    ("managers", "voters", "is_needed"), [("abcd", "abc", False), ("a", "ab", True)]
)
def test_quorum_counts_voters_and_not_roles(managers: str, voters: str, *, is_needed: bool) -> None:
    roles = {name: "manager" if name in managers else "worker" for name in "abcd"}
    world = world_of(WEB + "\n".join(f"node {name} role={role}" for name, role in roles.items()))
    (found,) = problems(
        world, silent=frozenset("b"), reachable_managers=frozenset(voters), voter_count=len(voters)
    )
    assert (found.kind, bool(found.services)) == ("node-unreachable", is_needed)
