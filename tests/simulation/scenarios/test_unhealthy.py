"""A health check stops only a task that another one can replace. No update passes over the rest."""

import time

import pytest

from cluster.model.label_names import CONTAINER_NAME_LABEL
from cluster.runtime.base import Exec, ExecSpec, RunSpec
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster
from tests.support.remedies import Remedy, findings, remedied, wait_for_remedy

CHECK = "--health-cmd true --health-interval 2s --health-retries 2"
OWN_VOLUME = "--mount 'src=data{{.Task.Slot}},dst=/data'"
NO_SERVER = "--args 'sleep 99999'"
STALL_S = 45
FILE = """
services:
  db:
    image: app
    environment: [RELEASE=%s]
    healthcheck: {test: "%s", interval: 2s}
    volumes: [data:/data]
    deploy: {update_config: {failure_action: %s}}
volumes: {data: {}}
"""


class Database:
    """The service `app_db` on a single node, whose checks can be made to fail."""

    def __init__(self, world: World) -> None:
        self.m1 = SimulatedCluster.form(world, managers=1, workers=0)["m1"]
        self.stalled: set[str] = set()
        self.is_recovering = False
        """Whether the checks of all tasks fail."""
        self._file = world.root / "compose.yaml"
        runtime = world.machines["m1"].runtime
        execute = runtime.execute

        async def check(run_spec: RunSpec, spec: ExecSpec) -> Exec:
            if self.is_recovering or run_spec.task_id in self.stalled:
                return await execute(run_spec, ExecSpec(("sh", "-c", "echo recovering; exit 1")))
            return await execute(run_spec, ExecSpec(("sh", "-c", spec.command[-1])))

        pytest.MonkeyPatch().setattr(runtime, "execute", check)

    def create(self, options: str, check: str = CHECK) -> list[str]:
        self.m1.hivewire(f"service create --name app_db -p 8080:80 {check} {options} app")
        return self.live()

    def remove(self) -> None:
        self.m1.hivewire("service rm app_db")
        time.sleep(15)

    def update(self, options: str, status: int = 0) -> str:
        return self.m1.hivewire(f"service update {options} app_db", status=status)

    def deploy(self, release: int, check: str, action: str = "pause", status: int = 0) -> str:
        self._file.write_text(FILE % (release, check, action))
        return self.m1.hivewire(f"stack deploy -c {self._file} app", status=status)

    def live(self) -> list[str]:
        """Return the IDs of the tasks that have a process, oldest first."""
        return [it.id for it in self.m1.tasks("app_db") if it.state in ("starting", "running")]

    def responders(self) -> set[str]:
        return {self.m1.responding_task(8080) for _ in range(8)}

    def update_state(self) -> str:
        return self.m1.get("/services/app_db").text("UpdateStatus.State")


@pytest.mark.promise("readiness")
@simulated
def test_bound_replica_outlives_a_stall_and_serves_only_as_a_last_resort(world: World) -> None:
    db = Database(world)
    first, second = db.create(f"--replicas 2 {OWN_VOLUME}")
    db.stalled = {first}
    time.sleep(STALL_S)
    assert db.responders() == {second}
    assert "1/2" in db.m1.hivewire("service ls")
    assert "unhealthy container: exit code 1" in db.m1.hivewire("service ps --no-trunc app_db")

    db.m1.stop_daemon()
    db.m1.start_daemon()
    db.m1.wait_for_api()
    for _ in range(20):
        assert db.responders() == {second}
        time.sleep(0.5)

    db.stalled = {first, second}
    time.sleep(STALL_S)
    assert db.responders() == {first, second}
    assert "0/2" in db.m1.hivewire("service ls")
    with remedied(db.m1, "replica-unhealthy", "let a recovery finish"):
        assert [kind for kind, _ in findings(db.m1)] == ["replica-unhealthy"]
        db.stalled = set()
    assert [it.id for it in db.m1.tasks("app_db")] == [first, second]
    assert "2/2" in db.m1.hivewire("service ls")


@simulated
def test_hung_bound_replica_is_restarted_by_the_remedy(world: World) -> None:
    db = Database(world)
    db.stalled = set(db.create(OWN_VOLUME))
    time.sleep(STALL_S)
    with remedied(db.m1, "replica-unhealthy") as remedy:
        remedy.run(db.m1, "service update --force")


@pytest.mark.promise("readiness")
@simulated
def test_other_task_is_stopped_only_if_it_is_replaced(world: World) -> None:
    db = Database(world)
    for options, is_replaced in (
        ("--restart-condition none", False),
        ("", True),
        ("--label hivewire.node-bound=false --mount src=data,dst=/data", True),
        ("--label hivewire.shared-volumes=true --mount src=data,dst=/data", True),
        ("--mode global --mount src=data,dst=/data", True),
    ):
        db.stalled = set(db.create(options))
        time.sleep(STALL_S)
        (task,) = db.live()
        assert (task not in db.stalled) is is_replaced, options
        db.remove()


@simulated
def test_last_restart_attempt_is_not_stopped(world: World) -> None:
    db = Database(world)
    db.create("--restart-max-attempts 1")
    db.is_recovering = True
    time.sleep(STALL_S)
    assert [it.state for it in db.m1.tasks("app_db")] == ["failed", "starting"]
    with remedied(db.m1, "replica-unhealthy"):
        db.is_recovering = False


