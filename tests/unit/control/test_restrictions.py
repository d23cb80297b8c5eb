"""The nodes to which the copies of its volumes limit one pending task, and the reason given."""

from __future__ import annotations

from dataclasses import replace

import pytest
from msgspec import structs

from cluster.control.stateful import Restriction, StatefulPlacement, is_misplaced_reader
from cluster.model.ids import NodeId
from cluster.model.label_names import JOB_OF_LABEL
from cluster.model.service import Placement, Service, ServiceMode
from cluster.model.task import Reason, Task
from cluster.model.task_data import TaskData
from cluster.model.volume import VolumeBinding
from tests.unit.control.snapshots import (
    DATA,
    SHARED,
    SRV,
    A,
    B,
    C,
    Stored,
    binding_of,
    container_of,
    pending,
    service_of,
    snapshot_of,
    task_of,
    with_task,
)

ANYWHERE = Restriction(frozenset({A, B, C}), "")
DB, PG = service_of("db", DATA), service_of("pg", DATA)
PAIR = service_of("db", DATA, replicas=2)
AGENT = service_of("agent", DATA, mode=ServiceMode.GLOBAL)
READ_ONLY = structs.replace(DATA, is_read_only=True)
DIRECTORY = TaskData(directories=(SRV.source,))
JOB = ServiceMode.REPLICATED_JOB
DECLARED = {"hivewire.node-bound": "true"}
SECOND_COPY = (binding_of("old", 1, A), binding_of("old", 2, B))


def restriction(task: Task, *objects: Stored, stale_on: NodeId | None = None) -> Restriction:
    stale = {"data": {stale_on: C}} if stale_on else {}
    snapshot = replace(snapshot_of(*objects, task), stale_copies=stale)
    return StatefulPlacement(snapshot).restriction(task) or ANYWHERE


def allowed(service: Service, *objects: Stored, slot: int = 1) -> str:
    task = replace(pending(service, slot), data=DIRECTORY)
    return "".join(sorted(restriction(task, service, *objects).nodes))


def constrained(service: Service, constraint: str) -> Service:
    return with_task(service, replace(service.spec.task, placement=Placement((constraint,))))


def directory_of(service: str, slot: int = 1, image: str = "") -> VolumeBinding:
    return replace(binding_of(service, slot, volume=SRV.source), image=image)


def test_only_a_second_writer_is_advised_to_share() -> None:
    contested = restriction(pending(PG), PG, DB, binding_of("db"))
    assert (contested.nodes, contested.reason) == (set(), Reason.SECOND_WRITER)
    stale = restriction(pending(PG), PG, stale_on=A)
    assert (stale.nodes, stale.reason) == ({B, C}, Reason.NONE)
    assert "shared-volumes" not in stale.explanation


def test_writer_on_a_node_that_the_constraints_exclude_is_not_named() -> None:
    db = constrained(PAIR, "node.id!=a")
    assert restriction(pending(db, 2), db, binding_of("db")) == ANYWHERE


def test_global_task_waits_only_for_a_writer_on_its_own_node() -> None:
    def on(node: NodeId) -> Restriction:
        return restriction(replace(pending(AGENT, 0), node=node), AGENT, DB, binding_of("db"))

    assert (on(A).nodes, on(B)) == (set(), ANYWHERE)


def test_container_is_checked_only_when_it_starts() -> None:
    assert restriction(container_of("box", DATA), DB, binding_of("db")) == ANYWHERE


@pytest.mark.parametrize(
    ("service", "bindings", "may_start"),
    [
        (AGENT, [], False),
        (AGENT, [binding_of("agent", 0)], True),
        (service_of("agent", READ_ONLY, mode=ServiceMode.GLOBAL), [], True),
    ],
    ids=["new writer", "bound there", "reader"],
)
def test_global_task_does_not_begin_to_write_to_a_stale_copy(
    service: Service, bindings: list[VolumeBinding], *, may_start: bool
) -> None:
    task = replace(pending(service, 0), node=A)
    assert (A in restriction(task, service, *bindings, stale_on=A).nodes) is may_start


def test_replicated_reader_avoids_a_stale_copy() -> None:
    reader = service_of("backup", READ_ONLY)
    assert restriction(pending(reader), reader, stale_on=A).nodes == {B, C}


