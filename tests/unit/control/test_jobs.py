"""The runs of scheduled jobs, and the final states of other jobs."""

import pytest

from cluster.control import batch, jobs
from cluster.control.incremental import IncrementalBatch
from cluster.control.orchestrator import failed_job_task
from cluster.formats.engine_api.service_spec import JOB_RESTARTS_MAX, read_service_spec
from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId, ServiceId
from cluster.model.service import RunResult, Service
from cluster.model.task import TaskState, is_ended
from cluster.model.volume import VolumeMove
from cluster.state.changes import BeginMove, DeleteTask, PutService, SetDesiredState
from tests.unit.control.job_world import HOUR, JOB, JobWorld
from tests.unit.control.world import START

FIRST = HOUR - START % HOUR
"""The scenario time at which an hourly job is first due."""


def due(number: int, late_s: float = 0) -> str:
    return f"at {FIRST + number * HOUR + late_s}"


def test_job_runs_only_when_it_is_due() -> None:
    world = JobWorld()
    world.play(due(0, -1))
    assert (world.states(), world.problems(), world.handle("wakeup")) == ("", "", "1.0")
    world.play(due(0), "report j.1#1 COMPLETE", due(1, -1))
    assert (world.states(), world.problems()) == ("COMPLETE", "")
    assert world.job.runs.succeeded_at == START + FIRST


def test_leader_notices_a_clock_step_before_the_run_is_late() -> None:
    assert float(JobWorld().handle("wakeup")) < jobs.LATE_S


@pytest.mark.promise("scheduled-runs")
@pytest.mark.parametrize(("missed", "states"), [("one", "RUNNING"), ("skip", "")])
def test_outage_of_three_periods_causes_one_run_or_none(missed: str, states: str) -> None:
    world = JobWorld(f"{JOB} label.hivewire.schedule.missed={missed}")
    world.play(due(2, 600))
    assert (world.states(), world.problems()) == (states, "")
    if states:
        world.play("report j.1#1 COMPLETE")
        assert world.states() == "COMPLETE"
    world.play(due(3, 5))
    assert world.states().endswith("RUNNING")


@pytest.mark.promise("scheduled-runs")
def test_update_starts_no_run_and_keeps_the_current_one() -> None:
    world = JobWorld()
    world.play(f"{JOB} image=y", due(0), f"{JOB} image=z")
    assert world.handle("tasks") == "j.1#1 RUNNING node=a y"
    world.play("report j.1#1 COMPLETE", f"{JOB} image=y")
    assert world.states() == "COMPLETE"


def test_new_schedule_does_not_make_up_for_earlier_times() -> None:
    world = JobWorld(JOB.replace("@hourly", "@yearly"))
    world.play(due(5, 1), JOB)
    assert world.states() == ""


def test_update_from_an_older_snapshot_keeps_the_current_run() -> None:
    world = JobWorld()
    before = world.job
    world.play(due(0))
    world.apply([PutService(before, expect=before.meta.version)])
    world.run()
    assert world.states() == "RUNNING"


def test_clock_that_was_ahead_neither_stops_the_job_nor_repeats_a_run() -> None:
    world = JobWorld()
    world.play(due(2), "report j.1#1 COMPLETE", due(0, 60), due(1), "report j.1#2 COMPLETE", due(2))
    assert world.states() == "COMPLETE COMPLETE"


def test_due_time_is_skipped_while_the_previous_run_is_active() -> None:
    world = JobWorld()
    world.play(due(0), due(1))
    assert (world.states(), world.problems()) == ("RUNNING", "job-overdue")
    with pytest.raises(ConflictError, match="has not ended"):
        world.start_now()
    world.play("report j.1#1 COMPLETE")
    assert (world.states(), world.problems()) == ("COMPLETE", "")


def test_concurrent_starts_create_one_task() -> None:
    world = JobWorld()
    world.handle(due(0))
    scheduled = batch.decide_all(world.snapshot, world.now, world.rng)
    world.apply([jobs.start_now(world.snapshot, world.job, world.now, world.rng)])
    world.apply(scheduled)
    assert len(world.tasks()) == 1


@pytest.mark.promise("job-failures")
@pytest.mark.parametrize("state", ["FAILED", "REJECTED", "SHUTDOWN"])
def test_failure_is_a_problem_until_a_run_succeeds(state: str) -> None:
    world = JobWorld()
    world.play("cluster history=0", due(0), f"report j.1#1 {state}", due(0, 900))
    assert (world.states(), world.problems()) == (state, "job-failed")
    world.start_now()
    assert (world.states(), world.problems()) == ("RUNNING", "job-failed")
    world.play("report j.1#2 COMPLETE")
    assert world.problems() == ""


def test_run_on_a_lost_node_blocks_the_job_until_the_node_is_removed() -> None:
    world = JobWorld()
    world.play(due(0), "node b", "node a state=down", due(1))
    assert (world.states(), world.problems()) == ("RUNNING", "job-stuck")
    world.play("remove a")
    assert (world.states(), world.problems()) == ("ORPHANED", "job-failed")
    world.play(due(2))
    assert world.handle("tasks") == "j.1#2 RUNNING node=b"


