"""The effect of health checks on traffic, task replacement and status messages."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest
from msgspec import structs

from cluster.agent.tasks.health import Probe
from cluster.agent.tasks.health_monitor import OUTPUT_BYTES_MAX, HealthChecks
from cluster.agent.tasks.pacing import CHECKS_MAX
from cluster.aio.task_group import TaskGroup
from cluster.endpoint_records.records import Phase, decode_untrusted
from cluster.model.container import HealthCheck, Mount, MountKind
from cluster.model.ids import NodeId
from cluster.model.service import EndpointMode
from cluster.model.stack.compose_defaults import COMPOSE, DEFAULTS_LABEL
from cluster.model.task import Health, HealthReport, LogStream, Reason, TaskState, is_stopping
from cluster.runtime.base import Exec, ExecSpec, RunSpec
from tests.fakes.runtime import MemoryRuntime
from tests.unit.agent.bench import Bench
from tests.unit.agent.objects import (
    NET,
    A,
    B,
    assignment,
    info,
    published,
    record,
    service,
    signed,
    task,
)
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual

S = TaskState
PASSES, FAILS, HANGS = "true", "echo no database; exit 1", "echo wait; sleep infinity"
CHECK = HealthCheck(("CMD", "check"), interval_s=10.0, timeout_s=2.0, retries=3)


class CheckedRuntime(MemoryRuntime):
    """A runtime in which the test controls the result of every exec process."""

    does = PASSES
    executed = 0

    async def execute(self, run_spec: RunSpec, spec: ExecSpec) -> Exec:
        assert spec.command == ("check",)
        self.executed += 1
        return await super().execute(run_spec, ExecSpec(("sh", "-c", self.does)))


class Checked(Bench):
    """One task with a health check."""

    def __init__(self, directory: Path, *peers: NodeId) -> None:
        super().__init__(directory, *peers)
        self.runtime = self.checked = CheckedRuntime(clock_ns=lambda: 0)
        self.task = task(1, health=CHECK)

    def phase(self) -> Phase | None:
        value = self.ether.said_by(A, NET).get(self.task.id)
        return None if value is None else decode_untrusted(value).phase


@pytest.mark.parametrize("start_period_s", [0.0, 5.0])
@virtual
async def test_compose_service_has_five_minutes_to_become_healthy(
    tmp_path: Path, start_period_s: float
) -> None:
    bench = Checked(tmp_path)
    bench.checked.does = FAILS
    check = structs.replace(CHECK, start_period_s=start_period_s)
    slow = replace(task(1, health=check), service_labels={DEFAULTS_LABEL: COMPOSE})
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(slow))
        await asyncio.sleep(299)
        assert bench.status(slow.id).state is S.STARTING
        await asyncio.sleep(60)
        assert bench.status(slow.id).state is S.FAILED


@virtual
async def test_task_is_running_once_its_check_passes(tmp_path: Path) -> None:
    bench = Checked(tmp_path)
    bench.checked.does = FAILS
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(bench.task))
        await asyncio.sleep(15)
        assert bench.status(bench.task.id).state is S.STARTING
        assert bench.status(bench.task.id).error == "health check failed: exit code 1"
        assert bench.status(bench.task.id).health_output == "no database"
        assert bench.phase() is Phase.STARTING
        bench.checked.does = PASSES
        await wait_until(lambda: bench.phase() is Phase.SERVING)
        assert bench.status(bench.task.id).error == bench.status(bench.task.id).health_output == ""
        assert task_manager.health(bench.task.id).health is Health.HEALTHY
        assert [r.exit_code for r in task_manager.health(bench.task.id).results] == [1, 1, 1, 1, 0]


@virtual
async def test_unhealthy_task_gets_no_traffic_and_fails(tmp_path: Path) -> None:
    bench = Checked(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(bench.task))
        await wait_until(lambda: bench.phase() is Phase.SERVING)
        bench.checked.does = FAILS
        await asyncio.sleep(25)
        assert bench.status(bench.task.id).state is S.RUNNING
        await wait_until(lambda: task_manager.health(bench.task.id).health is Health.UNHEALTHY)
        assert await wait_until(lambda: bench.phase() is Phase.DRAINING) < 0.005
        await wait_until(lambda: S.FAILED in bench.states(bench.task.id))
    error = bench.status(bench.task.id).error
    assert error == "task: non-zero exit (143): dockerexec: unhealthy container: exit code 1"
    assert bench.status(bench.task.id).reason is Reason.UNHEALTHY


@virtual
async def test_unhealthy_replica_is_passed_over_on_all_ports_and_in_dns(tmp_path: Path) -> None:
    bench = Checked(tmp_path, B)
    bench.driver.listening = {("tcp", 80)}  # so that its records have a bitmap while it is healthy
    ports = (published(8080), replace(published(8443), target_port=443))
    mounts = (Mount(MountKind.VOLUME, "/data", "data"),)
    bound = replace(bench.task, spec=replace(bench.task.spec, mounts=mounts))
    told = assignment(bound, services=(service(EndpointMode.DNSRR, *ports),))
    other = replace(record(2), mode=EndpointMode.DNSRR, vip=None)

    def resolve(name: str) -> set[str]:
        (found,) = (it for it in bench.driver.plan.networks[0].names if it.name == name)
        return set(map(str, found.addresses))

    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(told)
        await asyncio.sleep(7)
        bench.checked.does = FAILS
        await asyncio.sleep(60)
        assert bench.phase() is Phase.UNHEALTHY
        assert not decode_untrusted(bench.ether.said_by(A, NET)[bound.id]).open_ports
        assert not list(task_manager.network.faults())
        assert resolve("web") == {"10.0.1.11"}

        bench.ether.say(B, NET, task(2).id, signed(B, other))
        await asyncio.sleep(1)
        assert resolve("web") == {"10.0.1.12"}
        assert resolve("tasks.web") == {"10.0.1.11", "10.0.1.12"}

        bench.checked.does = PASSES
        await asyncio.sleep(11)
        assert bench.phase() is Phase.SERVING
        assert resolve("web") == {"10.0.1.11", "10.0.1.12"}


@virtual
async def test_check_is_killed_after_its_timeout(tmp_path: Path) -> None:
    bench = Checked(tmp_path)
    bench.checked.does = HANGS
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(bench.task))
        await wait_until(lambda: task_manager.health(bench.task.id).results)
        (result,) = task_manager.health(bench.task.id).results
        assert result.exit_code == -1
        assert result.output.startswith("Health check exceeded timeout (2s)")
        assert 1.9 < result.ended_at - result.began_at < 2.1


@virtual
async def test_health_checks_resume_after_a_daemon_restart(tmp_path: Path) -> None:
    bench = Checked(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(bench.task))
        await wait_until(lambda: bench.phase() is Phase.SERVING)
        await asyncio.sleep(2)  # wait for the state file
    executed = bench.checked.executed
    bench.reports.clear()
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        await asyncio.sleep(35)
        assert bench.checked.executed == executed + 3
        assert task_manager.health(bench.task.id).health is Health.HEALTHY
        assert bench.phase() is Phase.SERVING
    assert bench.states(bench.task.id) in ([], [S.RUNNING])


@virtual
async def test_unhealthy_task_is_reported_as_stopping_until_a_new_daemon_keeps_it(
    tmp_path: Path,
) -> None:
    bench = Checked(tmp_path)
    command = ("sh", "-c", "trap '' TERM; sleep infinity")
    slow = task(1, health=CHECK, command=command, stop_grace_s=600.0)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(slow))
        await wait_until(lambda: bench.phase() is Phase.SERVING)
        bench.checked.does = FAILS
        await asyncio.sleep(60)
        assert is_stopping(bench.status(slow.id))
    bench.checked.does = PASSES
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(replace(slow, status=bench.status(slow.id))))
        await asyncio.sleep(15)
        assert bench.phase() is Phase.SERVING
        assert not is_stopping(bench.status(slow.id))


@virtual
async def test_long_output_is_truncated(tmp_path: Path) -> None:
    bench = Checked(tmp_path)
    bench.checked.does = f"echo {'ö' * OUTPUT_BYTES_MAX}"
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(bench.task))
        await wait_until(lambda: task_manager.health(bench.task.id).results)
        (result,) = task_manager.health(bench.task.id).results
        assert len(result.output.encode()) == OUTPUT_BYTES_MAX


@virtual
async def test_checks_stop_after_the_task_exits(tmp_path: Path) -> None:
    bench = Checked(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(bench.task))
        await wait_until(lambda: bench.phase() is Phase.SERVING)
        bench.runtime.finish(bench.task.id, 0)
        executed = bench.checked.executed
        await asyncio.sleep(60)
        assert bench.checked.executed == executed
    assert bench.states(bench.task.id)[-1] is S.COMPLETE


class Counted:
    """The health check of one task, which counts the work that it causes."""

    def __init__(self, interval_s: float, *, chunks: int = 1, start_s: float = 0.0) -> None:
        self._probe = Probe(("check",), interval_s, timeout_s=start_s + 0.1, retries=1)
        self._chunks, self._start_s = chunks, start_s
        self.starts = self.reads = self.failures = 0

    async def monitor(self, checks: HealthChecks) -> None:
        healthy = HealthReport(Health.HEALTHY)
        async for report in checks.monitor("task", self.execute, self._probe, healthy):
            self.failures += report.health is not Health.HEALTHY

    async def execute(self, _spec: ExecSpec) -> Exec:
        self.starts += 1
        await asyncio.sleep(self._start_s)
        return cast("Exec", self)

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        for _ in range(self._chunks):
            self.reads += 1
            await asyncio.sleep(0)
            yield LogStream.STDOUT, b"x"

    async def wait(self) -> int:
        return 0

    async def close(self) -> None:
        pass


@pytest.mark.parametrize(("paused", "failures"), [("task", 0), ("other", 1)])
@virtual
async def test_check_that_times_out_during_a_pause_is_repeated(paused: str, failures: int) -> None:
    checks = HealthChecks(asyncio.Semaphore(CHECKS_MAX), lambda: 0.0)
    task = Counted(10)
    answers = asyncio.Event()
    task.wait = lambda: asyncio.sleep(0 if answers.is_set() else 60, 0)
    async with TaskGroup() as group:
        monitor = group.create_task(task.monitor(checks))
        await asyncio.sleep(10.05)  # the first check has begun
        with checks.excuses.excusing([paused]):
            await asyncio.sleep(5)
        answers.set()
        await asyncio.sleep(1)
        monitor.cancel()
    assert (task.failures, task.starts) == (failures, 2 - failures)


async def monitor_all(tasks: Sequence[Counted], duration_s: float) -> None:
    checks = HealthChecks(asyncio.Semaphore(CHECKS_MAX), lambda: 0.0)
    async with TaskGroup() as group:
        monitors = [group.create_task(it.monitor(checks)) for it in tasks]
        await asyncio.sleep(duration_s)
        for monitor in monitors:
            monitor.cancel()


@pytest.mark.promise("node-shares")
@pytest.mark.parametrize(
    ("count", "chunks", "start_s"), [(30, 0, 0.0), (2, 20_000, 0.0), (CHECKS_MAX, 0, 30.0)]
)
@virtual
async def test_greedy_checks_share_a_budget_and_fail_no_other_task(
    count: int, chunks: int, start_s: float
) -> None:
    greedy = [Counted(0.05, chunks=chunks, start_s=start_s) for _ in range(count)]
    honest = Counted(1.0, chunks=2)
    await monitor_all([*greedy, honest], 5.0)
    assert sum(it.starts for it in greedy) <= 750
    assert sum(it.reads for it in greedy) <= 7500
    assert max(it.starts for it in greedy) - min(it.starts for it in greedy) <= 1
    assert honest.starts >= 3
    assert honest.failures == 0
    assert all(it.failures for it in greedy) or not chunks, "endless output still times out"


@virtual
async def test_budget_delays_no_check_of_a_full_node() -> None:
    tasks = [Counted(5.0) for _ in range(250)]
    await monitor_all(tasks, 15.01)
    assert {(it.starts, it.failures) for it in tasks} == {(3, 0)}


@virtual
async def test_error_and_log_omit_the_output_of_a_check(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    bench = Checked(tmp_path)
    bench.checked.does = "echo invalid line pin=4711; exit 1"
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(bench.task))
        await asyncio.sleep(60)
        status = bench.status(bench.task.id)
    assert status.error.endswith("unhealthy container: exit code 1")
    assert "unhealthy container" in caplog.text
    assert "pin" not in caplog.text
    assert status.health_output == "invalid line pin=4711"