@pytest.mark.parametrize(
    ("service", "slot", "expected"),
    [
        (service_of("db", DATA, replicas=3), 3, "c"),
        (service_of("db", DATA, replicas=3), 2, "b"),
        (service_of("db", READ_ONLY, replicas=3), 3, "abc"),
    ],
    ids=["no heir", "heir", "reader"],
)
def test_new_writer_avoids_the_copies_that_others_inherit(
    service: Service, slot: int, expected: str
) -> None:
    assert allowed(service, *SECOND_COPY, slot=slot) == expected


def test_heir_is_not_kept_from_its_copy_as_if_it_were_foreign() -> None:
    assert allowed(DB, binding_of("old")) == "a"


def test_global_service_and_job_may_use_the_copy_of_a_removed_service() -> None:
    task = replace(pending(AGENT, 0), node=A)
    assert restriction(task, AGENT, binding_of("old")) == ANYWHERE
    job = service_of("job", DATA, mode=JOB)
    assert allowed(job, binding_of("old")) == "a"


def test_task_of_a_removed_service_avoids_no_copy() -> None:
    assert restriction(pending(PAIR, 3), replace(binding_of("old"), is_released=True)) == ANYWHERE


@pytest.mark.parametrize(
    ("service", "others", "expected"),
    [
        (service_of("db", SRV), [directory_of("old")], "a"),
        (service_of("db", SRV), [directory_of("old", image="postgres:17@sha256:0")], "a"),
        (service_of("db", SRV), [directory_of("old", image="nginx@sha256:0")], "abc"),
        (service_of("db", SRV), [directory_of("old", slot=0)], "abc"),
        (service_of("db", SRV), [replace(directory_of("old"), node=NodeId("x"))], "x"),
        (constrained(service_of("db", SRV), "node.id!=a"), [directory_of("old")], "abc"),
        (service_of("db", SRV), [service_of("web"), directory_of("web")], "abc"),
        (service_of("db", SRV, labels=DECLARED), [service_of("web"), directory_of("web")], "a"),
        (service_of("db", SRV, labels=SHARED), [service_of("web"), directory_of("web")], "a"),
    ],
    ids=[
        "unknown image",
        "same program",
        "other program",
        "global",
        "removed node",
        "excluded node",
        "existing service",
        "declared as data",
        "declared as shared",
    ],
)
def test_replica_follows_a_host_path_only_to_its_own_or_declared_data(
    service: Service, others: list[Stored], expected: str
) -> None:
    assert allowed(service, *others) == expected


def test_derived_job_follows_a_host_path_to_its_parent_in_another_slot() -> None:
    path = structs.replace(SRV, is_read_only=True)
    job = service_of("job", path, mode=JOB, labels={JOB_OF_LABEL: "db"})
    assert allowed(job, service_of("db", SRV), directory_of("db", slot=2)) == "a"


def test_job_follows_a_host_path_to_the_data_of_its_own_name() -> None:
    job = service_of("job", SRV, mode=JOB, replicas=2)
    assert allowed(job, directory_of("job"), slot=2) == "a"


def test_reader_is_misplaced_away_from_a_volume_but_not_from_a_host_path() -> None:
    path = structs.replace(SRV, is_read_only=True)
    for mount, expected in ((READ_ONLY, True), (path, False)):
        reader = service_of("backup", mount)
        task = replace(task_of(reader, node=B), data=DIRECTORY)
        snapshot = snapshot_of(reader, binding_of("db", volume=mount.source))
        assert is_misplaced_reader(snapshot, task) is expected


def test_constraint_chooses_among_copies_but_does_not_rule_out_the_only_one() -> None:
    copies = (binding_of("old", 1, A), binding_of("older", 1, B))
    assert allowed(constrained(DB, "node.id==b"), *copies) == "b"
    assert allowed(constrained(DB, "node.id==b"), copies[0]) == "a"


def test_unknown_heir_is_told_the_last_user_of_each_copy() -> None:
    replicas = restriction(pending(DB), DB, binding_of("old", 2, A), binding_of("old", 3, B))
    assert (replicas.nodes, replicas.reason) == (set(), Reason.UNKNOWN_HEIR)
    assert "of old.2 on node host-a, old.3 on node host-b," in replicas.explanation
    agents = restriction(pending(DB), DB, binding_of("old", 0, A), binding_of("old", 0, B))
    assert "of old on node host-a, old on node host-b," in agents.explanation
