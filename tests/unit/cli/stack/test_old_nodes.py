"""`stack deploy` of services without `deploy`, while a node has protocol level 1."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cluster.model.protocol_level import LEVEL
from cluster.state.changes import PutNode
from tests.fakes import backend
from tests.unit.cli.conftest import Shell
from tests.unit.cli.stack.test_stages import deploy, end, here, running, specs

__all__ = ["here"]
FILE = "services: {app: {image: host, command: a, VERSION}}"
LABELS = "labels: [com.docker.stack.defaults=compose]"


@pytest.fixture
async def shell(outside: Shell, monkeypatch: pytest.MonkeyPatch) -> Shell:
    monkeypatch.setattr(backend, "LEVEL", 1)
    await outside.run("swarm", "init")
    return outside


def condition(shell: Shell) -> str:
    return specs(shell)["x_app"].task.restart.condition.value


async def test_deployed_server_always_restarts_until_the_upgrade_ends(shell: Shell) -> None:
    assert "warning" not in await deploy(shell, FILE, "deploy: {replicas: 1}")
    for _ in range(2):
        output = await deploy(shell, FILE, "", "--quiet")
        assert condition(shell) == "any"
        assert "x_app restarts even after status 0" in output
        assert "start_period" in output
    (node,) = shell.backend.snapshot().nodes.values()
    upgraded = replace(node.description, protocol_level=LEVEL)
    await shell.backend.commit([PutNode(replace(node, description=upgraded))])
    assert "warning" not in await deploy(shell, FILE, "")
    assert condition(shell) == "on-failure"


async def test_devices_wait_for_the_end_of_the_upgrade(shell: Shell) -> None:
    keys = "restart: always, devices: [/dev/fuse]"
    assert "x_app gets no `devices` until" in await deploy(shell, FILE, keys)
    assert not specs(shell)["x_app"].task.options.devices
    label = "--label-add=hivewire.devices=/dev/fuse"
    assert "finish the upgrade" in await shell.run(
        "service", "update", "-d", label, "x_app", code=1
    )
    (node,) = shell.backend.snapshot().nodes.values()
    upgraded = replace(node.description, protocol_level=LEVEL)
    await shell.backend.commit([PutNode(replace(node, description=upgraded))])
    assert "warning" not in await deploy(shell, FILE, keys)
    assert specs(shell)["x_app"].task.options.devices


async def test_zones_are_rejected_until_the_upgrade_ends(shell: Shell) -> None:
    keys = "ports: ['80:80'], deploy: {labels: [hivewire.balance=zone]}"
    assert "hivewire.balance=zone: finish the upgrade" in await deploy(shell, FILE, keys, code=1)


async def test_new_server_with_a_port_always_restarts(shell: Shell) -> None:
    await deploy(shell, FILE, "ports: ['80:80']")
    assert condition(shell) == "any"


@pytest.mark.parametrize(("restart", "expected"), [("always", "any"), ("on-failure", "on-failure")])
async def test_other_new_service_needs_a_policy(shell: Shell, restart: str, expected: str) -> None:
    assert f"`restart: {restart}`" in await deploy(shell, FILE, "", code=1)
    assert not specs(shell)
    await deploy(shell, FILE, f"restart: {restart}")
    assert condition(shell) == expected


@pytest.mark.parametrize("ports", ["[]", "['80:80']"])
async def test_explicit_condition_is_kept(shell: Shell, ports: str) -> None:
    policy = "restart_policy: {condition: none}"
    await deploy(shell, FILE, f"ports: {ports}, deploy: {{{LABELS}, {policy}}}")
    assert condition(shell) == "none"


async def test_job_needs_no_policy(shell: Shell) -> None:
    job = f"deploy: {{{LABELS}, mode: replicated-job}}"
    assert "`restart: " not in await deploy(shell, FILE, job, "--dry-run")


@pytest.mark.parametrize(("level", "expected"), [(1, "any"), (LEVEL, "on-failure")])
async def test_policy_without_a_condition_gets_the_default_one(
    outside: Shell, monkeypatch: pytest.MonkeyPatch, level: int, expected: str
) -> None:
    monkeypatch.setattr(backend, "LEVEL", level)
    await outside.run("swarm", "init")
    policy = "restart_policy: {delay: 9s}"
    await deploy(outside, FILE, f"ports: ['80:80'], deploy: {{{LABELS}, {policy}}}")
    assert condition(outside) == expected
    assert specs(outside)["x_app"].task.restart.delay_s == 9


async def test_completed_service_does_not_run_again(shell: Shell) -> None:
    await deploy(shell, FILE, "restart: on-failure")
    await end(shell, "x_app")
    await deploy(shell, FILE, "")
    assert condition(shell) == "on-failure"
    assert not running(shell, "x_app")
