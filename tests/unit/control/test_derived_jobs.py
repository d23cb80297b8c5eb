"""A derived job and its parent never write to an at-most-one volume at the same time."""

from random import Random

import pytest

from cluster.control.batch import decide_all
from cluster.control.slots import is_live
from cluster.model.task import TaskState, restart_count
from cluster.state.volumes import all_bindings, may_be_running
from tests.support.seeds import seeds
from tests.unit.control.placements import serving
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("migrations")
APP = "service app volumes=data"
JOB = "service job mode=replicated-job restart=none label.hivewire.job-of=app"


def writers(world: World, command: str) -> list[str]:
    """Converge after a command, and return the running services. No step may have two writers."""
    assert world.handle(command) == ""
    while world.step():
        tasks = [it for it in world.tasks() if may_be_running(it)]
        assert sum(not it.spec.mounts[0].is_read_only for it in tasks) <= 1
    return [f"{it.service_name}@{it.node}" for it in world.tasks() if may_be_running(it)]


@pytest.fixture
def world() -> World:
    made = World()
    made.handle(f"cluster\nnode a\nnode b\n{APP}\nrun")
    return made


@pytest.mark.parametrize(
    "end", ["report job.1#1 complete", "report job.1#1 failed", "delete service job"]
)
def test_parent_pauses_while_its_job_writes_to_its_volume(world: World, end: str) -> None:
    assert writers(world, f"{JOB} volumes=data") == ["job@a"]
    assert writers(world, f"{APP} image=v2") == ["job@a"]
    assert writers(world, end) == ["app@a"]
    assert [it.owner for it in all_bindings(world.snapshot)] == ["app.1"]


@pytest.mark.parametrize("steps", range(6))
@pytest.mark.parametrize("fits", [True, False])
@pytest.mark.parametrize("is_job_first", [True, False])
def test_job_and_update_of_its_parent_both_finish(
    world: World, steps: int, *, fits: bool, is_job_first: bool
) -> None:
    job, update = f"{JOB} volumes=data{'' if fits else ' cpus=99'}", f"{APP} image=v2"
    world.handle(job if is_job_first else update)
    for _ in range(steps):
        world.step()
    world.handle(update if is_job_first else job)
    world.handle("run")
    if fits:
        assert [it.service_name for it in world.tasks() if may_be_running(it)] == ["job"]
        assert writers(world, "report job.1#1 complete") == ["app@a"]
    (task,) = filter(may_be_running, world.tasks())
    assert (task.spec.image, task.status.state) == ("v2", TaskState.RUNNING)


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize("replicas", [1, 2])
def test_job_runs_in_whichever_order_the_tasks_of_its_parent_stop(seed: int, replicas: int) -> None:
    rng = Random(seed)
    for _ in range(20):
        world = World()
        world.handle(f"cluster\nnode a\nnode b\n{APP} replicas={replicas}\nrun")
        world.handle(f"{APP} replicas={replicas} image={rng.choice(('v1', 'v2'))}")
        job_step = rng.randrange(8)
        for step in range(20):
            if step == job_step:
                world.handle(f"{JOB} volumes=data")
            world.step(is_delayed=lambda _: rng.random() < 0.5)
        world.handle("run")
        assert [it.service_name for it in world.tasks() if may_be_running(it)] == ["job"]


def test_job_runs_after_the_removal_of_the_job_before_it(world: World) -> None:
    other = JOB.replace("job", "other", 1)
    world.handle(f"{APP} replicas=2\nrun\n{JOB} volumes=data\nrun\n{other} volumes=data\nrun")
    assert writers(world, "delete service job") == ["other@a"]


@pytest.mark.parametrize("fault", ["state=down", "hung=/data"])
def test_replica_resumes_while_its_job_waits_for_a_failed_node(world: World, fault: str) -> None:
    world.handle(f"{APP} replicas=2\nrun\nnode b {fault}\n{JOB} volumes=data")
    while world.step(is_delayed=lambda it: it.node == "b"):
        pass
    running = [it for it in world.tasks() if may_be_running(it) and is_live(it)]
    assert [(it.service_name, it.node) for it in running] == [("app", "a")]


