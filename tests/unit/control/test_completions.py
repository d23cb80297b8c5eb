"""A replica that has completed does not run again until its spec changes."""

from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.api.admin.volume_moves import _starting
from cluster.control.slots import (
    completed_replicas,
    exited_replicas,
    has_completed,
    is_live,
    is_outdated,
)
from cluster.model.container import HealthCheck
from cluster.model.protocol_level import LEVEL
from cluster.model.task import TaskState
from cluster.state.changes import PutTask, ReportStatus
from tests.unit.control.found_problems import kinds, world_of
from tests.unit.control.world import World

COMPOSE = "label.com.docker.stack.defaults=compose"
UNRECORDED = f"restart=on-failure {COMPOSE}"
SEED = f"{UNRECORDED} label.com.docker.stack.purpose=one-off"
SERVER = f"{UNRECORDED} label.com.docker.stack.purpose=server"
COMPLETE = "report seed.1#1 complete"
EVENTS = (
    "node a", "node a availability=drain", "node a state=down", "node a state=disconnected",
    "remove a", "cluster history=0", "service seed {}",
)  # fmt: skip


def started(options: str, level: int = LEVEL) -> World:
    world = world_of(f"node a\nservice seed {options}\nrun\nnode b")
    world.snapshot = replace(world.snapshot, level=level)
    return world


def live(world: World) -> list[str]:
    return [task.id for task in world.tasks() if is_live(task)]


@pytest.mark.promise("completed-once")
@pytest.mark.parametrize(
    "options",
    [SEED, UNRECORDED, f"{SEED} volumes=data", "restart=none", f"{SEED} mode=replicated-job"],
)
@given(events=st.lists(st.sampled_from(EVENTS), max_size=6))
@example(events=["remove a"])
def test_completed_replica_never_runs_again(options: str, events: list[str]) -> None:
    world = started(options)
    for event in (COMPLETE, *events):
        world.handle(f"{event.format(options)}\nrun")
        world.now += 100_000
        world.run()
        assert [task.status.state for task in world.tasks()] == [TaskState.COMPLETE]
        assert "replica" not in kinds(world)


def test_node_removal_is_applied_as_by_older_managers_during_an_upgrade() -> None:
    world = started(SEED, level=1)
    world.handle(f"{COMPLETE}\nremove a")
    assert [task.status.state for task in world.tasks()] == [TaskState.ORPHANED]


@pytest.mark.promise("completed-once")
@pytest.mark.parametrize("history", [0, 5])
@pytest.mark.parametrize(
    ("options", "meanwhile"),
    [
        ("volumes=data", "node a state=down\nrun\nnode a"),
        ("", "node a availability=drain\ndecide"),
        ("", "node a availability=drain\ndecide\nreport seed.1#2 ready\ndecide"),
        ("volumes=data", "node a availability=drain\ndecide\nat 9999\ndecide"),
    ],
    ids=["down", "moving", "stopping", "evicted"],
)
def test_late_completion_cancels_the_successor(options: str, meanwhile: str, history: int) -> None:
    world = started(f"{SEED} {options}")
    script = f"cluster history={history}\n{meanwhile}\n{COMPLETE}\nrun\nnode a\nat 99999\nrun"
    assert "Error" not in world.handle(script)
    assert not live(world)
    assert not kinds(world)


@pytest.mark.parametrize("event", ["report seed.1#1 failed", "node a availability=drain"])
def test_server_runs_again_after_a_failure_or_a_drain(event: str) -> None:
    world = started(SEED)
    before = live(world)
    world.handle(f"{event}\nrun\nat 10\nrun")
    assert live(world) not in ([], before)


@pytest.mark.parametrize("options", [SEED, UNRECORDED])
def test_update_runs_once_more_and_is_not_rolled_back(options: str) -> None:
    world = started(options)
    world.handle(f"{COMPLETE}\nservice seed {options} image=y update=action:rollback\nrun")
    assert "update completed" in world.handle("report seed.1#2 complete\ndecide")
    assert not live(world)


@pytest.mark.parametrize("event", ["run", COMPLETE])
def test_compose_defaults_replace_no_task_of_an_earlier_deployment(event: str) -> None:
    world = started("restart=any")
    world.handle(f"{event}\nservice seed {SEED}\nrun\nat 99\nrun")
    assert len(world.tasks()) == 1


def test_server_of_an_earlier_deployment_runs_again_after_status_0() -> None:
    world = started("restart=any")
    world.handle(f"service seed {SEED}\nrun\nat 50\n{COMPLETE}\nrun\nat 99\nrun")
    assert live(world)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (SEED, ""),
        ("restart=on-failure", ""),
        (f"restart=none {COMPOSE}", ""),
        (UNRECORDED, "purpose-unknown"),
        (SERVER, "server-completed"),
        (f"{SERVER} mode=global", "server-completed"),
        (f"{SEED} ports=80:80/tcp/host", "server-completed"),
    ],
)
def test_status_0_is_a_problem_unless_a_one_off_task_is_declared(
    options: str, expected: str
) -> None:
    world = world_of(f"node a\nservice seed {options}\nrun")
    (task,) = world.tasks()
    world.apply([ReportStatus(task.id, task.node, replace(task.status, state=TaskState.COMPLETE))])
    world.handle("run\nat 999\nrun")
    assert kinds(world) == expected
    assert not live(world)


