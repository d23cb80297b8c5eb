"""A command that started earlier never replaces the result of one that started later."""

import asyncio
import os
import threading
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.client.connection.api import Client
from cluster.client.stack import lock
from cluster.client.stack.releases.history import History
from tests.unit.client.conftest import Shell

pytestmark = pytest.mark.promise("deployment-order")
OVERTAKEN = "started after this one"
HANG_S = 60.0


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lock, "POLL_PERIOD_S", 0.01)
    for version in "123":
        Path(f"{version}.yaml").write_text(compose_file(version))


def compose_file(version: str) -> str:
    return f"services: {{web: {{image: host, command: '{version}'}}}}"


def deploy(version: str) -> str:
    return f"stack deploy --detach -c {version}.yaml s"


def deployed(shell: Shell) -> str:
    (service,) = shell.backend.snapshot().services.values()
    return service.spec.task.command[0]


class Pause:
    """Suspends a command just before it asks for the lock."""

    def __init__(self, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
        self._shell = shell
        self._monkeypatch = monkeypatch

    @asynccontextmanager
    async def during(self, command: str, code: int) -> AsyncGenerator[asyncio.Task[str]]:
        """Start a command, run the block, and let the command end with `code`."""
        is_paused = threading.Event()
        may_resume = threading.Event()

        def pause_once() -> None:
            if not is_paused.is_set():
                is_paused.set()
                may_resume.wait(HANG_S)

        self._monkeypatch.setattr(lock, "unwind_on_termination", pause_once)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(self._shell.run(*command.split(), code=code))
            try:
                assert await asyncio.to_thread(is_paused.wait, HANG_S)
                yield task
            finally:
                may_resume.set()


@pytest.fixture
def pause(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Pause:
    return Pause(shell, monkeypatch)


@pytest.mark.parametrize(
    ("earlier", "later", "result"),
    [
        (deploy("1"), deploy("3"), "3"),
        (deploy("3"), deploy("2"), "2"),  # the later one changes nothing
        (deploy("3"), "stack rollback --detach s", "1"),
        ("stack rollback --detach s", deploy("3"), "3"),
        ("stack rm s", deploy("3"), "3"),
    ],
)
async def test_overtaken_command_changes_nothing(
    shell: Shell, pause: Pause, earlier: str, later: str, result: str
) -> None:
    for version in "12":
        await shell.run(*deploy(version).split())
    async with pause.during(earlier, code=1) as command:
        await shell.run(*later.split())
    assert OVERTAKEN in command.result()
    assert deployed(shell) == result
    await shell.run(*deploy("2").split())
    assert deployed(shell) == "2"


async def test_deployment_starts_before_it_reads_its_file(shell: Shell) -> None:
    os.mkfifo("slow.yaml")
    async with asyncio.TaskGroup() as group:
        earlier = group.create_task(shell.run(*deploy("slow").split(), code=1))
        with await asyncio.to_thread(Path("slow.yaml").open, "w") as pipe:
            await shell.run(*deploy("3").split())
            pipe.write(compose_file("2"))
    assert OVERTAKEN in earlier.result()
    assert deployed(shell) == "3"


async def test_later_deployment_follows_an_earlier_one_that_ends_after_its_start(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon = Client(f"unix://{shell.socket}")
    earlier_start = await asyncio.to_thread(lock.read_start, daemon)
    await shell.run("config", "create", "any-change", "-", stdin="x")
    async with Pause(shell, monkeypatch).during(deploy("3"), code=0):
        monkeypatch.setattr(
            "cluster.client.stack.deploy.read_start", Mock(return_value=earlier_start)
        )
        await shell.run(*deploy("2").split())
    assert deployed(shell) == "3"


async def test_other_stacks_and_rejected_deployments_overtake_nothing(
    shell: Shell, pause: Pause
) -> None:
    await shell.run(*deploy("1").split())
    await asyncio.to_thread(Path("bad.yaml").write_text, "services: {web: {image: No Image}}")
    async with pause.during(deploy("2"), code=0):
        await shell.run("stack", "deploy", "--detach", "-c", "3.yaml", "other")
        await shell.run("stack", "rm", "other")
        await shell.run(*deploy("bad").split(), code=1)
    assert deployed(shell) == "2"


async def test_later_deployment_that_was_killed_is_not_replaced(
    shell: Shell, pause: Pause, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock, "EXPIRY_S", 0.0)
    async with pause.during(deploy("2"), code=1) as earlier:
        with monkeypatch.context() as killed:
            killed.setattr(History, "add", Mock())
            killed.setattr(Client, "delete", Mock())  # the lock stays
            await shell.run(*deploy("3").split())
    assert OVERTAKEN in earlier.result()
    assert deployed(shell) == "3"
