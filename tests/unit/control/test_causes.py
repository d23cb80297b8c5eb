"""A consequence has the remedy of its cause, and nothing that it reports is lost."""

import re
from dataclasses import replace
from graphlib import TopologicalSorter

from cluster.control.problem_rules.causes import with_causes
from cluster.model.node import Severity
from cluster.model.problems import AWAIT_LEADER, KINDS, Problem
from tests.unit.control.found_problems import LATER, problems, world_of

_NEEDS_LEADER = re.compile(r"`hivewire (service|stack|secret|network|node (rm|demote|promote)) ")


def test_causes_are_declared_and_have_no_cycle() -> None:
    graph = TopologicalSorter[str]()
    for kind in KINDS.values():
        for name in (name for cause in kind.causes for name in cause.names):
            selected = [it.code for it in KINDS.values() if name in (it.code, it.check)]
            assert selected, name
            graph.add(kind.code, *selected)
    graph.prepare()


def test_problem_keeps_its_remedy_unless_all_of_its_nodes_have_a_cause() -> None:
    down = Problem("node-down", Severity.ERROR, "node a", "is down", "start", origins=("a",))
    stuck = Problem("unschedulable", Severity.ERROR, "service s", "", "own", origins=("a",))
    others = [replace(stuck, origins=origins) for origins in (("a", "b"), ("a", ""), ())]
    linked = with_causes([down, stuck, *others])
    assert linked == [down, replace(stuck, caused_by=0, remedy="start"), *others]


def test_full_disk_explains_a_failed_pull_which_stays_an_error() -> None:
    script = "service web\ndecide\nreport web.1#1 rejected reason=disk-full\n"
    for condition, cause in (("DiskPressure", 1), ("NeighborPressure", None)):
        pull, low = problems(world_of(f"node a\n{script}node a conditions={condition}"))
        assert (pull.severity, pull.caused_by, low.kind) == (Severity.ERROR, cause, "low-resources")


def test_unrelated_problem_waits_for_the_leader() -> None:
    world = world_of(f"node a\nservice web cpus=9\ndecide\n{LATER}")
    _, pending = problems(world, node="a", lacks_leader=True)
    assert (pending.kind, pending.caused_by, pending.remedy) == (
        "unschedulable",
        None,
        AWAIT_LEADER,
    )


def test_no_remedy_of_a_node_needs_a_leader_while_there_is_none() -> None:
    of_nodes = {code: it for code, it in KINDS.items() if re.search(r"{(node|subject)", it.remedy)}
    del of_nodes["volume-not-mounted"], of_nodes["volume-diverged"]  # their subject is a service
    del of_nodes["restore-waiting"]  # its subject is a stack
    remedies = {
        code: kind.remedy_without_leader or kind.remedy
        for code, kind in KINDS.items()
        if code in of_nodes or kind.remedy_without_leader
    }
    needing = {kind for kind, remedy in remedies.items() if _NEEDS_LEADER.search(remedy)}
    assert needing == {"raft-damaged"}, "it says what to do without a quorum"
