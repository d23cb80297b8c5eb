"""Tasks that stop with their host are not reported as complete or failed."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.agent.task_manager import TaskManager
from cluster.agent.tasks.runner import ADOPT_PROBE_S
from cluster.endpoint_records.records import Phase, decode_untrusted
from cluster.model.service import RestartCondition, RestartPolicy
from cluster.model.stack.compose_defaults import COMPOSE, DEFAULTS_LABEL
from cluster.model.task import Task, TaskState
from cluster.runtime.base import Exit
from tests.unit.agent.bench import Bench
from tests.unit.agent.objects import NET, A, assignment, info, task
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual

ONE, TWO = task(1), task(2)
STUBBORN = replace(
    ONE, spec=replace(ONE.spec, command=("sh", "-c", "trap '' TERM; sleep 999"), stop_grace_s=20)
)


async def start(bench: Bench, task_manager: TaskManager, assigned: Task = ONE) -> None:
    task_manager.set_cluster_info(info())
    task_manager.set_assignment(assignment(assigned))
    await wait_until(lambda: assigned.desired_state in bench.states(assigned.id))


async def restart_daemon(bench: Bench, assigned: Task = ONE) -> TaskState:
    async with bench.task_manager() as task_manager:
        task_manager.set_assignment(assignment(assigned))
        await asyncio.sleep(30)
        return task_manager.statuses()[assigned.id].state


@pytest.mark.promise("orderly-shutdown")
@pytest.mark.parametrize("exit_code", [0, 137])
@virtual
async def test_task_ends_as_shutdown_after_reboot(tmp_path: Path, exit_code: int) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager)
    bench.runtime.finish(ONE.id, exit_code)
    bench.boot_id = "second"
    assert await restart_daemon(bench) is TaskState.SHUTDOWN
    assert bench.status(ONE.id).message == "node restarted"


@pytest.mark.promise("completed-once")
@pytest.mark.parametrize(
    ("signal", "has_rebooted", "expected"),
    [
        (0, True, TaskState.COMPLETE),
        (15, True, TaskState.SHUTDOWN),
        (None, True, TaskState.SHUTDOWN),
        (0, False, TaskState.COMPLETE),
        (15, False, TaskState.FAILED),
        (None, False, TaskState.COMPLETE),
    ],
)
@virtual
async def test_status_0_is_a_completion_only_without_a_stop_signal(
    *, tmp_path: Path, signal: int | None, has_rebooted: bool, expected: TaskState
) -> None:
    bench = Bench(tmp_path)
    spec = replace(ONE.spec, restart=RestartPolicy(RestartCondition.ON_FAILURE))
    seed = replace(ONE, spec=spec, service_labels={DEFAULTS_LABEL: COMPOSE})
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, seed)
    bench.runtime.finish(seed.id, 0, signal=signal)
    if has_rebooted:
        bench.boot_id = "second"
    assert await restart_daemon(bench, seed) is expected


@virtual
async def test_exit_counts_when_only_the_daemon_restarted(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager)
    bench.runtime.finish(ONE.id, 0)
    assert await restart_daemon(bench) is TaskState.COMPLETE


@virtual
async def test_running_task_is_kept_when_the_boot_marker_was_deleted(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager)
    bench.boot_id = "second"
    assert await restart_daemon(bench) is TaskState.RUNNING


@virtual
async def test_prepared_task_starts_after_reboot(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, replace(ONE, desired_state=TaskState.READY))
    bench.boot_id = "second"
    assert await restart_daemon(bench) is TaskState.RUNNING


@virtual
async def test_prepared_task_serves_after_reboot_if_its_adoption_is_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until the runtime answers, the task seems to run, and is drained because of the reboot."""
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, replace(ONE, desired_state=TaskState.READY))
    bench.boot_id = "second"
    wait = bench.runtime.wait

    async def slow_wait(task_id: str) -> Exit:
        await asyncio.sleep(2 * ADOPT_PROBE_S)
        return await wait(task_id)

    monkeypatch.setattr(bench.runtime, "wait", slow_wait)
    async with bench.task_manager() as task_manager:
        task_manager.set_assignment(assignment(ONE))
        await asyncio.sleep(60)
        assert bench.status(ONE.id).state is TaskState.RUNNING
        record = bench.ether.said_by(A, NET)[ONE.id]
        assert decode_untrusted(record).phase is Phase.SERVING


@pytest.mark.promise("orderly-shutdown")
@virtual
async def test_shutdown_honors_the_grace_period_and_starts_nothing(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, STUBBORN)
        task_manager.shut_down()
        task_manager.set_assignment(assignment(STUBBORN, TWO))
        assert await wait_until(lambda: not task_manager.has_processes) >= 20
        await asyncio.sleep(1)
        assert bench.status(ONE.id).message == "node shut down"
        assert TaskState.RUNNING not in bench.states(TWO.id)
        assert task_manager.stats().drains == 1


@virtual
async def test_exit_is_no_completion_when_the_daemon_restarts_in_a_shutdown(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, STUBBORN)
        task_manager.shut_down()
        await asyncio.sleep(5)
    bench.runtime.finish(ONE.id, 0)
    assert await restart_daemon(bench, STUBBORN) is TaskState.SHUTDOWN


@virtual
async def test_waiting_task_starts_when_the_shutdown_is_canceled(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, STUBBORN)
        task_manager.shut_down()
        task_manager.set_assignment(assignment(STUBBORN, TWO))
        await asyncio.sleep(5)
        task_manager.cancel_shutdown()
        await asyncio.sleep(30)
        assert bench.status(ONE.id).message == "node shut down"
        assert bench.status(TWO.id).state is TaskState.RUNNING
