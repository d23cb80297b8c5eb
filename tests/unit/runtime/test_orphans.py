"""No process of an exec command or a health check ever becomes a child of the task's process 1.

Process 1 is `sleep`, which reaps nothing. An orphan therefore stays its child, dead or alive.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from cluster.runtime.base import Exec, ExecSpec, RunSpec
from tests.unit.polling import wait_until
from tests.unit.runtime.harness import Harness

pytestmark = pytest.mark.promise("no-orphans")
SCRIPTS = {
    "child": "sh -c 'echo; exec sleep 1000' || exit 1",
    "pipeline": "sleep 1000 | cat | sh -c 'echo; exec cat'",
    "nested shells": """sh -c "sh -c 'echo; sleep 1000; :'; :"; :""",
    "stopped parent": "sh -c '(echo; exec sleep 1000) & kill -STOP $$'; :",
    "parent that never waits": "sleep 1000 & echo; exec sleep 1000",
    "forking loop": "echo; while :; do sleep 0.01 & sleep 0.01; done",
    "earlier orphan": "(sleep 1000 &); echo; sleep 1000",
    "writer": "sh -c 'while :; do echo; done'; :",
}
"""Each prints once it has children."""


@dataclass
class Container:
    harness: Harness
    task: RunSpec
    first: psutil.Process

    @asynccontextmanager
    async def running(self, spec: ExecSpec) -> AsyncGenerator[Exec]:
        """Start a command, wait for its first output, and disconnect after the block."""
        command = await self.harness.runtime.execute(self.task, spec)
        try:
            async with aclosing(command.output()) as output:
                await anext(output)
            yield command
        finally:
            await command.close()

    def others(self) -> list[str]:
        """Return the command lines of all live processes except process 1."""
        found: list[str] = []
        namespace = _pid_namespace(self.first)
        for process in psutil.process_iter():
            with contextlib.suppress(OSError, psutil.Error):
                if _pid_namespace(process) == namespace and process != self.first:
                    found.append(" ".join(process.cmdline()).strip())
        return sorted(filter(None, found))

    async def assert_nothing_is_left(self) -> None:
        while self.others():
            assert not self.first.children()
            await asyncio.sleep(0.02)
        assert not self.first.children()


def _pid_namespace(process: psutil.Process) -> Path:
    return Path(f"/proc/{process.pid}/ns/pid").readlink()


def shell(script: str, *, has_tty: bool = False, has_input: bool = False) -> ExecSpec:
    return ExecSpec(("sh", "-c", script), has_tty=has_tty, has_input=has_input)


@pytest.fixture
async def container(harness: Harness) -> Container:
    task = await harness.start("container")
    first = psutil.Process(await harness.runtime.main_pid(task.task_id))
    return Container(harness, task, first)


@pytest.mark.parametrize("script", SCRIPTS.values(), ids=SCRIPTS)
async def test_abandoned_command_leaves_nothing_for_process_1(
    container: Container, script: str
) -> None:
    """A timeout, a task's stop, a client's disconnect and a daemon's exit all close the command."""
    for spec in (shell(script), shell(script, has_input=True), shell(script, has_tty=True)):
        async with container.running(spec):
            pass
        await container.assert_nothing_is_left()


async def test_killed_script_does_not_continue_with_its_next_command(container: Container) -> None:
    """It would, if its child were killed first."""
    async with container.running(shell("sh -c 'echo; exec cat'; : > /next", has_input=True)):
        pass
    await container.assert_nothing_is_left()
    assert await container.harness.execute(container.task, "[ -e /next ] || echo no") == "no\n"


async def test_background_process_outlives_its_command_and_is_reaped(container: Container) -> None:
    """Its first write after the disconnect raises SIGPIPE."""
    script = "(until [ -e /go ]; do sleep 0.02; done; echo late) & echo; exit 3"
    async with container.running(shell(script)) as command:
        assert await command.wait() == 3
    assert await container.harness.execute(container.task, "echo next") == "next\n"
    await container.harness.restart()
    assert f"sh -c {script}" in container.others()
    await container.harness.execute(container.task, ": > /go")
    await container.assert_nothing_is_left()


async def test_background_job_outlives_a_terminal_hangup_and_is_reaped(
    container: Container,
) -> None:
    script = "set -m; sleep 999 & echo; sleep 1000"
    async with container.running(shell(script, has_tty=True)) as command:
        top = psutil.Process(command.pid)
        await wait_until(lambda: len(top.children()) == 2)
        await wait_until(lambda: all(it.name() == "sleep" for it in top.children()))
        (job,) = (it for it in top.children() if it.cmdline() == ["sleep", "999"])
    await wait_until(lambda: not top.is_running())
    assert job.status() != psutil.STATUS_ZOMBIE
    job.kill()
    await container.assert_nothing_is_left()


async def test_command_that_is_canceled_while_it_starts_leaves_nothing(
    container: Container,
) -> None:
    for timeout_ms in range(25):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 2000):
                await container.harness.execute(container.task, "sleep 1000; :")
    await container.assert_nothing_is_left()


async def test_reaper_has_only_the_privileges_of_its_command(container: Container) -> None:
    show = "grep -E '^(Uid|Gid|Cap...|NoNewPrivs|Seccomp):' /proc/{0}/status; cat /proc/{0}/cgroup"
    own = await container.harness.execute(container.task, show.format("$$"))
    assert await container.harness.execute(container.task, show.format("$PPID")) == own
    denied = await container.harness.execute(container.task, "cat /proc/$PPID/environ")
    assert "Permission denied" in denied
    async with container.running(shell("echo; exec sleep 1000")) as command:
        reaper = psutil.Process(psutil.Process(command.pid).ppid())
        await wait_until(lambda: reaper.num_fds() == 1)
        # A health check such as `pgrep -f python` must not find it.
        await wait_until(lambda: container.others() == ["hivewire-exec", "sleep 1000"])


async def test_reaper_survives_signals_of_the_task(container: Container) -> None:
    async with container.running(shell("kill -TERM $PPID; echo; exit 3")) as command:
        assert await command.wait() == 3


@pytest.mark.parametrize("signal", ["KILL", "STOP"])
async def test_command_is_killed_although_it_has_disabled_its_reaper(
    container: Container, signal: str
) -> None:
    script = f"echo; read _; kill -{signal} $PPID; exec sleep 1000"
    async with container.running(shell(script, has_input=True)) as command:
        process = psutil.Process(command.pid)
        reaper = psutil.Process(process.ppid())
        await command.write(b"\n")
        if signal == "STOP":
            await wait_until(lambda: reaper.status() == psutil.STATUS_STOPPED)
        else:
            assert await command.wait() == 137
    await wait_until(lambda: process.status() == psutil.STATUS_ZOMBIE)
