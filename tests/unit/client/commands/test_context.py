"""Saved contexts: their precedence, and the fallback to another manager of the same cluster."""

import asyncio
import socket
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from cluster.api.http import access
from cluster.cli.root import main
from cluster.client.connection import contexts, fallback
from cluster.client.connection.api import Client
from cluster.client.connection.contexts import Manager
from cluster.client.connection.ssh_address import parse_ssh_address, url_of
from cluster.client.errors import CliError, DaemonUnreachableError
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.ids import NodeId
from cluster.model.node import Role
from cluster.state.changes import PutNode
from tests.fakes.backend import make_node
from tests.unit.client.conftest import Shell

pytestmark = pytest.mark.usefixtures("laptop_home")
DOWN = Manager("down", "unix:///nonexistent")


async def run(command: str, code: int = 0) -> str:
    """Run a command without `--host`."""
    result = await asyncio.to_thread(CliRunner().invoke, main, command.split())
    assert result.exit_code == code, result.output
    return result.output


@pytest.fixture
async def manager(shell: Shell) -> Manager:
    """Return the only manager of the default context `prod`."""
    await run(f"context create prod unix://{shell.socket}")
    return contexts.find("prod").managers[0]


@pytest.fixture
def silent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[Manager]:
    """Yield a manager that accepts connections and never responds."""
    monkeypatch.setattr(fallback, "QUICK_TIMEOUT_S", 0.05)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "silent"))
        listener.listen()
        yield Manager("silent", f"unix://{tmp_path}/silent")


@pytest.mark.parametrize(
    ("host", "context", "environment", "expected"),
    [
        ("", "", {}, "prod"),
        ("ssh://a", "", {"HIVEWIRE_CONTEXT": "test"}, ""),
        ("", "test", {"HIVEWIRE_HOST": "ssh://a"}, "test"),
        ("", "default", {}, ""),
        ("", "of-docker", {}, ""),
        ("", "", {"HIVEWIRE_HOST": "ssh://a", "HIVEWIRE_CONTEXT": "test"}, ""),
        ("", "", {"HIVEWIRE_CONTEXT": "test", "DOCKER_HOST": "ssh://a"}, "test"),
        ("", "", {"HIVEWIRE_CONTEXT": "default"}, ""),
        ("", "", {"DOCKER_HOST": "ssh://a"}, ""),
        ("", "", {"DOCKER_CONTEXT": "test"}, ""),
    ],
)
def test_default_context_yields_to_options_and_environment(
    monkeypatch: pytest.MonkeyPatch,
    host: str,
    context: str,
    environment: dict[str, str],
    expected: str,
) -> None:
    for name in ("prod", "test"):
        contexts.create(name, [DOWN])
    contexts.use("prod")
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert contexts.selected(host, context) == expected


async def test_contexts_are_listed_switched_and_removed(
    manager: Manager, monkeypatch: pytest.MonkeyPatch
) -> None:
    listing = "context ls --format {{.Name}}{{.Current}}"
    assert "already exists" in await run(f"context create prod {manager.url}", 1)
    assert "invalid context name" in await run(f"context create .. {manager.url}", 1)
    await run(f"context create test {manager.url}")
    assert await run(listing) == "prod\ntest*\n"
    assert "WARNING" not in await run("context use prod")
    assert "not found" in await run("context use typo", 1)
    assert "not found" in await run("context rm ..", 1)
    await run("context rm prod")
    assert await run(listing) == "test\n"
    monkeypatch.setenv("DOCKER_HOST", "ssh://a")
    assert "overrides" in await run("context use test")


async def test_context_is_not_created_for_a_host_outside_a_cluster(outside: Shell) -> None:
    assert "expected managers" in await run(f"context create prod unix://{outside.socket}", 1)
    assert contexts.load() == {}


async def test_damaged_file_selects_no_other_daemon(manager: Manager, laptop_home: Path) -> None:
    (laptop_home / "hivewire/contexts.json").write_text("[{")
    assert "failed to read" in await run("node ls", 1)
    await run(f"-H {manager.url} node ls")
    contexts.forget(manager.node)  # as after `node rm`, which has succeeded


@pytest.mark.promise("stored-formats")
def test_file_of_a_newer_client_is_neither_used_nor_overwritten(laptop_home: Path) -> None:
    contexts.create("prod", [])
    path, newer = laptop_home / "hivewire/contexts.json", '{"version": 2, "clusters": {}}'
    path.write_text(newer)
    with pytest.raises(CliError, match="Upgrade the client"):
        contexts.load()
    with pytest.raises(CliError, match="Upgrade the client"):
        contexts.create("test", [])
    assert path.read_text() == newer


def test_concurrent_edits_lose_no_manager() -> None:
    contexts.create("prod", [])
    managers = [Manager(str(it), f"ssh://m{it}", ("-i", "/key")) for it in range(16)]
    with ThreadPoolExecutor(8) as pool:
        for added in [pool.submit(contexts.remember, "prod", it) for it in managers]:
            added.result()
    assert set(contexts.find("prod").managers) == set(managers)


