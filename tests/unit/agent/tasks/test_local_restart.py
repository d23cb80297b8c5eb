"""A node restarts tasks in place while no manager responds, but only where that is safe."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.agent.state_file import DOWNTIME_S_MAX
from cluster.agent.task_manager import TaskManager
from cluster.endpoint_records.records import EndpointRecord, Phase
from cluster.model.assignment import FileContent
from cluster.model.container import FileReference, HealthCheck, Mount, MountKind
from cluster.model.ids import FileId
from cluster.model.service import (
    RestartCondition,
    RestartPolicy,
    TaskSpec,
)
from cluster.model.task import TaskState, is_ended
from cluster.runtime.base import Exec, ExecSpec, RunSpec
from tests.unit.agent.bench import Bench, backends, phase_of
from tests.unit.agent.ether import EtherPeer
from tests.unit.agent.objects import (
    NET,
    ONE,
    ONE_ADDRESS,
    A,
    B,
    assignment,
    info,
    record,
    service,
    signed,
)
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual

pytestmark = pytest.mark.promise("no-quorum")
SECRET = FileReference(FileId("secret"), "secret", "secret")


async def start(bench: Bench, task_manager: TaskManager, spec: TaskSpec = ONE.spec) -> None:
    web = replace(service(), allows_local_restart=True)
    told = assignment(replace(ONE, spec=spec), services=(web,))
    task_manager.set_cluster_info(info(A, B))
    task_manager.set_assignment(replace(told, files={SECRET.id: FileContent(b"x")}))
    await wait_until(lambda: phase_of(bench) is Phase.SERVING)


async def is_restarted(bench: Bench) -> bool:
    """Wait until the task either runs again or is reported as ended."""
    await asyncio.sleep(15)
    is_running = bool(bench.runtime.pid(ONE.id))
    assert is_running != any(map(is_ended, bench.states(ONE.id)))
    return is_running


@virtual
async def test_crashed_task_serves_again_after_its_delay(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, replace(ONE.spec, restart=RestartPolicy(delay_s=20)))
        bench.runtime.finish(ONE.id, 1)
        await asyncio.sleep(19.9)
        assert (phase_of(bench), bench.runtime.pid(ONE.id)) == (None, 0)
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        await wait_until(lambda: backends(bench) == [ONE_ADDRESS])
        bench.managers_respond.set()
        assert await is_restarted(bench)
        bench.runtime.finish(ONE.id, 1)
        assert not await is_restarted(bench), "the managers are back"
        assert bench.status(ONE.id).restarts == 1


@pytest.mark.parametrize(
    ("policy", "code", "restarts"),
    [
        (RestartPolicy(), 0, 3),
        (RestartPolicy(RestartCondition.NONE), 1, 0),
        (RestartPolicy(RestartCondition.ON_FAILURE), 0, 0),
        (RestartPolicy(RestartCondition.ON_FAILURE, attempts_max=2), 1, 2),
        (RestartPolicy(attempts_max=1, window_s=10), 1, 3),
    ],
)
@virtual
async def test_policy_applies_across_daemon_restarts(
    tmp_path: Path, policy: RestartPolicy, code: int, restarts: int
) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, replace(ONE.spec, restart=policy))
    for _ in range(3):
        async with bench.task_manager():
            bench.runtime.finish(ONE.id, code)
            await asyncio.sleep(20)
    assert bench.status(ONE.id).restarts == restarts


@virtual
async def test_unhealthy_task_restarts_and_serves_only_when_healthy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path)
    execute, is_failing = bench.runtime.execute, asyncio.Event()

    async def check(run_spec: RunSpec, spec: ExecSpec) -> Exec:
        return await execute(run_spec, ExecSpec(("false",)) if is_failing.is_set() else spec)

    monkeypatch.setattr(bench.runtime, "execute", check)
    async with bench.task_manager() as task_manager:
        health = HealthCheck(("CMD", "sleep", "2"), interval_s=1, retries=1)
        await start(bench, task_manager, replace(ONE.spec, health=health))
        is_failing.set()
        await wait_until(lambda: bench.status(ONE.id).restarts)
        is_failing.clear()
        assert await wait_until(lambda: phase_of(bench) is Phase.SERVING) > 2


@virtual
async def test_at_most_one_task_is_not_restarted(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(
            bench, task_manager, replace(ONE.spec, mounts=(Mount(MountKind.VOLUME, "/d", "d"),))
        )
        bench.runtime.finish(ONE.id, 1)
        assert not await is_restarted(bench)


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (record(2), True),
        (replace(record(2), address=ONE_ADDRESS), False),
        (replace(record(2), task_name=f"web.1.{record(2).task}"), False),
    ],
)
@virtual
async def test_task_restarts_unless_its_slot_or_address_was_taken(
    tmp_path: Path, other: EndpointRecord, expected: bool
) -> None:
    bench = Bench(tmp_path, B)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager)
        bench.runtime.finish(ONE.id, 1)
        peer = EtherPeer(bench.ether, B)
        peer.attach(NET)
        peer.publish(NET, other.task, signed(B, other))
        assert await is_restarted(bench) is expected


@pytest.mark.parametrize(
    ("downtime_s", "secrets", "expected"),
    [(60, (), True), (60, (SECRET,), False), (DOWNTIME_S_MAX + 1, (), False), (-900, (), False)],
)
@pytest.mark.parametrize("is_orderly", [False, True])
@virtual
async def test_task_without_secrets_starts_after_a_brief_reboot(
    tmp_path: Path,
    downtime_s: float,
    secrets: tuple[FileReference, ...],
    expected: bool,
    is_orderly: bool,
) -> None:
    bench = Bench(tmp_path)
    policy = RestartPolicy(RestartCondition.ON_FAILURE, attempts_max=1)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager, replace(ONE.spec, secrets=secrets, restart=policy))
        if is_orderly:
            task_manager.shut_down()
            await asyncio.sleep(20)
            assert not bench.runtime.pid(ONE.id)
    bench.runtime.finish(ONE.id, 0)
    bench.boot_id = "second"
    bench.started_at += downtime_s
    async with bench.task_manager():
        assert await is_restarted(bench) is expected
        assert bench.status(ONE.id).attempts == ()


@virtual
async def test_reported_end_is_final_when_the_state_file_missed_it(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await start(bench, task_manager)
        await asyncio.sleep(2)
        outdated = (tmp_path / "worker/state").read_bytes()
        task_manager.set_assignment(assignment(replace(ONE, desired_state=TaskState.SHUTDOWN)))
        await wait_until(lambda: bench.status(ONE.id).state is TaskState.SHUTDOWN)
    (tmp_path / "worker/state").write_bytes(outdated)
    bench.boot_id = "second"
    async with bench.task_manager():
        await asyncio.sleep(30)
        assert not bench.runtime.pid(ONE.id)
