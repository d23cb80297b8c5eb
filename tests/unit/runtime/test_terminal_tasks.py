"""Host and container tasks with a terminal or an open standard input."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Protocol

import pytest

from cluster.model.container import ContainerOptions
from cluster.model.task import LogStream
from cluster.runtime.base import RunSpec, TaskRuntimeError
from cluster.runtime.supervised import SupervisedRuntime
from tests.support.images import DirectoryImages, copy_programs, directory_image
from tests.support.logs import each_line


class Start(Protocol):
    """Starts a shell as a task, and returns the task's ID."""

    async def __call__(
        self, script: str, options: ContainerOptions, *, is_announced: bool = False
    ) -> str: ...


TERMINAL = ContainerOptions(has_tty=True, is_stdin_open=True)


@pytest.fixture
async def runtime(tmp_path: Path, _namespaces: None) -> AsyncIterator[SupervisedRuntime]:
    root = tmp_path / "root"
    root.mkdir(mode=0o755)
    copy_programs(root, "sh", "cat", "seq", "sleep", "stty", "tty")
    images = DirectoryImages(tools=directory_image([root]))
    made = SupervisedRuntime(tmp_path / "tasks", images=images)
    yield made
    for task in await made.adopt():
        await made.remove(task)
    await made.close()


@pytest.fixture(params=["host", "container"])
def start(request: pytest.FixtureRequest, runtime: SupervisedRuntime) -> Start:
    async def start(script: str, options: ContainerOptions, *, is_announced: bool = False) -> str:
        run_spec = RunSpec(
            f"x{os.getpid()}{request.param}{len(await runtime.adopt())}",
            "web.1",
            {"host": "host", "container": "tools"}[request.param],
            ("sh", "-c", script),
            options=options,
        )
        await runtime.prepare(run_spec)
        if is_announced:
            await runtime.announce_client(run_spec.task_id)
        await runtime.start(run_spec, None)
        return run_spec.task_id

    return start


async def test_terminal_supports_input_resize_and_interrupt(
    runtime: SupervisedRuntime, start: Start
) -> None:
    task = await start("read word; stty size; tty; echo $word; read _", TERMINAL)
    client = await runtime.attach(task)
    client.resize(40, 120)
    await client.write(b"hello\n")
    text = b""
    async for _, data in client.output():
        text += data
        if text.count(b"\n") == 4:
            await client.write(b"\x03")
    assert text.split()[:5] == [b"hello", b"40", b"120", b"/dev/pts/0", b"hello"]
    assert (await runtime.wait(task)).code == 130
    await client.close()
    logged = [
        line.data async for line in each_line(runtime.logs(task, follow=False, tail=2, since_ns=0))
    ]
    assert logged[0] == b"hello\r\n"


async def test_open_stdin_is_delivered_completely(runtime: SupervisedRuntime, start: Start) -> None:
    task = await start("cat; echo end >&2; exit 3", ContainerOptions(is_stdin_open=True))
    client = await runtime.attach(task)
    sent = bytes(range(256)) * 4000
    async with asyncio.TaskGroup() as group:

        async def send() -> None:
            await client.write(sent)
            await client.close_input()

        group.create_task(send())
        received = [(stream.value, data) async for stream, data in client.output()]
    assert b"".join(data for stream, data in received if stream == "stdout") == sent
    assert [data for stream, data in received if stream == "stderr"] == [b"end\n"]
    assert (await runtime.wait(task)).code == 3
    await client.close()


async def test_announced_client_receives_all_output(
    runtime: SupervisedRuntime, start: Start
) -> None:
    task = await start("seq 100000; exit 3", ContainerOptions(), is_announced=True)
    await asyncio.sleep(0.2)
    client = await runtime.attach(task)
    seen = b"".join([data async for _, data in client.output()])
    assert seen.split() == [b"%d" % number for number in range(1, 100_001)]
    assert (await runtime.wait(task)).code == 3
    await client.close()
    task = await start("echo hello", ContainerOptions(), is_announced=True)
    await asyncio.sleep(0.2)  # let the command exit
    client = await runtime.attach(task)
    assert [piece async for piece in client.output()] == [(LogStream.STDOUT, b"hello\n")]
    await client.close()


async def test_attach_fails_when_task_has_no_console(
    runtime: SupervisedRuntime, start: Start
) -> None:
    task = await start("cat; sleep 1000", ContainerOptions())
    with pytest.raises(TaskRuntimeError, match="failed to attach to the task"):
        await runtime.attach(task)