@pytest.mark.promise("readiness")
@simulated
def test_long_recovery_fails_the_deployment_but_is_not_cut_short(world: World) -> None:
    db = Database(world)
    for release, during, after in ((1, "", ""), (2, "paused", "completed")):
        db.is_recovering = True
        error = db.deploy(release, "true", status=1)
        assert "unhealthy container: exit code 1" in error
        assert "recovering" not in error
        assert '"HealthOutput": "recovering"' in Remedy(error).run(db.m1, "task inspect")
        assert "It keeps running" in error
        tasks = db.live()
        time.sleep(900)
        assert db.update_state() == during
        db.deploy(release, "true", status=1)
        with remedied(db.m1, "replica-unhealthy", "It keeps running"):
            db.is_recovering = False
        assert db.live() == tasks
        assert db.update_state() == after
        db.deploy(release, "true")


@simulated
def test_wrong_check_is_corrected_or_rolled_back(world: World) -> None:
    db = Database(world)
    db.deploy(1, "false", status=1)
    db.deploy(1, "true")
    db.deploy(2, "false", status=1)
    db.deploy(3, "true")
    db.deploy(4, "false", status=1)
    db.m1.hivewire("stack rollback --yes app")
    assert not findings(db.m1)

    db.deploy(5, "false", "rollback", status=1)
    time.sleep(STALL_S)
    assert db.update_state() == "rollback_completed"
    assert "1/1" in db.m1.hivewire("service ls")


@pytest.mark.promise("failed-update")
@simulated
def test_repeated_update_does_not_spread_an_unhealthy_release(world: World) -> None:
    db = Database(world)
    old = set(db.create(f"--replicas 3 {OWN_VOLUME}"))
    for _ in range(3):
        db.update("--health-cmd false", status=1)
        time.sleep(STALL_S)
        assert len(old & db.responders()) == 2

    # The other replicas may be unhealthy because one is missing, which must not block its repair.
    db.stalled = old
    time.sleep(STALL_S)
    db.update("--detach --health-cmd true")
    time.sleep(STALL_S)
    assert db.update_state() == "completed"
    assert "1/3" in db.m1.hivewire("service ls")


@simulated
def test_stall_after_the_monitoring_period_pauses_instead_of_rolling_back(world: World) -> None:
    db = Database(world)
    old = set(db.create(f"--replicas 2 {OWN_VOLUME}"))
    db.update("--detach --update-delay 5m --update-failure-action rollback --env-add RELEASE=2")
    time.sleep(STALL_S)
    tasks = db.live()
    db.stalled = set(tasks) - old
    wait_for_remedy(db.m1, "update-paused")
    with remedied(db.m1, "update-paused", "update it again"):
        db.stalled = set()
        time.sleep(STALL_S)
        assert db.live() == tasks
        db.update("--update-delay 0s")


@pytest.mark.promise("failed-update")
@simulated
def test_release_that_does_not_listen_replaces_at_most_one_replica(world: World) -> None:
    db = Database(world)
    for order, kept in (("stop-first", 2), ("start-first", 3)):
        old = set(db.create(f"--replicas 3 --update-order {order}", check=""))
        for _ in range(2):
            error = db.update(NO_SERVER, status=1)
            time.sleep(300)
            assert len(old.intersection(db.live())) == kept
            assert db.responders() == old.intersection(db.live())
            assert "not listening on 80/tcp" in error
            assert "listens on 0.0.0.0" in error
        db.update("--args 'sleep infinity'")
        assert len(db.responders() - old) == 3
        db.remove()


@simulated
def test_release_that_does_not_listen_is_rolled_back_if_declared(world: World) -> None:
    db = Database(world)
    old = set(db.create("--replicas 3 --update-failure-action rollback", check=""))
    assert "rolled back" in db.update(NO_SERVER, status=1)
    time.sleep(STALL_S)
    assert len(db.responders()) == 3
    assert len(db.responders() & old) == 2


@simulated
def test_task_that_was_never_healthy_is_found_by_its_names_on_other_nodes(world: World) -> None:
    m1 = SimulatedCluster.form(world, managers=1, workers=1)["m1"]
    m1.hivewire(
        "service create --detach --name db --constraint node.role==worker --health-cmd false "
        f"--health-interval 2s --label {CONTAINER_NAME_LABEL}=postgres {OWN_VOLUME} app"
    )
    wait_for_remedy(m1, "replica-unhealthy")
    (task,) = m1.tasks("db")
    container = m1.get(f"/tasks/{task.id}").text("Status.ContainerStatus.ContainerID")
    hostname = m1.get(f"/containers/{container}/json").text("Config.Hostname")
    for name in ("db.1", "postgres", hostname):
        assert m1.get(f"/containers/{name}/json").text("State.Health.Status") == "unhealthy"


@simulated
def test_job_runs_beside_the_files_of_a_replica_that_was_never_healthy(world: World) -> None:
    m1 = SimulatedCluster.form(world, managers=1, workers=0)["m1"]
    m1.hivewire(
        "service create --detach --name db --health-cmd false --health-interval 2s "
        "--restart-condition none --mount dst=/data app"
    )
    wait_for_remedy(m1, "replica-unhealthy")
    error = m1.hivewire("service run --volumes read-only db -- true", status=1)
    assert "anonymous volume at /data" in error
