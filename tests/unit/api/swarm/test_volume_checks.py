"""The warnings and refusals that protect volumes, when services and nodes change."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cluster.api.admission.volume_checks import (
    bind_mount_warnings,
    bound_volume_warnings,
    check_unforced_removal,
    left_path_warnings,
    second_writer_warnings,
    shared_volume_warnings,
    split_volume_warnings,
    update_order_warnings,
)
from cluster.model.container import Mount, MountKind
from cluster.model.errors import FailedPreconditionError
from cluster.model.ids import NodeId, ServiceId
from cluster.model.label_names import JOB_OF_LABEL
from cluster.model.service import Service, ServiceSpec
from cluster.state.changes import PutService
from tests.unit.control.placements import DB, run
from tests.unit.control.world import World

A, B = NodeId("a"), NodeId("b")
SHARED = "label.hivewire.shared-volumes=true"
SINGLETON = "label.hivewire.at-most-one=true"


@pytest.fixture
def world() -> World:
    made = World()
    made.handle("cluster\nnode a\nnode b")
    return made


def spec_of(command: str) -> ServiceSpec:
    world = World()
    assert world.handle(command) == ""
    (service,) = world.snapshot.services.values()
    return service.spec


def with_host_path(command: str) -> ServiceSpec:
    spec = spec_of(command)
    return replace(spec, task=replace(spec.task, mounts=(Mount(MountKind.BIND, "/d", "/srv"),)))


@pytest.mark.parametrize(
    ("options", "is_warned"),
    [
        ("update=order:start-first", True),
        ("rollback=order:start-first", True),
        ("update=order:stop-first", False),
        (f"update=order:start-first {SHARED}", False),
    ],
)
def test_start_first_gets_a_warning_only_if_it_is_ignored(options: str, is_warned: bool) -> None:
    assert bool(update_order_warnings(spec_of(f"{DB} {options}"))) is is_warned


@pytest.mark.parametrize(
    ("options", "is_warned"),
    [
        ("replicas=2", True),
        ("replicas=1", False),
        ("replicas=2 max=1", False),
        ("replicas=2 mode=global", False),
        ("replicas=2 mode=replicated-job concurrent=1", False),
        ("replicas=2 mode=replicated-job concurrent=2", True),
        (f"replicas=2 {SHARED}", False),
        ("replicas=2 volumes=data:ro", False),
        ("replicas=2 volumes=data{{.Task.Slot}}", False),
    ],
)
def test_volume_gets_a_warning_if_two_tasks_may_write_to_it(options: str, is_warned: bool) -> None:
    assert bool(shared_volume_warnings(spec_of(f"{DB} {options}"))) is is_warned


@pytest.mark.parametrize(
    ("deployed", "options", "is_warned"),
    [
        ("replicas=2", SHARED, True),
        ("replicas=2", "", False),
        ("replicas=1", SHARED, False),
        ("mode=global", SHARED, False),
    ],
)
def test_shared_volume_gets_a_warning_if_replicas_have_separate_copies(
    world: World, deployed: str, options: str, is_warned: bool
) -> None:
    run(world, f"{DB} {deployed}")
    spec = spec_of(f"service web volumes=data {options}")
    assert bool(split_volume_warnings(spec, world.snapshot)) is is_warned


@pytest.mark.parametrize(
    ("deployed", "options", "is_warned"),
    [
        (DB, "", True),
        (DB, SHARED, False),
        (DB, "volumes=data:ro,dumps", False),
        (f"{DB} {SHARED}", "", False),
        (f"{DB} mode=replicated-job", "", False),
        (f"{DB} restart=none", "", True),
        (f"{DB} restart=none\nrun\nreport db.1#1 complete", "", False),
    ],
)
def test_second_server_on_a_volume_gets_a_warning(
    world: World, deployed: str, options: str, is_warned: bool
) -> None:
    run(world, deployed)
    spec = spec_of(f"service pg volumes=data {options}")
    assert bool(second_writer_warnings(spec, world.snapshot, [])) is is_warned
    assert not second_writer_warnings(spec, world.snapshot, ["db"])


def test_completed_task_is_a_second_writer_only_if_it_runs_again(world: World) -> None:
    seed = "service seed volumes=data restart=none"
    run(world, DB, seed, "report seed.1#1 complete")
    assert not second_writer_warnings(spec_of(seed), world.snapshot, [])
    assert second_writer_warnings(spec_of(f"{seed} image=v2"), world.snapshot, [])


def test_derived_job_warns_that_its_parent_is_stopped(world: World) -> None:
    run(world, DB)
    job = spec_of(f"service job volumes=data mode=replicated-job label.{JOB_OF_LABEL}=db")
    (warning,) = second_writer_warnings(job, world.snapshot, [])
    assert warning.startswith("service db is stopped while this job runs")


@pytest.mark.parametrize(
    ("options", "then", "is_warned"),
    [
        ("", "node a availability=drain", True),
        ("mode=global", "node a availability=drain", False),
        ("", "service db replicas=0\ndecide\nnode a availability=drain", False),
        ("", "node a", False),
    ],
)
def test_drain_warns_of_a_host_path_only_if_its_replica_moves(
    world: World, options: str, then: str, is_warned: bool
) -> None:
    spec = with_host_path(f"service db {options}")
    assert bool(bind_mount_warnings(spec)) is not spec.mode.is_global
    world.apply([PutService(Service(ServiceId("db"), spec))])
    world.handle(f"run\n{then}")
    assert bool(left_path_warnings(world.snapshot, world.snapshot.nodes[A])) is is_warned


def test_warning_of_a_node_lists_only_the_volumes_of_its_replicas(world: World) -> None:
    run(world, DB, "service agent mode=global volumes=cache")
    nodes = world.snapshot.nodes
    assert bound_volume_warnings(world.snapshot, nodes[A], "so") == [
        "node a holds the volumes data (db.1): so"
    ]
    assert not bound_volume_warnings(world.snapshot, nodes[B], "so")


@pytest.mark.parametrize(
    ("deployed", "reason"),
    [
        (f"{DB}\nrun\n{DB} replicas=0", r"holds the volumes data \(db.1\)"),
        (f"service db {SINGLETON}", "may still be running db.1"),
    ],
)
def test_lost_node_with_a_stateful_replica_is_removed_only_by_force(
    world: World, deployed: str, reason: str
) -> None:
    run(world, deployed, "node a state=down")
    with pytest.raises(FailedPreconditionError, match=reason):
        check_unforced_removal(world.snapshot, world.snapshot.nodes[A])


@pytest.mark.parametrize("deployed", ["service web", "service agent mode=global volumes=cache"])
def test_lost_node_without_a_stateful_replica_is_removed_without_force(
    world: World, deployed: str
) -> None:
    run(world, deployed, "node a state=down")
    check_unforced_removal(world.snapshot, world.snapshot.nodes[A])
