"""The commands that report health agree with each other."""

import socket
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli.commands import doctor
from cluster.cli.root import main
from cluster.model.faults import Fault, FaultKind
from cluster.model.problems import problem
from tests.unit.client.conftest import Shell
from tests.unit.free_port import free_port


@pytest.mark.promise("same-problems")
async def test_all_views_show_the_same_problem(shell: Shell) -> None:
    await shell.run("service", "create", "-d", "--name", "web", "host", "true")
    assert "PROBLEM" not in await shell.run("service", "ls") + await shell.run("node", "ls")
    await shell.run("doctor")
    (task,) = shell.backend.snapshot().tasks

    shell.backend.board.set("test", [Fault(FaultKind.TASK_NETWORK_FAILED, task)])

    cause = "cannot configure the network of task web.1"
    assert cause in await shell.run("doctor", code=1)
    assert cause in await shell.run("service", "ls")
    assert cause in await shell.run("node", "ls")
    assert (await shell.run("top")).count(cause) == 2  # the node's row and the service's
    assert cause in await shell.run("node", "inspect", "n1", "--format", "{{.Status.Message}}")


@pytest.mark.parametrize(
    "kind",
    ["data-plane-failed", "host-is-copy", "identity-damaged", "raft-damaged", "manager-locked"],
)
async def test_doctor_does_not_blame_the_firewall_for_a_known_fault(
    shell: Shell, kind: str
) -> None:
    shell.backend.findings = [problem("vxlan-silent", "w1", port=4789, iptables="iptables")]
    assert "4789" in await shell.run("doctor", code=1)
    shell.backend.board.set("test", [Fault(FaultKind(kind))])
    assert "4789" not in await shell.run("doctor", code=1)


async def test_doctor_lists_faults_outside_a_cluster(outside: Shell) -> None:
    outside.backend.board.set("test", [Fault(FaultKind.SIDECAR_FAILED, "DNS")])
    assert "its DNS sidecar" in await outside.run("doctor", code=1)
    assert "its DNS sidecar" in await outside.run("top")


def test_doctor_fails_if_the_daemon_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "TIMEOUT_S", 0.01)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{tmp_path}/s")
        listener.listen()
        result = CliRunner().invoke(main, ["-H", f"unix://{tmp_path}/s", "doctor"])
    assert (result.exit_code, "timed out" in result.output) == (125, True)


def test_doctor_does_not_check_this_host_instead_of_a_remote_one() -> None:
    result = CliRunner().invoke(main, ["-H", f"tcp://127.0.0.1:{free_port()}", "doctor"])
    assert result.exit_code != 0
    assert "SEVERITY" not in result.output
