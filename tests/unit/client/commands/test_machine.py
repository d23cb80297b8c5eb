"""`hivewire machine` against a hostile host, which may report a false node ID."""

import json
import socket
import subprocess
from collections.abc import AsyncGenerator
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from cluster.api.server import serve
from cluster.cli.root import main
from cluster.client.connection import contexts
from cluster.client.errors import ApiError
from cluster.client.provision import members
from cluster.client.provision.members import has_path_mtu
from cluster.client.provision.ssh import CommandResult, RemoteShell
from cluster.client.provision.ssh import connect as connect_ssh
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.ids import NodeId
from cluster.model.node import Role
from cluster.model.volume import VolumeBinding
from cluster.node.doctor.connectivity_checks import diagnose_path, summarize
from cluster.state.changes import PutNode, PutVolumeBinding
from cluster.state.volumes import all_bindings
from dataplane.driver import PathMtus
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.client.conftest import Shell
from tests.unit.node.doctor.sample_node import NODE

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
            output = json.dumps({"Severity": "ok", "Check": "path", "Text": "1500 bytes pass"})
        elif script.startswith("hivewire machine"):
            arguments = ["-H", f"unix://{tmp_path / OWN[0]}", *script.split()[1:]]
            output = CliRunner().invoke(main, arguments).output
        return CommandResult(0, output, "")

    def connect(*_: object) -> nullcontext[RemoteShell]:
        return nullcontext(RemoteShell("host", ()))

    async def connect_node(node: NodeId) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(tmp_path / node[0] if node in (OWN, VICTIM) else shell.socket))
        return connection

    monkeypatch.setattr(RemoteShell, "attempt", attempt)
    monkeypatch.setattr("cluster.client.commands.machine.connect", connect)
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
        ("add --label zone=home", [VICTIM], "failed to prove"),
        ("upgrade", [""], "not in the cluster"),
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


async def test_machine_add_sets_labels_and_keeps_others(shell: Shell, claims: list[str]) -> None:
    claims.append(OWN)
    await shell.run("node", "update", "--label-add=zone=old", "--label-add=disk=ssd", OWN)
    await shell.run("machine", "add", "--label=zone=home", "host")
    assert shell.backend.snapshot().nodes[OWN].spec.labels == {"zone": "home", "disk": "ssd"}


async def test_machine_upgrade_prints_only_findings_that_are_not_ok(
    shell: Shell, claims: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    claims.append(OWN)
    texts = {"ok": "1500 bytes pass", "warning": "the clock is off"}
    findings = [
        JsonObject({"Severity": severity, "Node": "w2", "Check": "path", "Text": text})
        for severity, text in texts.items()
    ]
    monkeypatch.setattr("cluster.client.provision.host.run_doctor", Mock(return_value=findings))
    monkeypatch.setattr("cluster.client.provision.host.is_unpackaged", Mock(return_value=False))
    monkeypatch.setattr("cluster.client.provision.host.install", Mock())
    output = await shell.run("machine", "upgrade", "host")
    assert texts["warning"] in output
    assert texts["ok"] not in output


async def test_machine_rm_removes_the_proven_node(shell: Shell, claims: list[str]) -> None:
    claims.append(OWN)
    await shell.run("machine", "rm", "host")
    assert shell.backend.snapshot().nodes.keys() & {OWN, VICTIM} == {VICTIM}


@pytest.mark.parametrize("service", ["--name db", "--name renamed --mount src=data,dst=/srv"])
@pytest.mark.parametrize("options", [(), ("--volumes",)])
async def test_machine_rm_changes_nothing_when_volumes_are_bound(
    shell: Shell, claims: list[str], options: tuple[str, ...], service: str
) -> None:
    claims.append(OWN)
    await shell.run("service", "create", "-d", *service.split(), "host", "true")
    await shell.backend.commit([PutVolumeBinding(VolumeBinding("data", "db", 1, OWN, "w2"))])
    before = shell.backend.snapshot()
    assert "data (db.1)" in await shell.run("machine", "rm", *options, "host", code=1)
    assert shell.backend.snapshot() is before


async def test_machine_rm_deletes_volumes_of_removed_services_only_on_request(
    shell: Shell, claims: list[str]
) -> None:
    claims.append(OWN)
    await shell.backend.commit([PutVolumeBinding(VolumeBinding("data", "db", 1, OWN, "w2"))])
    before = shell.backend.snapshot()
    assert "data of removed services" in await shell.run("machine", "rm", "host", code=1)
    assert shell.backend.snapshot() is before
    assert "pending" not in (await shell.run("machine", "rm", "--volumes", "host")).lower()
    assert OWN not in shell.backend.snapshot().nodes
    assert not list(all_bindings(shell.backend.snapshot()))


@pytest.mark.promise("saved-context")
@pytest.mark.usefixtures("laptop_home")
@pytest.mark.parametrize(
    ("saved", "has_state", "nodes"),
    [(None, True, 1), (None, False, 1), ("", True, 2), (OWN, True, 1)],
)
def test_init_changes_no_host_in_another_cluster(
    monkeypatch: pytest.MonkeyPatch, saved: str | None, nodes: int, *, has_state: bool
) -> None:
    scripts: list[str] = []

    def attempt(_remote: RemoteShell, script: str, _stdin: bytes = b"") -> CommandResult:
        scripts.append(script)
        swarm = {"NodeID": VICTIM, "LocalNodeState": "active", "Nodes": nodes}
        status = int("node.json" in script and not has_state)
        return CommandResult(status, json.dumps({"Swarm": swarm}), "")

    monkeypatch.setattr(RemoteShell, "attempt", attempt)
    monkeypatch.setattr(
        "cluster.client.commands.machine.connect",
        Mock(return_value=nullcontext(RemoteShell("s1", ()))),
    )
    if saved is not None:
        contexts.create("s1", [contexts.Manager(saved, "ssh://s1")])
    before = contexts.load()
    assert "already in a cluster" in CliRunner().invoke(main, ["machine", "init", "s1"]).output
    assert all(it.startswith(("command -v", "test -e", "hivewire info")) for it in scripts)
    assert contexts.load() == before


async def test_machine_rm_keeps_a_last_node_that_has_services(
    shell: Shell, claims: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    claims.append(OWN)
    monkeypatch.setattr(members, "node_ids", Mock(return_value={OWN}))
    await shell.run("service", "create", "-d", "host", "true")
    assert "this is the last node" in await shell.run("machine", "rm", "host", code=1)
    assert "no longer exists" in await shell.run("machine", "rm", "--force", "host")


def test_node_update_is_repeated_only_if_the_node_has_changed() -> None:
    daemon = Mock()
    daemon.get.side_effect = [JsonObject({"Version": {"Index": it}}) for it in (1, 2, 2, 2)]
    daemon.post.side_effect = [ApiError(500, "conflict"), ApiError(400, "label out of sequence")]
    with pytest.raises(ApiError, match="label"):
        members.update(daemon, OWN, Availability="active")


def test_path_mtu_is_recognized_by_the_name_of_its_check() -> None:
    passed = diagnose_path(NODE, PathMtus(1500, {NODE.index: 1500}), 4789, "eth0")
    (measured,) = summarize("web2", passed)
    (unmeasured,) = summarize("web2", [replace(passed[0], kind="gossip-alive")])
    assert has_path_mtu([JsonObject({"Check": measured.check})])
    assert not has_path_mtu([JsonObject({"Check": unmeasured.check, "Text": unmeasured.text})])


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
