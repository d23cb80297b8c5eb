"""Load balancers follow `hivewire.ready`, and a service without a ready replica is an outage."""

import signal
import time

import pytest

from cluster.agent.tasks.ready_watch import REPORT_S, REPORTS_BURST, TIMEOUT_S
from cluster.model.thresholds import READY_WAIT_S
from cluster.runtime.base import Exec, ExecSpec, RunSpec
from tests.fakes.runtime import MemoryRuntime
from tests.simulation.simulator.host import SimulatedRuntime
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.specs import READY_COMMAND
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster
from tests.support.remedies import findings, remedied

PORT = 8080
LABEL = f"hivewire.ready={READY_COMMAND}"
FOLLOW_S = 1.5
"""One check, and the gossip about its result."""
FILE = """
services:
  db:
    image: app
    environment: [RELEASE=%s]
    pre_start: [{command: ["true"]}]
    deploy: {labels: {hivewire.ready: "%s"}, update_config: {failure_action: rollback}}
  migration:
    image: app
    command: [sleep, "1"]
    depends_on: [db]
    deploy: {mode: replicated-job}
"""


class Database:
    """The service `db`, whose primary the scenario chooses."""

    def __init__(self, world: World, workers: int, options: str = f"--label {LABEL}") -> None:
        self.world = world
        self.cluster = SimulatedCluster.form(world, managers=1, workers=workers)
        self.m1 = self.cluster["m1"]
        replicas = workers + 1 if workers else 3
        self.m1.hivewire(
            f"service create -d --name db --replicas {replicas} -p {PORT}:80 {options} app"
        )
        rows = self.m1.wait_running("db", replicas)
        self.tasks = [it.id for it in rows]
        self.on = {it.node: it.id for it in rows}
        time.sleep(3)

    def promote(self, *tasks: str) -> None:
        for machine in self.world.machines.values():
            machine.runtime.primaries = set(tasks)

    def responders(self, *nodes: str) -> set[str | None]:
        """Return the tasks that answer at these nodes or at all, with None for a refusal."""
        machines = [self.world.machines[it] for it in nodes or self.world.machines]
        answers = [it.request(PORT) for it in machines for _ in range(6)]
        return {it.task_id if it else None for it in answers}

    def expect(self, responders: set[str | None], for_s: float, *nodes: str) -> None:
        until = time.monotonic() + for_s
        while time.monotonic() < until:
            found = self.responders(*nodes)
            assert found == responders, (found, responders)
            time.sleep(0.05)

    def script(self, *scripts: str) -> None:
        """Run these scripts in place of the next checks on m1, and the last one from then on."""
        runtime, left = self.world.machines["m1"].runtime, list(scripts)

        async def execute(run_spec: RunSpec, _spec: ExecSpec) -> Exec:
            script = (left.pop(0) if left[1:] else left[0]).replace("NOW", str(time.monotonic()))
            return await MemoryRuntime.execute(runtime, run_spec, ExecSpec(("sh", "-c", script)))

        pytest.MonkeyPatch().setattr(runtime, "execute", execute)


@pytest.mark.remedy("no-ready-replica")
@simulated
def test_connections_follow_the_primary_and_its_absence_is_a_problem(world: World) -> None:
    db = Database(world, workers=2)
    assert db.responders() == {None}
    for primary in db.tasks:
        db.promote(primary)
        time.sleep(FOLLOW_S)
        assert db.responders() == {primary}
    time.sleep(40)
    assert not findings(db.m1)
    assert "3/3 (1 ready)" in db.m1.hivewire("service ls")
    listing = db.m1.hivewire("service ps db")
    assert (listing.count("(ready)"), listing.count("(not ready)")) == (1, 2), listing

    db.promote()
    time.sleep(FOLLOW_S)
    assert "0/3 (0 ready)" in db.m1.hivewire("service ls")
    db.expect({None}, 25)
    ((kind, text),) = findings(db.m1)
    assert kind == "no-ready-replica"
    assert "exit code 1" in text
    assert "standby" not in text + db.m1.hivewire("service ps --no-trunc db")
    assert '"Output": "standby"' in db.m1.hivewire(f"task inspect {db.tasks[0]}")
    with remedied(db.m1, kind) as remedy:
        remedy.run(db.m1, "service update", COMMAND="true")
    assert db.responders() == set(db.tasks)
    assert [it.id for it in db.m1.tasks("db")] == db.tasks


