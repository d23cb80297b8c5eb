"""Contract tests that the in-memory, host process and container runtimes must all pass."""

import asyncio
import signal

import pytest

from cluster.model.task import LogStream
from cluster.runtime.base import Exit, LogLine, Runtime, TaskRuntimeError
from tests.support.deadlines import DEADLINE_S
from tests.support.logs import each_line
from tests.unit.runtime.run_specs import FOREVER, run_spec

STUBBORN = ("sh", "-c", "trap '' TERM; echo ready; sleep 1000")


async def started(runtime: Runtime, *command: str) -> str:
    task = run_spec(*command)
    await runtime.prepare(task)
    assert await runtime.start(task, None) >= 0
    return task.task_id


async def wait_until_ready(runtime: Runtime, task_id: str) -> None:
    """Wait for the first line of output. Before that, a container's PID 1 ignores signals."""
    async for _ in runtime.logs(task_id, follow=True, tail=None, since_ns=0):
        break


async def output(
    runtime: Runtime, task_id: str, *, tail: int | None = None, since_ns: int = 0
) -> list[LogLine]:
    lines = runtime.logs(task_id, follow=False, tail=tail, since_ns=since_ns)
    return [line async for line in each_line(lines)]


async def test_wait_returns_exit_code(runtime: Runtime) -> None:
    assert await runtime.wait(await started(runtime, "true")) == Exit(0)
    assert await runtime.wait(await started(runtime, "sh", "-c", "exit 3")) == Exit(3)


async def test_exit_records_that_no_signal_was_sent(runtime: Runtime) -> None:
    assert (await runtime.wait(await started(runtime, "true"))).signal == 0


async def test_task_is_rejected_when_image_signal_or_command_is_invalid(runtime: Runtime) -> None:
    with pytest.raises(TaskRuntimeError, match="No such image: nginx"):
        await runtime.prepare(run_spec("true", image="nginx"))
    with pytest.raises(TaskRuntimeError, match="Invalid signal: SIGNOPE"):
        await runtime.prepare(run_spec("true", stop_signal="SIGNOPE"))
    assert list(await runtime.adopt()) == []
    with pytest.raises(
        TaskRuntimeError, match=r'^exec: "nope": executable file not found in \$PATH$'
    ):
        await started(runtime, "nope")


async def test_start_and_wait_fail_when_task_is_not_prepared_or_started(runtime: Runtime) -> None:
    task = run_spec("true")
    with pytest.raises(TaskRuntimeError, match="was not prepared"):
        await runtime.start(task, None)
    await runtime.prepare(task)
    with pytest.raises(TaskRuntimeError, match="has never been started"):
        await runtime.wait(task.task_id)
    await runtime.stop(task.task_id, signal="SIGTERM", grace_s=1)
    assert await output(runtime, task.task_id) == []
    await runtime.remove(task.task_id)
    await runtime.remove(task.task_id)


async def test_stop_terminates_task_without_signal_handler(runtime: Runtime) -> None:
    task_id = await started(runtime, *FOREVER)
    await wait_until_ready(runtime, task_id)
    await runtime.stop(task_id, signal="SIGTERM", grace_s=30)
    assert await runtime.wait(task_id) == Exit(128 + signal.SIGTERM)
    await runtime.stop(task_id, signal="SIGTERM", grace_s=30)


async def test_stop_kills_after_the_grace_period(runtime: Runtime) -> None:
    task_id = await started(runtime, *STUBBORN)
    await wait_until_ready(runtime, task_id)
    await runtime.stop(task_id, signal="TERM", grace_s=0.05)
    assert await runtime.wait(task_id) == Exit(128 + signal.SIGKILL)


async def test_stop_with_sigkill_does_not_wait(runtime: Runtime) -> None:
    task_id = await started(runtime, *STUBBORN)
    async with asyncio.timeout(DEADLINE_S):
        await runtime.stop(task_id, signal="9", grace_s=3 * DEADLINE_S)
    assert await runtime.wait(task_id) == Exit(128 + signal.SIGKILL)


