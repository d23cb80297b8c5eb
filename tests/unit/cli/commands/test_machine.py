"""`hivewire machine` against a hostile host, which may report a false node ID."""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import AsyncGenerator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from cluster.api.server import serve
from cluster.cli.main import main
from cluster.cli.provision.members import has_path_mtu
from cluster.cli.provision.ssh import CommandResult, RemoteShell
from cluster.cli.provision.ssh import connect as connect_ssh
from cluster.client.json_object import JsonObject
from cluster.model.ids import NodeId
from cluster.model.node import Role
from cluster.model.volume import VolumeBinding
from cluster.node.doctor.connectivity_checks import diagnose_path
from cluster.state.changes import PutNode, PutVolumeBinding
from dataplane.driver import PathMtus
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.cli.conftest import Shell
from tests.unit.node.doctor.test_doctor import NODE

OWN, VICTIM = NodeId("a" * 25), NodeId("b" * 25)


@pytest.fixture
async def claims(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncGenerator[list[str]]:
    """Route SSH to the worker OWN. Yield the IDs that it reports in turn; the last one repeats."""
    claimed: list[str] = []

    def attempt(_remote: RemoteShell, script: str, _stdin: bytes = b"") -> CommandResult:
        output = ""
        if script.startswith("hivewire info"):
            node = claimed.pop(0) if len(claimed) > 1 else claimed[0]
            state = "active" if node else "inactive"
            output = json.dumps({"Swarm": {"NodeID": node, "LocalNodeState": state}})
        elif script.startswith("hivewire doctor"):
            output = json.dumps({"Severity": "ok", "Text": "1500 bytes pass"})
        elif script.startswith("hivewire machine"):
            arguments = ["-H", f"unix://{tmp_path / OWN[0]}", *script.split()[1:]]
            output = CliRunner().invoke(main, arguments).output
        return CommandResult(0, output, "")

    def connect(*_: object) -> nullcontext[RemoteShell]:
        return nullcontext(RemoteShell("host", ()))

    async def connect_node(node: NodeId) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(tmp_path / node[0]))
        return connection

    monkeypatch.setattr(RemoteShell, "attempt", attempt)
    monkeypatch.setattr("cluster.cli.commands.machine.connect", connect)
    monkeypatch.setattr(shell.backend, "connect_node", connect_node)
    for index, node in enumerate((OWN, VICTIM), 2):
        await shell.backend.commit([PutNode(make_node(node, f"w{index}", Role.WORKER, index))])
    async with serve(MemoryBackend(), tmp_path / "a"), serve(MemoryBackend(), tmp_path / "b"):
        yield claimed


@pytest.mark.parametrize(
    ("command", "claimed", "error"),
    [
        ("rm --force", [VICTIM], "failed to prove"),
        ("rm", [VICTIM[:5]], "another cluster"),
        ("add --manager --force", [VICTIM], "failed to prove"),
        ("add", ["", "", VICTIM], "expected the ID of a new node"),
    ],
)
async def test_machine_changes_nothing_when_it_claims_another_node(
    shell: Shell, claims: list[str], command: str, claimed: list[str], error: str
) -> None:
    claims.extend(claimed)
    before = shell.backend.snapshot()
    output = await shell.run("machine", *command.split(), "host", code=1)
    assert shell.backend.snapshot() is before
    assert error in output


async def test_machine_rm_removes_the_proven_node(shell: Shell, claims: list[str]) -> None:
    claims.append(OWN)
    await shell.run("machine", "rm", "host")
    assert shell.backend.snapshot().nodes.keys() & {OWN, VICTIM} == {VICTIM}


@pytest.mark.parametrize("options", [(), ("--volumes",)])
async def test_machine_rm_changes_nothing_when_volumes_are_bound(
    shell: Shell, claims: list[str], options: tuple[str, ...]
) -> None:
    claims.append(OWN)
    await shell.backend.commit([PutVolumeBinding(VolumeBinding("data", "db", 1, OWN, "w2"))])
    before = shell.backend.snapshot()
    assert "data (db.1)" in await shell.run("machine", "rm", *options, "host", code=1)
    assert shell.backend.snapshot() is before


def test_path_mtu_is_recognized_in_the_doctors_wording() -> None:
    ((_, _, text),) = diagnose_path(NODE, PathMtus(1500, {NODE.index: 1500}), 4789, "eth0")
    assert has_path_mtu([JsonObject({"Text": text})])
    assert not has_path_mtu([JsonObject({"Text": "reachable"})])


def test_host_gets_nothing_that_the_ssh_configuration_forwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "config"
    config.write_text(
        "ForwardAgent yes\nForwardX11 yes\nRemoteForward /tmp/gpg /run/gpg\n"
        "GSSAPIDelegateCredentials yes\n"
    )
    monkeypatch.setattr(RemoteShell, "attempt", Mock(return_value=CommandResult(0, "0", "")))
    with connect_ssh("host.invalid", ("-F", str(config)), str) as remote:
        command = [*remote.ssh, "-G", remote.name]
        settings = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert {"forwardagent no", "forwardx11 no"} <= set(settings.splitlines())
    assert "/run/gpg" not in settings
    assert "gssapidelegatecredentials yes" not in settings
