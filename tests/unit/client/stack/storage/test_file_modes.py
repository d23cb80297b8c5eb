"""The owners and modes of the files that `stack deploy` sends, against the real API."""

import os
import re
from pathlib import Path

import pytest

from tests.unit.client.conftest import Shell
from tests.unit.client.stack.staged_deployments import deploy, here, specs

__all__ = ["here"]
STACK = """
services:
  db:
    image: host
    command: serve
    volumes: ["./key:/key:ro", "./ssh:/ssh:ro"]
    secrets: [{source: key, target: secret, VERSION}]
    configs: [{source: key, target: config}]
secrets: {key: {file: ./key}}
configs: {key: {file: ./key}}
"""
OWNER = (1000, 1001) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
PUBLIC = (0, 0, 0o444)


def write_keys(mode: int) -> None:
    Path("ssh").mkdir(exist_ok=True)
    for path in (Path("key"), Path("ssh/id")):
        path.unlink(missing_ok=True)
        path.write_text("private")
        path.chmod(mode)
        os.chown(path, *OWNER)


def modes(shell: Shell) -> dict[str, tuple[int, int, int]]:
    task = specs(shell)["x_db"].task
    return {it.target: (it.uid, it.gid, it.mode) for it in (*task.secrets, *task.configs)}


@pytest.mark.parametrize(
    ("mode", "seen"),
    [(0o400, (*OWNER, 0o400)), (0o750, (*OWNER, 0o750)), (0o664, PUBLIC), (0o755, (0, 0, 0o555))],
)
async def test_chmod_reaches_every_kind_of_file(
    shell: Shell, mode: int, seen: tuple[int, int, int]
) -> None:
    write_keys(0o644)
    await deploy(shell, STACK, "", "--detach")
    write_keys(mode)
    await deploy(shell, STACK, "", "--detach")
    assert modes(shell) == dict.fromkeys(["secret", "config", "/key", "/ssh/id"], seen)
    again = await deploy(shell, STACK, "", "--detach")
    assert not re.search("^([+~]|note)", again, re.MULTILINE)


@pytest.mark.parametrize(
    ("keys", "seen"),
    [
        ("uid: '70'", (70, OWNER[1], 0o600)),
        ("mode: 0440", (*OWNER, 0o440)),
        ("mode: 0444", PUBLIC),
    ],
)
async def test_declared_owner_or_mode_takes_precedence(
    shell: Shell, keys: str, seen: tuple[int, int, int]
) -> None:
    write_keys(0o600)
    assert "/key (x_db) is " in await deploy(shell, STACK, keys, "--detach")
    assert modes(shell)["secret"] == seen


async def test_secret_stays_private_if_its_file_is_missing(shell: Shell) -> None:
    text = (
        "services: {db: {image: host, command: a, secrets: [key]}}\nsecrets: {key: {file: ./key}}"
    )
    write_keys(0o400)
    await deploy(shell, text, "", "--detach")
    before = specs(shell)
    os.remove("key")  # noqa: PTH107
    await deploy(shell, text, "", "--detach")
    assert specs(shell) == before