async def test_send_signal_does_not_stop_task_that_ignores_it(runtime: Runtime) -> None:
    task_id = await started(runtime, *STUBBORN)
    await wait_until_ready(runtime, task_id)
    runtime.send_signal(task_id, "TERM")
    await asyncio.sleep(0.05)
    assert runtime.pid(task_id)
    runtime.send_signal(task_id, "SIGHUP")
    assert await runtime.wait(task_id) == Exit(128 + signal.SIGHUP)
    runtime.send_signal(task_id, "SIGHUP")
    with pytest.raises(TaskRuntimeError, match="Invalid signal: SIGNOPE"):
        runtime.send_signal(task_id, "SIGNOPE")


async def test_stop_rejects_unknown_signal(runtime: Runtime) -> None:
    task_id = await started(runtime, *FOREVER)
    with pytest.raises(TaskRuntimeError, match="Invalid signal"):
        await runtime.stop(task_id, signal="SIGNOPE", grace_s=0)
    await runtime.remove(task_id)


async def test_prepare_and_start_are_idempotent(runtime: Runtime) -> None:
    task = run_spec(*FOREVER)
    await runtime.prepare(task)
    pid = await runtime.start(task, None)
    await runtime.prepare(task)
    assert await runtime.start(task, None) == pid > 0
    await wait_until_ready(runtime, task.task_id)
    await runtime.stop(task.task_id, signal="SIGTERM", grace_s=30)
    assert await runtime.start(task, None) == 0
    assert await runtime.wait(task.task_id) == Exit(128 + signal.SIGTERM)


async def test_concurrent_waiters_all_receive_exit_status(runtime: Runtime) -> None:
    task_id = await started(runtime, "sh", "-c", "sleep 0.01; exit 4")
    assert await asyncio.gather(*(runtime.wait(task_id) for _ in range(3))) == [Exit(4)] * 3


async def test_logs_keep_streams_order_and_times(runtime: Runtime) -> None:
    task_id = await started(runtime, "sh", "-c", "echo one; sleep 0.02; echo two >&2; echo three")
    await runtime.wait(task_id)
    lines = await output(runtime, task_id)
    assert {(line.stream, line.data) for line in lines} == {
        (LogStream.STDOUT, b"one\n"),
        (LogStream.STDERR, b"two\n"),
        (LogStream.STDOUT, b"three\n"),
    }
    assert lines[0].data == b"one\n"
    assert [line.written_at_ns for line in lines] == sorted(line.written_at_ns for line in lines)
    assert await output(runtime, task_id, tail=2) == lines[1:]
    assert await output(runtime, task_id, tail=0) == []
    assert await output(runtime, task_id, since_ns=lines[1].written_at_ns) == lines[1:]


async def test_following_logs_ends_with_the_task(runtime: Runtime) -> None:
    task_id = await started(runtime, "sh", "-c", "echo one; sleep 0.05; echo two; echo three")
    lines = runtime.logs(task_id, follow=True, tail=None, since_ns=0)
    assert [line.data async for line in each_line(lines)] == [b"one\n", b"two\n", b"three\n"]


async def test_adopt_lists_tasks_until_they_are_removed(runtime: Runtime) -> None:
    running = await started(runtime, *FOREVER)
    ended = await started(runtime, "true")
    await runtime.wait(ended)
    assert sorted(await runtime.adopt()) == sorted([running, ended])
    await runtime.remove(running)
    await runtime.remove(ended)
    assert list(await runtime.adopt()) == []


async def test_reset_task_runs_again_until_it_is_retired(runtime: Runtime) -> None:
    task = run_spec("sh", "-c", "echo ready; exit 3")
    await runtime.prepare(task)
    for runs in (1, 2):
        await runtime.start(task, None)
        assert await runtime.wait(task.task_id) == Exit(3)
        assert len(await output(runtime, task.task_id)) == runs
        await runtime.reset(task)
    await runtime.retire(task.task_id)
    with pytest.raises(TaskRuntimeError, match="cannot be restarted"):
        await runtime.reset(task)
