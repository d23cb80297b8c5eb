"""Tests of rolling moves, caused by a drain or by a constraint that a node no longer meets."""

from random import Random

import pytest

from cluster.control.batch import decide_all
from cluster.control.incremental import IncrementalBatch
from cluster.model.service import UpdateState, UpdateStatus
from cluster.model.task import UNHEALTHY, Reason, TaskState, TaskStatus, is_ended
from cluster.state.changes import ReportStatus, SetUpdateStatus
from cluster.state.volumes import may_be_running
from tests.support.seeds import seeds
from tests.unit.control.placements import on_node_a, serving
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("task-moves")
DRAIN = "node a availability=drain"
ORDERS = ["start-first", "stop-first"]


@pytest.mark.parametrize("cause", [f"{DRAIN} label.ok=1", "node a"])
@pytest.mark.parametrize("parallelism", [1, 2])
@pytest.mark.parametrize("order", ORDERS)
def test_move_follows_order_and_parallelism(cause: str, parallelism: int, order: str) -> None:
    world = on_node_a(
        "service web replicas=4 restart=none constraints=node.labels.ok==1 "
        f"update=order:{order},parallelism:{parallelism}"
    )
    world.handle(cause)
    counts = {4}
    while world.step():
        counts.add(len(serving(world)))
    assert counts == {4, 4 + parallelism if order == "start-first" else 4 - parallelism}
    assert serving(world) == "bbbb"
    assert all(it.update_status is None for it in world.snapshot.services.values())


def test_replica_that_is_not_restarted_delays_no_move() -> None:
    world = on_node_a("service web replicas=2 restart=none")
    world.handle(f"report web.1#1 failed\n{DRAIN}\nrun")
    assert serving(world) == "b"


def test_drain_moves_an_outdated_task_for_which_no_update_is_running() -> None:
    """No update would ever take it off the node."""
    world = on_node_a("service web replicas=2")
    world.handle("service web replicas=2 image=v2")
    (service,) = world.snapshot.services.values()
    completed = UpdateStatus(UpdateState.COMPLETED, 0.0, "update completed")
    world.apply([SetUpdateStatus(service.id, completed, service.update_status)])
    world.handle(DRAIN)
    while world.step():
        assert len(serving(world)) >= 1
    assert serving(world) == "bb"


def test_move_does_not_overtake_the_monitoring_of_an_update() -> None:
    world = on_node_a("service web replicas=2")
    world.handle(f"service web replicas=2 image=v2\n{DRAIN}\nrun")
    assert serving(world) == "ba"
    world.handle("at 10\nrun")
    assert serving(world) == "bb"


def test_update_begins_with_the_replica_that_must_move() -> None:
    world = on_node_a("service web")
    world.handle("service web replicas=2\nrun\nnode b availability=drain")
    world.handle("service web replicas=2 image=v2\nrun")
    assert serving(world) == "aa"


def test_move_waits_for_the_update_delay_after_a_standby_was_replaced() -> None:
    world = on_node_a("service web replicas=2 update=delay:20")
    world.handle(f"{DRAIN}\ndecide\nreport web.1#2 ready\ndecide\nnode c")
    world.handle("remove b\nreport web.1#1 shutdown\nrun")
    assert serving(world) == "ca"


def test_failure_pauses_the_update_of_a_replica_that_crashed_after_a_move() -> None:
    world = on_node_a("service web")
    world.handle(f"{DRAIN}\nrun\nreport web.1#2 failed\nat 1\nservice web image=v2\ndecide")
    assert "PAUSED" in world.handle("report web.1#3 failed\ndecide")


def test_move_waits_for_the_update_delay() -> None:
    world = on_node_a("service web replicas=2 update=delay:20")
    assert world.handle(f"{DRAIN}\nrun\nwakeup") == "20.0"
    assert serving(world) == "ba"


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(("label", "seconds"), [("", 300), ("label.hivewire.drain-timeout=9s", 9)])
def test_tasks_that_cannot_move_stop_at_the_deadline_except_the_last(
    order: str, label: str, seconds: int
) -> None:
    world = on_node_a(f"service web replicas=2 restart=none update=order:{order} {label}")
    assert world.handle(f"node b availability=pause\n{DRAIN}\nrun\nwakeup") == f"{seconds}.0"
    assert serving(world) == "aa"
    world.handle(f"at {seconds}\nrun")
    assert serving(world) == "a"
    world.handle("at 9000\nrun")
    assert serving(world) == "a"
    world.handle("node b")
    while world.step():
        assert serving(world) or order == "stop-first"
    assert serving(world) == "bb"


