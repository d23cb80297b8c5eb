"""A node restarts, stops and starts standalone containers with Docker's semantics."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.agent.task_manager import TaskManager
from cluster.agent.tasks.local_restart import backoff_s
from cluster.aio.task_group import TaskGroup
from cluster.model.container import HealthCheck
from cluster.model.errors import AgentStoppedError, UnavailableError
from cluster.model.ids import ServiceId
from cluster.model.standalone import (
    ContainerRestart,
    ContainerSettings,
    ProcessHistory,
    RestartMode,
)
from cluster.model.task import (
    HOST_OUT_OF_MEMORY,
    OUT_OF_MEMORY,
    RESTARTING,
    Health,
    Reason,
    Task,
    TaskState,
    TaskStatus,
    is_ended,
)
from tests.unit.agent.bench import Bench
from tests.unit.agent.objects import A, assignment, info, service, task
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual

ALWAYS = ContainerRestart(RestartMode.ALWAYS)
BOX = replace(task(), service=ServiceId(task().id), container=ContainerSettings(ALWAYS))


def assign(task_manager: TaskManager, container: Task = BOX) -> None:
    task_manager.set_cluster_info(info(A))
    task_manager.set_assignment(
        assignment(container, services=(replace(service(), id=BOX.service),))
    )


async def start(bench: Bench, task_manager: TaskManager, container: Task = BOX) -> None:
    assign(task_manager, container)
    await wait_until(lambda: bench.runtime.pid(BOX.id))
    await asyncio.sleep(2)


def test_backoff_doubles_and_is_reset_by_a_long_run() -> None:
    history, delays = ProcessHistory(1.0, 2.0), list[float | None]()
    for _ in range(12):
        delays.append(backoff_s(ALWAYS, history))
        history = ProcessHistory(1.0, 2.0, backoff_s=delays[-1] or 0.0)
    assert (delays[:3], delays[-2:]) == ([0.1, 0.2, 0.4], [60.0, 60.0])
    assert backoff_s(ALWAYS, ProcessHistory(1.0, 11.0, backoff_s=60.0)) == 0.1


@pytest.mark.parametrize(
    ("policy", "code", "restarts"),
    [
        (ContainerRestart(), 1, 0),
        (ALWAYS, 0, 3),
        (ContainerRestart(RestartMode.UNLESS_STOPPED), 0, 3),
        (ContainerRestart(RestartMode.ON_FAILURE), 0, 0),
        (ContainerRestart(RestartMode.ON_FAILURE, 2), 1, 2),
    ],
)
@virtual
async def test_policy_applies_across_daemon_restarts(
    tmp_path: Path, policy: ContainerRestart, code: int, restarts: int
) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, replace(BOX, container=ContainerSettings(policy)))
    for _ in range(3):
        bench.runtime.finish(BOX.id, code)
        bench.started_at += 86400
        async with bench.task_manager() as task_manager:
            await asyncio.sleep(20)
    assert task_manager.containers.history(BOX.id).retries == restarts
    assert is_ended(bench.status(BOX.id).state) is (restarts < 3)


@virtual
async def test_stop_ends_a_crash_loop(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        assign(task_manager, replace(BOX, spec=replace(BOX.spec, command=("exit", "3"))))
        await wait_until(lambda: task_manager.containers.history(BOX.id).retries == 5)
        await wait_until(lambda: bench.status(BOX.id).message == RESTARTING)
        await task_manager.containers.stop(BOX.id, "", 1)
        assert (bench.status(BOX.id).state, bench.status(BOX.id).exit_code) == (TaskState.FAILED, 3)
        await asyncio.sleep(20)
        assert task_manager.containers.history(BOX.id).retries == 5


@virtual
async def test_requests_are_refused_at_each_step_of_the_agents_shutdown(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    services = (service(), replace(service(), id=BOX.service))

    async def use_while_it_stops() -> None:
        for _ in range(20):
            await asyncio.sleep(0)
            task_manager.set_assignment(assignment(BOX, task(2), services=services))
            with pytest.raises(AgentStoppedError):
                await task_manager.containers.stop(BOX.id, "", 1)

    async with TaskGroup() as group, bench.task_manager() as task_manager:
        await start(bench, task_manager)
        group.create_task(use_while_it_stops())
    assert bench.runtime.pid(BOX.id)


@virtual
async def test_stop_is_not_undone_by_a_daemon_crash(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager)
        await task_manager.containers.cancel_restarts(BOX.id)
    bench.runtime.finish(BOX.id, 143)
    async with bench.task_manager():
        await wait_until(lambda: is_ended(bench.status(BOX.id).state))
    assert bench.events.count("start") == 1


@virtual
async def test_container_restarts_in_place_and_begins_a_new_run(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager)
        await task_manager.containers.restart(BOX.id, "", 1)
        assert bench.runtime.pid(BOX.id)
        assert not any(map(is_ended, bench.states(BOX.id)))
        await task_manager.containers.stop(BOX.id, "", 1)
        assign(
            task_manager, replace(BOX, status=TaskStatus(TaskState.READY, run=1), gateway_host=99)
        )
    async with (
        bench.task_manager() as task_manager
    ):  # the daemon crashed before it could start the run
        await wait_until(lambda: bench.status(BOX.id).state is TaskState.RUNNING)
        assert bench.status(BOX.id).run == 1
        assert str(bench.driver.plans[-1].sandboxes[0].gateway_address).endswith(".99")
        task_manager.set_assignment(assignment())
        await wait_until(lambda: not task_manager.statuses())
    assert " ".join(bench.events) == "create start die start die start die destroy"


@virtual
async def test_restart_replaces_a_failed_sandbox(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager)
        bench.driver.obstacles = {BOX.id: "its ruleset is unreadable"}
        await asyncio.sleep(300)
        async with TaskGroup() as group:
            group.create_task(task_manager.containers.restart(BOX.id, "", 1))
            await wait_until(lambda: not bench.driver.plans[-1].sandboxes)
            bench.driver.obstacles = {}
        assert bench.runtime.pid(BOX.id)
        assert not any(map(is_ended, bench.states(BOX.id)))

        bench.driver.obstacles = {BOX.id: "new sandboxes fail too"}
        await asyncio.sleep(300)
        with pytest.raises(UnavailableError, match="timed out"):
            await task_manager.containers.restart(BOX.id, "", 1)
        bench.driver.obstacles = {}
        await wait_until(lambda: bench.runtime.pid(BOX.id))


@virtual
async def test_unhealthy_container_keeps_running(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    health = HealthCheck(("CMD", "false"), interval_s=1, retries=1)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, replace(BOX, spec=replace(BOX.spec, health=health)))
        await asyncio.sleep(10)
        assert task_manager.health(BOX.id).health is Health.UNHEALTHY
        assert task_manager.health(BOX.id).failing_streak > 1
        assert bench.status(BOX.id).state is TaskState.RUNNING
        bench.runtime.finish(BOX.id, 137, OUT_OF_MEMORY)
        await asyncio.sleep(0.01)
    assert bench.events == ["create", "start", "health_status: unhealthy", "oom", "die"]


@pytest.mark.parametrize(("level", "reason"), [(3, Reason.EXITED), (4, Reason.HOST_OUT_OF_MEMORY)])
@virtual
async def test_hosts_shortage_has_a_reason_that_the_managers_know(
    tmp_path: Path, level: int, reason: Reason
) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, replace(BOX, container=ContainerSettings()))
        task_manager.set_cluster_info(replace(info(A), level=level))
        bench.runtime.finish(BOX.id, 137, HOST_OUT_OF_MEMORY)
        await wait_until(lambda: is_ended(bench.status(BOX.id).state))
    assert bench.status(BOX.id).reason is reason
    assert "the host ran out of memory" in bench.status(BOX.id).error