def test_replica_resumes_while_its_job_waits_for_a_removed_node(world: World) -> None:
    world.handle(f"{APP} replicas=2")
    assignment = decide_all(world.snapshot, world.now, world.rng)
    world.handle("remove b")
    world.apply(assignment)
    world.handle(f"{JOB} volumes=data\norchestrate\nreport app.1#1 shutdown\norchestrate\nallocate")
    assert "assign app.1#2 a" in world.handle("schedule")


@pytest.mark.parametrize("steps", range(3))
def test_job_runs_before_an_update_once_the_disk_no_longer_hangs(world: World, steps: int) -> None:
    world.handle(f"node a hung=/data\n{APP} image=v2")
    for _ in range(steps):
        world.step()
    world.handle(f"{JOB} volumes=data")
    while world.step(is_delayed=lambda _: True):
        pass
    world.handle("node a\nrun")
    assert [it.service_name for it in world.tasks() if may_be_running(it)] == ["job"]


def test_job_names_the_stopping_task_that_it_waits_for(world: World) -> None:
    (parent,) = world.tasks()
    output = world.handle(f"{JOB} volumes=data\ndecide")
    reason = f"waiting for node a to confirm that task {parent.id} has stopped"
    assert f"status job.1#1 PENDING (no suitable node (volume data is on node a; {reason}" in output


def test_job_waits_for_a_standby_that_may_yet_start(world: World) -> None:
    world.handle(f"{APP} restart=none\nrun\n{APP} restart=none image=v2\ndecide")
    world.handle(f"{JOB} volumes=data\ndecide")
    assert world.handle("report app.1#2 failed") == ""
    assert "assign job" not in world.handle("schedule")


def test_parent_of_a_finished_job_waits_for_a_removed_writer(world: World) -> None:
    world.handle(f"{JOB} volumes=data\nrun\nreport job.1#1 complete\n{APP} replicas=0\nrun")
    world.handle("service old volumes=data\nrun\ndelete service old")
    assert "waiting for node a" in world.handle(f"{APP}\ndecide")
    assert writers(world, "run") == ["app@a"]


def test_parent_resumes_while_an_unrelated_service_is_being_removed(world: World) -> None:
    world.handle(f"service web\nrun\ndelete service web\n{JOB} volumes=data cpus=99")
    while world.step(is_delayed=lambda it: it.service == "web"):
        pass
    assert serving(world, "app") == "a"


def test_job_does_not_wait_for_a_canceled_standby(world: World) -> None:
    world.handle(f"{APP} image=v2\ndecide\n{JOB} volumes=data")
    while world.step(is_delayed=lambda it: it.standby_for is not None):  # it is still pulling
        pass
    running = [it for it in world.tasks() if it.status.state is TaskState.RUNNING]
    assert [it.service_name for it in running] == ["job"]


def test_parent_resumes_if_no_node_fits_its_job(world: World) -> None:
    assert writers(world, f"{JOB} volumes=data cpus=99") == ["app@a"]
    (job,) = (it for it in world.tasks() if it.service_name == "job")
    assert "app.1 on node a is using the volume, and is not being stopped" in job.status.error


def test_parent_resumes_without_a_restart_if_it_fails_while_it_stops(world: World) -> None:
    world.handle(f"{JOB} volumes=data\ndecide\nreport app.1#1 failed\nrun")
    assert writers(world, "report job.1#1 complete") == ["app@a"]
    assert [restart_count(it) for it in world.tasks() if is_live(it)] == [0]


def test_reading_job_runs_beside_its_parent(world: World) -> None:
    assert writers(world, f"{JOB} volumes=data:ro") == ["app@a", "job@a"]


def test_second_job_waits_for_the_first(world: World) -> None:
    writers(world, f"{JOB} volumes=data")
    assert writers(world, f"{JOB.replace('job', 'other', 1)} volumes=data") == ["job@a"]
    assert writers(world, "report job.1#1 complete") == ["other@a"]


def test_job_never_rebinds_a_replica_to_another_replicas_node(world: World) -> None:
    world.handle(f"{APP} replicas=2\nrun")
    before = list(all_bindings(world.snapshot))
    world.handle(f"{JOB} volumes=data constraints=node.id==b\nrun")
    assert list(all_bindings(world.snapshot)) == before