@pytest.mark.parametrize("order", ORDERS)
def test_only_replica_outlasts_the_deadline_and_moves_later(order: str) -> None:
    world = on_node_a(f"service web update=order:{order}")
    world.handle(f"node b availability=pause\n{DRAIN}\nrun\nat 300\nrun")
    assert serving(world) == "a"
    world.handle("node b\nrun")
    assert serving(world) == "b"


def test_deadline_stops_all_replicas_if_another_node_serves() -> None:
    world = on_node_a("service web replicas=2")
    world.handle("service web replicas=3\nrun")
    world.handle(f"node b availability=pause\n{DRAIN}\nrun\nat 300\nrun")
    assert serving(world) == "b"


def test_drain_timeout_of_zero_stops_the_last_replica() -> None:
    world = on_node_a("service web label.hivewire.drain-timeout=0s")
    world.handle(f"node b availability=pause\n{DRAIN}\nrun")
    assert serving(world) == ""


@pytest.mark.parametrize("order", ORDERS)
def test_activating_the_node_cancels_the_move(order: str) -> None:
    world = on_node_a(f"service web replicas=2 update=order:{order}")
    world.handle(f"{DRAIN}\ndecide\nnode a\nrun")
    assert serving(world) == "aa"


@pytest.mark.parametrize("order", ORDERS)
def test_failed_move_causes_no_rollback_and_uses_no_restart_attempt(order: str) -> None:
    web = f"service web attempts=1 update=action:rollback,order:{order}"
    world = on_node_a(web, "run", f"{web} image=v2")  # still within the monitoring period
    log = world.handle(f"{DRAIN}\ndecide\nreport web.1#3 rejected\ndecide")
    assert "ROLLBACK" not in log
    assert serving(world) == "a"
    world.handle("at 10\nrun\nat 20\nrun\nreport web.1#4 failed\nat 30\nrun")
    assert serving(world) == "b"


def test_move_keeps_the_old_spec_while_an_update_is_paused() -> None:
    world = on_node_a("service web image=v1")
    world.handle(f"service web image=bad\ndecide\nreport web.1#2 rejected\nrun\n{DRAIN}\nrun")
    assert world.handle("tasks").endswith("RUNNING node=b v1")


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_global_task_returns_with_the_old_spec_while_an_update_is_paused(order: str) -> None:
    world, service = World(), f"service web mode=global update=order:{order}"
    world.handle(f"cluster\nnode a\n{service} image=v1\nrun\nat 1")
    world.handle(f"{service} image=bad\ndecide\nreport web.a#2 rejected\nrun\n{DRAIN}\nrun")
    assert world.handle("node a\nrun\ntasks").endswith("web.a#3 RUNNING node=a v1")


def test_task_that_completes_during_its_move_is_not_run_again() -> None:
    world = on_node_a("service web restart=on-failure")
    world.handle(f"{DRAIN}\ndecide\nreport web.1#1 complete\nrun")
    assert serving(world) == ""


@pytest.mark.parametrize("availability", ["drain", "pause"])
@pytest.mark.parametrize("event", ["report db.1#1 failed", "service db volumes=data image=v2"])
def test_bound_task_restarts_on_its_inactive_node(availability: str, event: str) -> None:
    world = on_node_a("service db volumes=data")
    world.handle(f"node a availability={availability}\nrun\n{event}\nat 999\nrun")
    assert "db.1#2 RUNNING node=a" in world.handle("tasks")


def test_bound_task_keeps_running_when_its_node_loses_a_label() -> None:
    world = on_node_a("service db volumes=data constraints=node.labels.ok==1")
    assert world.handle("node a\nat 999\nrun\ntasks") == "db.1#1 RUNNING node=a"


def test_global_task_stops_after_the_replicas_have_left() -> None:
    world = on_node_a("service web", "service db volumes=data", "service logs mode=global")
    world.handle(f"run\n{DRAIN}\ndecide\nreport web.1#2 ready\ndecide")
    loops = IncrementalBatch(world.rng)
    assert not loops.decide(world.snapshot, world.now)
    assert serving(world, "logs") == "ab"
    world.handle("report web.1#1 shutdown")
    world.apply(loops.decide(world.snapshot, world.now))
    assert serving(world, "logs") == "b"