async def test_only_changes_announce_the_context(manager: Manager) -> None:
    assert f"Using context prod ({manager.url})" in await run("network create shop")
    assert "Using context" not in await run("network ls")


async def test_context_does_not_choose_the_node_that_leaves(shell: Shell, manager: Manager) -> None:
    assert "--host" in await run("swarm leave --force", 1)
    assert manager.node in shell.backend.snapshot().nodes
    assert "--host" in await run("swarm restore --key-file /dev/null /dev/null", 1)


async def test_fallback_does_not_choose_the_node_of_a_command(manager: Manager) -> None:
    contexts.remember("prod", DOWN, is_first=True)
    for command in ("volume rm data", "volume prune --all --force", "swarm unlock"):
        assert "--host" in await run(command, 1)
    assert "--host" not in await run("volume rm --node typo data", 1)
    contexts.forget(DOWN.node)
    assert f"Using context prod ({manager.url})" in await run("volume rm data", 1)


async def test_client_falls_back_and_remembers_the_manager(
    manager: Manager, silent: Manager
) -> None:
    for broken in (DOWN, silent):
        contexts.remember("prod", broken, is_first=True)
    assert (await run("node ls")).count("WARNING: skipped") == 2
    assert contexts.find("prod").managers == [manager, silent, DOWN]


async def test_starting_manager_is_awaited_if_no_other_has_a_leader(
    manager: Manager, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def start_slowly(_backend: object) -> None:
        await asyncio.sleep(4 * fallback.QUICK_TIMEOUT_S)

    contexts.remember("prod", DOWN)
    monkeypatch.setattr(fallback, "QUICK_TIMEOUT_S", 0.05)
    monkeypatch.setattr(access, "wait_while_starting", start_slowly)
    assert (await asyncio.to_thread(fallback.connect, "prod")).host == manager.url


@pytest.mark.promise("saved-context")
async def test_host_in_another_cluster_receives_no_request(shell: Shell, manager: Manager) -> None:
    contexts.remember("prod", manager._replace(node="earlier"))
    before = shell.backend.snapshot()
    assert "not in this context's cluster" in await run("network create shop", 125)
    assert shell.backend.snapshot() is before
    assert "Checking this host" not in await run("doctor", 125)


@pytest.mark.parametrize(("errors", "chosen"), [(["no leader", ""], 1), (["no leader"] * 2, 0)])
def test_manager_without_a_leader_is_the_last_choice(
    monkeypatch: pytest.MonkeyPatch, errors: list[str], chosen: int
) -> None:
    contexts.create("prod", [Manager(str(it), f"unix:///{it}") for it in range(2)])
    infos = [
        JsonObject({"Swarm": {"NodeID": str(it), "ControlAvailable": True, "Error": error}})
        for it, error in enumerate(errors)
    ]
    monkeypatch.setattr(Client, "get", Mock(side_effect=infos))
    assert fallback.connect("prod").host == f"unix:///{chosen}"


@pytest.mark.promise("saved-context")
async def test_interrupted_request_is_not_repeated(
    manager: Manager, monkeypatch: pytest.MonkeyPatch
) -> None:
    contexts.remove("prod")
    contexts.create("prod", [manager, manager])
    contexts.use("prod")
    post = Mock(side_effect=DaemonUnreachableError("lost the connection"))
    monkeypatch.setattr(Client, "post", post)
    await run("network create shop", 125)
    assert post.call_count == 1


@pytest.mark.parametrize("command", ["demote old", "update --role worker old"])
async def test_demoted_node_is_forgotten(shell: Shell, manager: Manager, command: str) -> None:
    old = NodeId("b" * 25)
    await shell.backend.commit([PutNode(make_node(old, "old", Role.MANAGER, 2))])
    contexts.remember("prod", Manager(old, "ssh://old"))
    await run(f"node {command}")
    assert contexts.find("prod").managers == [manager]
    contexts.forget(manager.node)
    assert "context create" in await run("node ls", 125)


async def test_removed_node_is_forgotten(shell: Shell, manager: Manager) -> None:
    lost = NodeId("b" * 25)
    await shell.backend.commit([PutNode(make_node(lost, "lost", Role.WORKER, 2))])
    contexts.remember("prod", Manager(lost, "ssh://lost"))
    await shell.run("node", "rm", "--force", "lost")
    assert contexts.find("prod").managers == [manager]


@pytest.mark.parametrize("user", ["", "admin", "ann@corp"])
@pytest.mark.parametrize("host", ["s1", "10.0.0.1", "2001:db8::1"])
def test_url_reaches_the_same_destination(user: str, host: str) -> None:
    url = url_of(f"{user}@{host}" if user else host)
    assert parse_ssh_address(url)[:2] == (user, host)
    assert url_of(url) == url
    with pytest.raises(CliError):
        parse_ssh_address(url_of(f"-o{host}"))
