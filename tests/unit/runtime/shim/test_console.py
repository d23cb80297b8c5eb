"""The console with well-behaved, slow and malicious clients."""

import asyncio
import os
import select
import socket
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, contextmanager
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.model.task import LogStream
from cluster.runtime.console_client import ConsoleClient, attach
from cluster.runtime.shim import console
from cluster.runtime.shim.console import Console
from tests.support.deadlines import DEADLINE_S


class Supervision:
    """Serves a console whose task copies its input to its output, as `cat` does."""

    def __init__(self, directory: Path) -> None:
        self.poll = select.poll()
        self.task_stdin, stdin_fd = os.pipe2(os.O_NONBLOCK)
        self.console = Console(str(directory), self.poll, stdin_fd=stdin_fd, has_terminal=False)
        self.poll.register(self.task_stdin, select.POLLIN)
        self.is_over = False

    def run(self) -> None:
        """Serve until the input is closed."""
        while not self.is_over:
            self.step(timeout_ms=2000)
        self.close()

    def close(self) -> None:
        self.console.close()
        os.close(self.task_stdin)

    def step(self, timeout_ms: int = 0) -> None:
        for descriptor, events in self.poll.poll(timeout_ms):
            if descriptor != self.task_stdin:
                self.console.serve(descriptor, events)
            elif data := os.read(self.task_stdin, 1000):
                self.console.broadcast(console.STDOUT, data)
            else:
                self.is_over = True


@contextmanager
def serving(supervision: Supervision) -> Generator[None]:
    thread = threading.Thread(target=supervision.run)
    thread.start()
    yield
    thread.join(DEADLINE_S)
    assert not thread.is_alive()


async def until(client: ConsoleClient, last: bytes) -> AsyncGenerator[tuple[LogStream, bytes]]:
    async with aclosing(client.output()) as output:
        async for stream, data in output:
            yield stream, data
            if data == last:
                return


async def test_client_input_is_echoed_by_task(tmp_path: Path) -> None:
    supervision = Supervision(tmp_path)
    with serving(supervision):
        client = await attach(tmp_path)
        await client.write(b"hello")
        async with aclosing(client.output()) as output:
            assert await anext(output) == (LogStream.STDOUT, b"hello")
        await client.close_input()
    await client.close()


@pytest.mark.promise("node-shares")
async def test_first_client_receives_bounded_backlog(tmp_path: Path) -> None:
    supervision = Supervision(tmp_path)
    for _ in range(100):
        supervision.console.broadcast(console.STDOUT, bytes(1000))
    supervision.console.broadcast(console.STDERR, b"$ ")
    with serving(supervision):
        client = await attach(tmp_path)
        seen = [len(data) async for _, data in until(client, b"$ ")]
        assert 60 <= len(seen) <= 66
        await client.close_input()
    await client.close()


def test_console_is_busy_while_client_does_not_read(tmp_path: Path) -> None:
    supervision = Supervision(tmp_path)
    client = socket.socket(socket.AF_UNIX)
    client.connect(str(tmp_path / console.SOCKET))
    client.sendall(console.HEADER.pack(console.WATCH, 0))
    supervision.step()
    supervision.step()
    sent = 0
    for _ in range(10_000):
        supervision.console.broadcast(console.STDERR, bytes(1000))
        sent += 1000 + console.HEADER.size
        if supervision.console.is_busy:
            break
    while sent:
        sent -= len(client.recv(sent))
        supervision.step()
    assert not supervision.console.is_busy
    client.close()
    supervision.close()


async def test_client_that_leaves_with_unsent_input_does_not_block_the_task(tmp_path: Path) -> None:
    supervision = Supervision(tmp_path)
    supervision.poll.unregister(supervision.task_stdin)  # the task is busy with its output
    client = await attach(tmp_path)
    async with asyncio.TaskGroup() as group:
        writing = group.create_task(client.write(bytes(5_000_000)))
        for _ in range(50):
            await asyncio.sleep(0)
            supervision.step()
        writing.cancel()
    for _ in range(20):  # more than the socket buffers
        supervision.console.broadcast(console.STDOUT, bytes(50_000))
    await client.close()
    for _ in range(5):
        supervision.step()
        await asyncio.sleep(0)
    assert not supervision.console.is_busy
    supervision.close()
    for _ in range(5):  # the client's transport closes
        await asyncio.sleep(0)


async def test_input_of_a_client_that_has_left_survives_later_output(tmp_path: Path) -> None:
    supervision = Supervision(tmp_path)
    client = await attach(tmp_path)
    supervision.step()
    supervision.step()
    await client.write(b"last")
    await client.close_input()
    await client.close()
    supervision.console.broadcast(console.STDOUT, b"unread")
    for _ in range(5):
        supervision.step()
    supervision.close()
    assert supervision.is_over


@given(st.binary(max_size=200))
@settings(max_examples=100, deadline=None)
def test_console_survives_arbitrary_client_data(
    tmp_path_factory: pytest.TempPathFactory, junk: bytes
) -> None:
    directory = tmp_path_factory.mktemp("c")
    supervision = Supervision(directory)
    client = socket.socket(socket.AF_UNIX)
    client.connect(str(directory / console.SOCKET))
    client.sendall(junk)
    client.close()
    for _ in range(5):
        supervision.step()
    supervision.close()


async def test_strict_client_fails_if_it_attached_too_late(tmp_path: Path) -> None:
    supervision = Supervision(tmp_path)
    supervision.console.broadcast(console.STDOUT, bytes(console.BACKLOG_BYTES_MAX))
    client = await attach(tmp_path, is_strict=True)
    supervision.close()
    with pytest.raises(ConnectionError, match="incomplete"):
        _ = [it async for it in client.output()]
    await client.close()


async def test_last_output_survives_unread_input(tmp_path: Path) -> None:
    supervision = Supervision(tmp_path)
    client = await attach(tmp_path)
    supervision.console.broadcast(console.STDOUT, b"last")
    supervision.close()
    await client.write(b"too late")
    assert [data async for _, data in client.output()] == [b"last"]
    await client.close()


async def test_output_that_is_unsent_at_the_exit_is_delivered(tmp_path: Path) -> None:
    supervision = Supervision(tmp_path)
    client = await attach(tmp_path, is_strict=True)
    supervision.step()
    supervision.step()
    for _ in range(20):
        supervision.console.broadcast(console.STDOUT, bytes(50_000))
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(supervision.close))
        size_bytes = sum([len(data) async for _, data in client.output()])
    await client.close()
    assert size_bytes == 1_000_000