@simulated
def test_label_applies_at_once_and_commands_fail_without_a_ready_replica(world: World) -> None:
    db = Database(world, workers=0, options="")
    db.m1.hivewire("service update -d --label-add 'hivewire.ready=sleep 3; exit 1' db")
    time.sleep(0.2)
    db.expect({None}, 5)
    output = db.m1.hivewire("service update --label-add hivewire.ready=crul db", status=1)
    assert "db.1 (not ready): exit code 127" in output, output
    db.m1.hivewire("service update --label-rm hivewire.ready db")
    assert db.responders() == set(db.tasks)
    assert "ready" not in db.m1.hivewire("service ps db")

    db.m1.hivewire(f"service update --replicas 0 --label-add {LABEL} db")
    time.sleep(40)
    assert not findings(db.m1)
    create = f"service create --name other -p 81:80 --label {LABEL}"
    assert "(not ready): exit code 1" in db.m1.hivewire(f"{create} app", status=1)
    for option in ("--mode replicated-job", "--endpoint-mode dnsrr --network shop"):
        create = f"service create --name bad --label {LABEL} {option} app"
        db.m1.hivewire("network create -d overlay shop", status=int("dnsrr" in option))
        assert "label hivewire.ready needs" in db.m1.hivewire(create, status=1)


@simulated
def test_stack_waits_for_a_ready_replica_after_its_jobs_and_rolls_nothing_back(
    world: World,
) -> None:
    m1 = SimulatedCluster.form(world, managers=1, workers=0)["m1"]
    file = world.root / "compose.yaml"
    file.write_text(FILE % (1, "true"))
    m1.hivewire(f"stack deploy -c {file} app")
    file.write_text((FILE % (2, READY_COMMAND)).replace('"1"]', '"20"]'))
    began = time.monotonic()
    output = m1.hivewire(f"stack deploy -c {file} app", status=1)
    assert time.monotonic() - began > 20 + READY_WAIT_S
    assert "app_db.1 (not ready): exit code 1" in output, output
    spec = m1.get("/services/app_db").at("Spec")
    assert spec.get("TaskTemplate.ContainerSpec.Env") == ["RELEASE=2"]


@simulated
def test_ready_replica_is_updated_last_and_kept_by_a_scale_down(world: World) -> None:
    db = Database(world, workers=0)
    first, *standbys = db.tasks
    db.promote(first)
    time.sleep(FOLLOW_S)
    db.m1.hivewire("service update -d --force db")
    running = world.machines["m1"].runtime.pid
    while any(map(running, standbys)):
        db.expect({first}, 0.1)
    world.wait_until("the primary is replaced too", lambda: not running(first))
    last = db.m1.wait_running("db", 3)[1].id
    time.sleep(10)
    db.promote(last)
    time.sleep(FOLLOW_S)
    db.m1.hivewire("service scale db=1")
    assert db.responders() == {last}


@simulated
def test_start_first_update_refuses_no_connection_if_new_tasks_pass(world: World) -> None:
    m1 = SimulatedCluster.form(world, managers=1, workers=0)["m1"]
    options = "--update-order start-first --label 'hivewire.ready=sleep 3'"
    m1.hivewire(f"service create --name web -p {PORT}:80 {options} app")
    with m1.assert_no_outage(PORT):
        m1.hivewire("service update --force web")


