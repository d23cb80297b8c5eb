"""The lock of a stack, against the real API with an in-memory backend."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from cluster.client.connection.api import Client
from cluster.client.errors import CliError
from cluster.client.stack import lock
from cluster.model.secret_config import SecretOrConfig
from cluster.model.stack.release import LOCK_LABEL
from cluster.state.changes import Change, Premise, PutService, RelabelFile
from cluster.state.snapshot import Snapshot
from tests.unit.client.conftest import Shell
from tests.unit.polling import wait_until

pytestmark = pytest.mark.promise("deployment-order")
DEPLOY = ("stack", "deploy", "--detach", "s")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lock, "POLL_PERIOD_S", 0.01)
    Path("compose.yaml").write_text("services: {web: {image: host, command: serve}}")


@pytest.fixture
def daemon(shell: Shell) -> Client:
    return Client(f"unix://{shell.socket}")


def locks(shell: Shell) -> list[SecretOrConfig]:
    return [it for it in shell.backend.snapshot().files.values() if LOCK_LABEL in it.labels]


@pytest.mark.parametrize("command", ["deploy --detach", "rollback", "rm"])
async def test_locked_stack_is_not_changed(
    shell: Shell, daemon: Client, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    held = lock.locked(daemon, "s")
    await asyncio.to_thread(held.__enter__)
    try:
        await shell.run(*DEPLOY, "--dry-run")
        await shell.run("stack", "deploy", "--detach", "other")
        assert await shell.run("config", "ls", "-q") == ""
        monkeypatch.setattr(lock, "WAIT_MAX_S", 0.1)
        assert "still in use" in await shell.run("stack", *command.split(), "s", code=1)
        assert len(shell.backend.snapshot().services) == 1
    finally:
        await asyncio.to_thread(held.__exit__, None, None, None)
    assert not locks(shell)


async def test_idle_holder_renews_its_lock(
    shell: Shell, daemon: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock, "RENEWAL_PERIOD_S", 0.01)
    held = lock.locked(daemon, "s")
    await asyncio.to_thread(held.__enter__)
    first = locks(shell)[0].meta.version
    await wait_until(lambda: locks(shell)[0].meta.version > first + 1)
    await asyncio.to_thread(held.__exit__, None, None, None)


async def test_lock_that_is_renewed_never_expires(
    shell: Shell, daemon: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def renewed() -> Snapshot:
        await shell.backend.commit(
            [RelabelFile(it.id, it.name, it.labels, 0) for it in locks(shell)]
        )
        return shell.backend.snapshot()

    held = lock.locked(daemon, "s")
    await asyncio.to_thread(held.__enter__)
    monkeypatch.setattr(shell.backend, "fresh_snapshot", renewed)
    monkeypatch.setattr(lock, "EXPIRY_S", 0.0)
    monkeypatch.setattr(lock, "WAIT_MAX_S", 0.5)
    assert "still in use" in await shell.run(*DEPLOY, code=1)
    await asyncio.to_thread(held.__exit__, None, None, None)


async def test_silent_holder_loses_its_lock_and_changes_nothing(
    shell: Shell, daemon: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock, "EXPIRY_S", 0.0)
    held = lock.locked(daemon, "s")
    silent = await asyncio.to_thread(held.__enter__)
    assert "Waiting for process" in await shell.run(*DEPLOY)
    with pytest.raises(CliError, match="lost the stack's lock"):
        await asyncio.to_thread(silent.delete, "/services/s_web")
    with pytest.raises(CliError, match="lost the stack's lock"):
        await asyncio.to_thread(held.__exit__, None, None, None)
    assert shell.backend.snapshot().services
    assert not locks(shell)


async def test_request_is_not_committed_if_the_lock_is_lost_while_it_is_handled(
    shell: Shell, daemon: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = shell.backend.propose

    async def delayed(changes: Sequence[Change]) -> int:
        if locks(shell) and any(isinstance(it, PutService) for it in changes):
            await asyncio.to_thread(daemon.delete, f"/configs/{locks(shell)[0].id}")
        return await propose(changes)

    monkeypatch.setattr(shell.backend, "propose", delayed)
    assert "lost the stack's lock" in await shell.run(*DEPLOY, code=1)
    assert not shell.backend.snapshot().services
    assert not shell.backend.snapshot().files


async def test_every_write_of_a_stack_command_names_the_lock(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = shell.backend.propose
    unfenced: list[str] = []

    async def record(changes: Sequence[Change]) -> int:
        writes = [it for it in changes if not isinstance(it, Premise)]
        held = {it.id for it in locks(shell)}
        if not (isinstance(writes[0], RelabelFile) and writes[0].id in held):
            unfenced.extend(type(it).__name__ for it in writes)
        return await propose(changes)

    monkeypatch.setattr(shell.backend, "propose", record)
    monkeypatch.setattr(lock, "RENEWAL_PERIOD_S", 3600.0)
    await shell.run(*DEPLOY)
    (tmp_path / "compose.yaml").write_text("services: {web: {image: host, command: new}}")
    await shell.run(*DEPLOY)
    await shell.run("stack", "rollback", "--detach", "s")
    await shell.run("stack", "rm", "s")
    assert unfenced == ["PutFile", "DeleteFile"] * 4
