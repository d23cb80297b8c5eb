"""A drained task gets up to 2 s to finish its requests, however it is stopped."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.agent.task_manager import TaskManager
from cluster.model.assignment import Assignment, ServiceInfo
from cluster.model.labels import ServiceSettings
from cluster.model.service import EndpointMode
from cluster.model.task import TaskState
from tests.unit.agent.bench import Bench
from tests.unit.agent.objects import assignment, desire, info, service, task
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual

ONE = task(1)
STOPS: dict[str, Callable[[TaskManager, Assignment], None]] = {
    "update or drain": lambda it, tasks: it.set_assignment(desire(tasks, TaskState.SHUTDOWN, 1)),
    "scale down": lambda it, tasks: it.set_assignment(desire(tasks, TaskState.REMOVE, 1)),
    "removal": lambda it, _: it.set_assignment(Assignment()),
    "shutdown": lambda it, _: it.shut_down(),
}
DRAIN_S = 0.3
"""More than a drain takes before the stop delay begins."""


def labeled(delay_s: float) -> ServiceInfo:
    return replace(service(), settings=ServiceSettings(stop_delay_s=delay_s))


@asynccontextmanager
async def stopping(bench: Bench, way: str, of: ServiceInfo) -> AsyncGenerator[TaskManager]:
    """Run a task until it serves, and begin to stop it."""
    tasks = assignment(ONE, services=(of,))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: TaskState.RUNNING in bench.states(ONE.id))
        await wait_until(lambda: not bench.status(ONE.id).is_opening)
        STOPS[way](task_manager, tasks)
        yield task_manager


@pytest.mark.promise("graceful-stop")
@virtual
@pytest.mark.parametrize("way", STOPS)
async def test_task_with_a_client_gets_two_seconds(tmp_path: Path, way: str) -> None:
    bench = Bench(tmp_path)
    bench.driver.busy.add(ONE.id)
    async with stopping(bench, way, service()) as task_manager:
        assert 2.0 <= await wait_until(lambda: not task_manager.has_processes) < 2.0 + DRAIN_S


@virtual
async def test_delay_ends_with_the_last_client(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.busy.add(ONE.id)
    async with stopping(bench, "update or drain", service()) as task_manager:
        await asyncio.sleep(1.0)
        assert task_manager.has_processes
        bench.driver.busy.clear()
        assert await wait_until(lambda: not task_manager.has_processes) < DRAIN_S


@virtual
async def test_delay_is_complete_if_the_sockets_cannot_be_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: str) -> bool:
        raise OSError("no sock_diag")

    bench = Bench(tmp_path)
    monkeypatch.setattr(bench.driver, "is_idle", fail)
    async with stopping(bench, "update or drain", service()) as task_manager:
        assert await wait_until(lambda: not task_manager.has_processes) >= 2.0


@virtual
@pytest.mark.parametrize(
    ("of", "way", "is_busy", "expected_s"),
    [
        (service(), "update or drain", False, 0.0),
        (service(EndpointMode.DNSRR), "update or drain", False, 2.0),
        (labeled(0.0), "update or drain", True, 0.0),
        (labeled(5.0), "update or drain", False, 5.0),
        (labeled(5.0), "shutdown", True, 2.0),
        (labeled(5.0), "shutdown", False, 0.0),
    ],
)
async def test_delay_follows_the_label_and_the_endpoint_mode(
    tmp_path: Path, of: ServiceInfo, way: str, is_busy: bool, expected_s: float
) -> None:
    bench = Bench(tmp_path)
    if is_busy:
        bench.driver.busy.add(ONE.id)
    async with stopping(bench, way, of) as task_manager:
        took_s = await wait_until(lambda: not task_manager.has_processes)
    assert expected_s <= took_s < expected_s + DRAIN_S


@virtual
@pytest.mark.parametrize("way", STOPS)
async def test_stop_waits_for_a_hung_disk_only_if_the_replica_stays(
    tmp_path: Path, way: str
) -> None:
    bench = Bench(tmp_path)
    async with stopping(bench, way, service()):
        await wait_until(lambda: ONE.id in bench.runtime.awaits_disks)
        awaits_disks = bench.runtime.awaits_disks[ONE.id]
        assert awaits_disks
        assert awaits_disks() == (way == "update or drain")