def test_pending_run_is_a_problem_and_starts_when_it_can() -> None:
    world = JobWorld()
    world.play("node a availability=drain", due(0), due(0, 60))
    assert (world.states(), world.problems()) == ("PENDING", "job-stuck")
    world.play("node a")
    assert (world.states(), world.problems()) == ("RUNNING", "")


@pytest.mark.parametrize("is_updated", [True, False])
def test_pending_run_ends_with_an_update_or_a_stop(*, is_updated: bool) -> None:
    world = JobWorld(f"{JOB} cpus=9")
    world.play(due(0))
    if not is_updated:
        world.apply([SetDesiredState(world.tasks()[0].id, TaskState.SHUTDOWN)])
    world.play(JOB if is_updated else "run")
    assert (world.states(), world.problems()) == ("SHUTDOWN", "job-failed")


def test_drain_stops_a_run_at_its_timeout() -> None:
    world = JobWorld()
    world.play(due(0), "node b", "node a availability=drain", due(0, 299))
    assert world.states() == "RUNNING"
    world.play(due(0, 301))
    assert (world.states(), world.problems()) == ("SHUTDOWN", "job-failed")


def test_volume_move_stops_a_run_without_repeating_it() -> None:
    world = JobWorld(f"{JOB} volumes=data")
    world.play(due(0), "node b")
    move = VolumeMove("m", ("data",), NodeId("a"), NodeId("b"), "b")
    world.apply([BeginMove(move)])
    world.run()
    assert (world.states(), world.problems()) == ("SHUTDOWN", "job-failed")


def test_history_keeps_the_recent_runs() -> None:
    world = JobWorld()
    for number in range(8):
        world.play(due(number), f"report j.1#{number + 1} COMPLETE")
    assert world.handle("tasks").split()[::4] == [f"j.1#{it}" for it in range(4, 9)]


@pytest.mark.promise("job-failures")
@pytest.mark.parametrize("state", ["FAILED", "REJECTED"])
def test_failing_job_gives_up(state: str) -> None:
    template = {"ContainerSpec": {"Image": "x"}}
    spec = read_service_spec({"Name": "j", "Mode": {"ReplicatedJob": {}}, "TaskTemplate": template})
    world = JobWorld("node b")
    world.apply([PutService(Service(ServiceId("j"), spec))])
    world.run()
    for attempt in range(1, JOB_RESTARTS_MAX + 2):
        assert failed_job_task(world.snapshot, world.job, world.now) is None
        world.play(f"report j.1#{attempt} {state}", f"at {attempt * 10}")
    assert all(is_ended(task.status.state) for task in world.tasks())
    assert failed_job_task(world.snapshot, world.job, world.now) == world.tasks()[-1].id


@pytest.mark.promise("job-failures")
@pytest.mark.parametrize("event", ["remove a", "node a state=down", "report j.1#1 SHUTDOWN"])
def test_job_without_restarts_fails_with_its_node(event: str) -> None:
    world = JobWorld("service j mode=replicated-job restart=none")
    world.play("node b")
    assert failed_job_task(world.snapshot, world.job, world.now) is None
    world.play(event)
    (task,) = world.tasks()
    assert failed_job_task(world.snapshot, world.job, world.now) == task.id
    assert world.problems() in ("replica-failed", "replica-lost")


def test_tasks_from_before_the_schedule_are_stopped() -> None:
    world = JobWorld("service j mode=replicated-job restart=none")
    assert world.states() == "RUNNING"
    world.play(JOB)
    assert world.states() == "SHUTDOWN"


def test_manual_job_needs_no_wakeup() -> None:
    assert JobWorld(JOB.replace("@hourly", "manual")).handle("wakeup") == "None"


def test_result_of_a_failed_run_has_the_error_of_its_task() -> None:
    world = JobWorld()
    world.play(due(0), "report j.1#1 FAILED error=disk-full")
    assert world.job.runs.result == RunResult(world.now, "disk-full")


def test_run_whose_task_was_deleted_fails_and_does_not_block_the_next() -> None:
    world = JobWorld()
    world.play(due(0))
    world.apply([DeleteTask(world.tasks()[0].id)])
    world.run()
    assert world.job.runs.result == RunResult(world.now, "it was stopped")
    world.play(due(1))
    assert world.states() == "RUNNING"


def test_backup_that_reads_an_empty_volume_is_stopped_and_fails() -> None:
    world = JobWorld(f"{JOB} volumes=data:ro")
    world.play(due(0), "node b")
    loops = IncrementalBatch(world.rng)
    assert loops.decide(world.snapshot, world.now) == []

    world.handle("service db volumes=data constraints=node.id==b")
    while changes := loops.decide(world.snapshot, world.now):
        world.apply(changes)

    assert world.tasks()[-1].desired_state is TaskState.SHUTDOWN
    world.run()
    assert (world.states(), world.problems()) == ("RUNNING SHUTDOWN", "job-failed")


def test_run_is_the_newest_task_even_if_the_clock_was_set_back() -> None:
    world = JobWorld()
    world.play(due(2), "report j.1#1 COMPLETE", due(0, 60))
    world.start_now()
    first, second = world.tasks()
    assert second.meta.created_at >= first.meta.created_at