@pytest.mark.parametrize(("condition", "runs"), [("none", 1), ("any", 2)])
def test_new_restart_condition_repeats_a_replica_only_if_it_is_any(
    condition: str, runs: int
) -> None:
    world = started(SERVER)
    world.handle(f"{COMPLETE}\nservice seed restart={condition} {COMPOSE}\nrun\nat 99\nrun")
    assert len(world.tasks()) == runs


def test_update_of_a_server_that_exits_with_status_0_is_rolled_back() -> None:
    world = started(SERVER)
    world.handle(f"service seed {SERVER} image=y update=action:rollback\nrun")
    assert "rolled back" in world.handle("report seed.1#2 complete\ndecide")


@pytest.mark.parametrize(
    ("options", "age_s", "expected"),
    [(SEED, 60, "replica-slow"), (SEED, 310, "replica-stuck"), ("", 60, "replica-stuck")],
)
def test_failed_check_is_no_error_in_the_start_period(
    options: str, age_s: int, expected: str
) -> None:
    world = world_of(f"node a\nservice seed {options}\ndecide\nat {age_s}")
    (task,) = world.tasks()
    status = replace(task.status, state=TaskState.STARTING, error="health check failed", pid=7)
    world.apply([ReportStatus(task.id, task.node, status)])
    assert kinds(world) == expected


def test_short_start_period_of_a_compose_service_is_extended() -> None:
    world = world_of(f"node a\nservice seed {SEED}\ndecide\nat 60")
    (task,) = world.tasks()
    spec = replace(task.spec, health=HealthCheck(start_period_s=5.0))
    status = replace(task.status, state=TaskState.STARTING, error="health check failed", pid=7)
    world.apply([PutTask(replace(task, spec=spec)), ReportStatus(task.id, task.node, status)])
    assert kinds(world) == "replica-slow"


@pytest.mark.parametrize(("options", "is_awaited"), [(SEED, False), (SERVER, True)])
def test_volume_move_succeeds_after_status_0_only_for_a_one_off_task(
    options: str, *, is_awaited: bool
) -> None:
    world = started(options)
    users = world.tasks()
    world.handle(COMPLETE)
    assert bool(_starting(world.snapshot, users)) is is_awaited


@pytest.mark.parametrize(
    ("mode", "restart", "runs_again"),
    [
        ("replicated", "on-failure", False),
        ("replicated", "any", True),
        ("replicated-job", "on-failure", True),
    ],
)
def test_new_restart_policy_repeats_only_a_job_or_a_replica_that_must_keep_running(
    mode: str, restart: str, runs_again: bool
) -> None:
    world = started(f"mode={mode} restart=none")
    world.handle(f"{COMPLETE}\nrun\nservice seed mode={mode} restart={restart}\nrun")
    assert bool(live(world)) is runs_again


def test_compose_service_gets_a_restart_policy_other_than_its_default() -> None:
    world = started(COMPOSE)
    before = live(world)
    world.handle(f"service seed {COMPOSE} restart=none\nrun")
    assert live(world) not in (before, [])


def test_service_has_completed_only_when_all_of_its_replicas_have() -> None:
    world = started(f"{SEED} replicas=2")
    (service,) = world.snapshot.services.values()
    for slot in (1, 2):
        assert not has_completed(world.snapshot, service)
        world.handle(f"report seed.{slot}#1 complete\nrun")
        assert len(completed_replicas(world.snapshot, service)) == slot
    assert has_completed(world.snapshot, service)


@pytest.mark.parametrize("options", ["", SERVER, "restart=none mode=replicated-job"])
def test_exit_of_a_server_or_a_job_is_no_completed_replica(options: str) -> None:
    world = started(options)
    world.handle(COMPLETE)
    (service,) = world.snapshot.services.values()
    assert not completed_replicas(world.snapshot, service)
    assert not has_completed(world.snapshot, service)


@pytest.mark.parametrize("before", ["any", "none"])
def test_running_task_is_replaced_for_a_new_restart_policy(before: str) -> None:
    world = started(f"restart={before}")
    tasks = live(world)
    world.handle("service seed restart=on-failure\nrun")
    assert live(world) not in (tasks, [])


@pytest.mark.parametrize(
    ("options", "event"),
    [("restart=any", "at 1"), (SEED, f"service seed {SEED} image=y\ndecide")],
    ids=["restarting", "updated"],
)
def test_replica_does_not_count_as_exited_if_it_runs_again(options: str, event: str) -> None:
    world = started(options)
    world.handle(f"{COMPLETE}\n{event}")
    (service,) = world.snapshot.services.values()
    assert not exited_replicas(world.snapshot, service)


def test_completed_task_of_a_job_is_outdated_by_a_new_restart_policy() -> None:
    """Clients would otherwise take it for the result of the run that the update starts."""
    world, job = World(), "service seed mode=replicated-job"
    world.handle(f"cluster\nnode a\n{job} restart=none\nrun\n{COMPLETE}\n{job} restart=on-failure")
    (service,) = world.snapshot.services.values()
    (task,) = world.tasks()
    assert is_outdated(service, task)