@simulated
def test_frozen_result_yields_to_a_current_one_and_is_shown_as_stale(world: World) -> None:
    db = Database(world, workers=1)
    old, new, w1 = db.on["w1"], db.on["m1"], db.cluster["w1"]
    for signal_number in (signal.SIGTERM, signal.SIGKILL):
        db.promote(old)
        time.sleep(REPORT_S)
        w1.stop_daemon(signal_number)
        db.expect({old}, 5)
        if signal_number == signal.SIGTERM:
            assert "(stale: was ready)" in db.m1.hivewire("service ps db")
            assert "(0 ready, 1 stale)" in db.m1.hivewire("service ls")
        w1.start_daemon()
        db.expect({old}, 10)

        w1.stop_daemon(signal_number)
        db.promote(new)
        time.sleep(FOLLOW_S if signal_number == signal.SIGTERM else 8)
        db.expect({new}, 2, "m1")
        w1.start_daemon()
        db.expect({new}, 10, "m1")
        assert db.responders() == {new}


@pytest.mark.promise("same-problems")
@simulated
def test_primary_that_is_reported_as_lost_is_not_counted_as_ready(world: World) -> None:
    db = Database(world, workers=2)
    db.promote(db.on["w1"])
    time.sleep(REPORT_S)
    db.cluster["w1"].power_off()
    until = time.monotonic() + 60
    while "node-unreachable" not in dict(findings(db.m1)):
        assert time.monotonic() < until
        time.sleep(0.2)
    assert "0/3 (0 ready)" in db.m1.hivewire("service ls")
    assert "Down" not in db.m1.hivewire("node ls")


@simulated
def test_process_that_restarts_in_place_is_not_ready(world: World) -> None:
    db = Database(world, workers=1, options=f"--label {LABEL} --restart-delay 1s")
    primary, runtime = db.on["w1"], world.machines["w1"].runtime
    db.promote(primary)
    time.sleep(FOLLOW_S)
    db.m1.power_off()
    runtime.finish(primary, 1)
    db.expect({None}, 20, "w1")
    assert runtime.pid(primary)
    db.promote(primary)
    time.sleep(FOLLOW_S)
    assert db.responders("w1") == {primary}


@simulated
def test_unhealthy_primary_is_served_and_a_standby_need_not_listen(world: World) -> None:
    unhealthy: set[str] = set()
    execute = SimulatedRuntime.execute

    async def check(runtime: SimulatedRuntime, run_spec: RunSpec, spec: ExecSpec) -> Exec:
        is_failing = run_spec.task_id in unhealthy and spec.command[-1] == "true"
        return await execute(runtime, run_spec, ExecSpec(("false",)) if is_failing else spec)

    pytest.MonkeyPatch().setattr(SimulatedRuntime, "execute", check)
    options = "--health-cmd true --health-interval 2s --mount 'src=d{{.Task.Slot}},dst=/d'"
    db = Database(world, workers=0, options=f"--label {LABEL} {options}")
    primary, closed, _ = db.tasks
    runtime = world.machines["m1"].runtime
    db.promote(primary)
    runtime.send_signal(closed, "SIGUSR1")
    time.sleep(45)
    assert not findings(db.m1)
    unhealthy.add(primary)
    db.expect({primary}, 40)
    assert [kind for kind, _ in findings(db.m1)] == ["replica-unhealthy"]


@simulated
def test_one_timeout_is_excused_and_a_flapping_command_is_rarely_reported(world: World) -> None:
    db = Database(world, workers=0, options="--label hivewire.ready=true")
    db.m1.hivewire("service scale db=1")
    (task,) = db.responders()
    db.script("sleep 99", "true", "sleep 99", "true")
    db.expect({task}, 4 * TIMEOUT_S)
    db.script("sleep 99")
    time.sleep(2 * TIMEOUT_S + 3)
    assert db.responders() == {None}
    assert "Readiness check exceeded timeout" in db.m1.hivewire("service ps --no-trunc db")

    def count_reports(duration_s: int) -> int:
        versions: set[int] = set()
        for _ in range(2 * duration_s):
            versions.add(db.m1.get(f"/tasks/{task}").number("Version.Index"))
            time.sleep(0.5)
        return len(versions) - 1

    db.script(*["true", "false"] * 100)
    assert count_reports(80) <= 80 / REPORT_S + REPORTS_BURST
    db.script("echo NOW; false")
    assert count_reports(120) <= 8