def test_global_task_without_restart_policy_returns_after_a_drain() -> None:
    world = on_node_a("service web mode=global restart=none")
    world.handle(f"{DRAIN}\nrun\nnode a\nrun")
    assert serving(world) == "ab"


@pytest.mark.parametrize("mode", ["replicated-job", "global-job"])
def test_job_may_finish_until_the_deadline(mode: str) -> None:
    world = on_node_a(f"service web mode={mode} restart=on-failure")
    assert world.handle(f"{DRAIN}\nrun\nwakeup") == "300.0"
    assert "a" in serving(world)
    world.handle("at 300\nrun")
    assert serving(world) == "b"


@pytest.mark.parametrize("seed", [*seeds(5), 20, 45, 62, 247])
def test_random_drains_and_updates_keep_replicas_serving(seed: int) -> None:
    rng = Random(seed)
    order, action = rng.choice(ORDERS), rng.choice(["pause", "rollback"])
    web = (
        f"service web replicas=3 restart={rng.choice(['none', 'any'])} rollback=order:{order} "
        f"update=order:{order},action:{action} label.hivewire.drain-timeout=24h"
    )
    world = on_node_a(web)
    loops = IncrementalBatch(rng)
    for _ in range(150):
        node = f"node {rng.choice('abc')} availability={rng.choice(['active', 'drain'])}"
        world.handle(rng.choice([node, node, f"{web} image={rng.choice('xyz')}", *[""] * 12]))
        world.now += rng.choice([0.1, 3, 20])
        changes = loops.decide(world.snapshot, world.now)
        assert changes or not decide_all(world.snapshot, world.now, rng)
        world.apply(changes[: rng.randint(0, 5 * len(changes))])
        assert len(serving(world)) >= (3 if order == "start-first" else 2)
        for task in filter(may_be_running, world.tasks()):
            state = min(task.desired_state, TaskState.SHUTDOWN)
            can_fail = task.standby_for or order == "start-first"
            if can_fail and task.status.state is TaskState.ASSIGNED and rng.random() < 0.2:
                state = TaskState.REJECTED
            if state > task.status.state and rng.random() < 0.6:
                world.apply([ReportStatus(task.id, task.node, TaskStatus(state, world.now))])
    world.handle(f"{DRAIN}\nnode b\nnode c availability=drain")
    for _ in range(8):
        world.now += 10
        world.run()
    assert serving(world) == "bbb"
    assert sum(not is_ended(it.status.state) for it in world.tasks()) == 3


def test_move_continues_if_the_old_task_exits_after_the_new_one_has_started() -> None:
    world = on_node_a("service web restart=none update=order:start-first")
    world.handle(f"{DRAIN}\ndecide\nreport web.1#2 starting\nreport web.1#1 failed\nrun")
    assert serving(world) == "b"


def test_starting_replacement_is_kept_at_the_deadline() -> None:
    world = on_node_a("service web update=order:start-first")
    world.handle(f"{DRAIN}\ndecide\nreport web.1#2 starting\nat 300\nrun")
    assert world.handle("tasks").endswith("web.1#2 RUNNING node=b")


def test_failed_replacement_is_replaced_after_the_deadline_without_a_restart_policy() -> None:
    world = on_node_a("service web restart=none update=order:start-first")
    world.handle(f"{DRAIN}\ndecide\nat 299\nreport web.1#2 failed\ndecide\nat 300\nrun")
    assert serving(world) == "a"
    world.handle("at 305\nrun")
    assert serving(world) == "b"


def test_job_without_a_restart_policy_is_not_repeated_after_the_deadline() -> None:
    world = on_node_a("service web mode=replicated-job restart=none")
    world.handle(f"{DRAIN}\nrun\nat 300\nrun")
    assert [it.status.state for it in world.tasks()] == [TaskState.SHUTDOWN]


@pytest.mark.parametrize(("impaired", "expected"), [("b", "ab"), ("ab", "b")])
def test_unhealthy_replacement_displaces_only_an_unhealthy_task(
    impaired: str, expected: str
) -> None:
    world = on_node_a("service web update=order:start-first")
    world.handle(f"{DRAIN}\ndecide")
    status = TaskStatus(TaskState.RUNNING, world.now, UNHEALTHY, reason=Reason.UNHEALTHY)
    tasks = (it for it in world.tasks() if str(it.node) in impaired)
    world.apply([ReportStatus(it.id, it.node, status) for it in tasks])
    world.run()
    assert serving(world) == expected
