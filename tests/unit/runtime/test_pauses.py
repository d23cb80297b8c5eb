"""Pauses of real tasks, with the freezers of cgroup v1 and v2 and with SIGSTOP."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from cluster.aio.waiting import poll_until
from cluster.runtime.base import ExecSpec, PauseError
from cluster.runtime.shim import freezer
from cluster.runtime.stats import processes_of
from tests.support.deadlines import PROMPT_S
from tests.unit.runtime.run_specs import run_spec

pytestmark = pytest.mark.promise("volume-export")
BUSY = ("sh", "-c", "echo ready; while true; do sleep 0.01; done")


class Task:
    """A running task that starts a process every few milliseconds."""

    def __init__(self, runtime, directory):
        self.runtime = runtime
        self.spec = run_spec(*BUSY)
        self.id = self.spec.task_id
        self.directory = directory / self.id
        self.shells = []

    def paused(self, limit_s=PROMPT_S):
        return self.runtime.paused([self.id], limit_s)

    def pids(self):
        return {it.pid for it in processes_of(self.runtime.pid(self.id))}

    def find_shells(self):
        """Find the shells, without their children, which look the same until they run `sleep`."""
        processes = processes_of(self.runtime.pid(self.id))
        parents = {it.pid: it.parent for it in processes if it.command == " ".join(BUSY)}
        self.shells = [pid for pid, parent in parents.items() if parent not in parents]
        return self.shells

    async def runs(self, timeout_s=PROMPT_S):
        """Return whether one of its shells starts another child, and reaps it."""

        def faults():
            return [Path(f"/proc/{it}/stat").read_text().split()[10] for it in self.shells]

        before = faults()
        return await poll_until(lambda: faults() != before, timeout_s, 0.01)


def use_v2_freezer(runtime, task, monkeypatch):
    """Move the task into the cgroup2 hierarchy of a hybrid host, which has no controllers."""
    group = Path("/sys/fs/cgroup/unified") / task.id
    if not os.access(group.parent, os.W_OK):
        return None
    group.mkdir()
    members = runtime._cgroups.members_files
    files = lambda _, name: (str(group / "cgroup.procs"), *members(name))  # noqa: E731
    monkeypatch.setattr(type(runtime._cgroups), "members_files", files)
    return group


@pytest.fixture(params=["container-cgroup", "process-v2", "process-signal", "container-signal"])
def runtime(request):
    kind, mechanism = request.param.split("-")
    return request.getfixturevalue(f"{kind}_runtime"), mechanism


@pytest.fixture
async def task(runtime, tmp_path, monkeypatch):
    runtime, mechanism = runtime
    task = Task(runtime, tmp_path / "tasks")
    group = use_v2_freezer(runtime, task, monkeypatch) if mechanism == "v2" else None
    if mechanism == "signal":
        monkeypatch.setattr(runtime._pauser, "_control_file", lambda _: None)
    await runtime.prepare(task.spec)
    await runtime.start(task.spec, None)
    assert await poll_until(task.find_shells, PROMPT_S, 0.05)
    yield task
    await runtime.remove(task.id)
    if group:
        group.rmdir()


async def test_pause_freezes_command_and_execs_and_delays_new_execs(task):
    running = await task.runtime.execute(task.spec, ExecSpec(BUSY))
    assert await poll_until(lambda: len(task.find_shells()) == 2, PROMPT_S, 0.05)
    async with asyncio.TaskGroup() as group, task.paused():
        late = group.create_task(task.runtime.execute(task.spec, ExecSpec(("true",))))
        assert not await task.runs(0.1)
        assert not late.done()
        with pytest.raises(PauseError) as refusal:
            async with task.paused():
                pass
        assert refusal.value.is_busy
    assert await task.runs()
    assert await (await late).wait() == 0
    await (await late).close()
    await running.close()


async def test_shim_thaws_task_at_the_limit(task):
    with pytest.raises(PauseError, match=r"reached its limit, 0\.5 s"):
        async with task.paused(0.5):
            assert await task.runs()


async def test_shim_thaws_task_when_daemon_disconnects(task, monkeypatch):
    monkeypatch.setattr("cluster.runtime.supervision.pauser._thaw_cgroup", lambda _: None)
    with pytest.raises(LookupError):
        async with task.paused(10 * PROMPT_S):
            raise LookupError
    assert await task.runs()


@pytest.mark.parametrize("name", ["SIGTERM", "SIGKILL"])
async def test_stop_ends_the_pause(task, name):
    with pytest.raises(PauseError, match="was stopped or got a signal"):
        async with task.paused(10 * PROMPT_S), asyncio.timeout(PROMPT_S):
            await task.runtime.stop(task.id, signal=name, grace_s=10 * PROMPT_S)
    assert not task.runtime.pid(task.id)


async def test_no_process_stays_frozen_when_shim_is_killed(task):
    pids = set()
    with pytest.raises(PauseError, match="lost its shim"):  # noqa: PT012
        async with task.paused():
            pids = task.pids()
            os.kill(task.runtime.pid(task.id), signal.SIGKILL)
    assert pids
    assert await poll_until(
        lambda: not any(Path(f"/proc/{it}").exists() for it in pids), PROMPT_S, 0.02
    )


async def test_thaw_by_another_program_fails_the_pause(task):
    with pytest.raises(PauseError, match="thawed by another program"):  # noqa: PT012
        async with task.paused():
            if control := task.runtime._pauser._control_file(task.id):
                control.write_text("THAWED" if control.name == "freezer.state" else "0")
            for pid in task.pids() if control is None else ():
                os.kill(pid, signal.SIGCONT)
            assert await task.runs()


async def test_task_of_previous_release_is_paused_and_thawed_at_the_limit(task):
    (task.directory / freezer.SOCKET).unlink()
    async with task.paused():
        assert not await task.runs(0.1)
    assert await task.runs()
    with pytest.raises(PauseError, match="reached its limit"):
        async with task.paused(0.5):
            assert await task.runs()
