"""The commands that report health agree with each other."""

from __future__ import annotations

import pytest

from cluster.model.faults import Fault, FaultKind
from cluster.model.node import Finding, Severity
from tests.unit.cli.conftest import Shell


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
    shell.backend.findings = [Finding("w1", "data", Severity.ERROR, "allow 4789/udp")]
    assert "4789" in await shell.run("doctor", code=1)
    shell.backend.board.set("test", [Fault(FaultKind(kind))])
    assert "4789" not in await shell.run("doctor", code=1)


async def test_doctor_lists_faults_outside_a_cluster(outside: Shell) -> None:
    outside.backend.board.set("test", [Fault(FaultKind.SIDECAR_FAILED, "DNS")])
    assert "its DNS sidecar" in await outside.run("doctor", code=1)
    assert "its DNS sidecar" in await outside.run("top")
