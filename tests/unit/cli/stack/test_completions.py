"""`stack deploy` of services without `restart` and `deploy`, against the real API."""

from __future__ import annotations

import pytest

from cluster.api.dashboard.state import ServiceRows
from cluster.model.service import RestartCondition
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutVolumeBinding
from tests.unit.cli.conftest import Shell
from tests.unit.cli.stack.test_stages import deploy, end, here, running, specs

__all__ = ["here"]
SEEDED = """
services:
  seed: {image: host, command: seed, configs: [rows], VERSION}
  app: {image: host, command: serve, depends_on: [seed]}
configs: {rows: {content: a}}
"""


async def complete(shell: Shell, keys: str = "") -> None:
    await deploy(shell, SEEDED, keys, meanwhile=end(shell, "x_seed"))


@pytest.mark.parametrize(
    ("keys", "condition"),
    [("", "on-failure"), ("restart: always", "any"), ("deploy: {replicas: 1}", "any")],
)
async def test_default_restart_condition(shell: Shell, keys: str, condition: str) -> None:
    await deploy(shell, SEEDED, keys)
    assert specs(shell)["x_seed"].task.restart.condition is RestartCondition(condition)


@pytest.mark.parametrize("keys", ["", "restart: 'no'", "restart: on-failure"])
async def test_completed_service_is_shown_and_left_alone(shell: Shell, keys: str) -> None:
    await complete(shell, keys)
    assert "1/1  complete" in await deploy(shell, SEEDED, keys)
    assert running(shell, "x_app")
    assert not running(shell, "x_seed")
    assert "0/1 (1/1 completed)" in await shell.run("stack", "services", "x")
    rows = ServiceRows()
    rows.update(shell.backend.snapshot(), frozenset(), shell.backend.now(), {})
    assert {it.name: it.activity for it in rows.services.values()} == {
        "x_seed": "completed",
        "x_app": "",
    }


async def test_rotation_skips_a_completed_service(shell: Shell) -> None:
    await complete(shell, "restart: 'no'")
    before = specs(shell)
    await shell.run("config", "update", "x_rows", "-", stdin="b")
    assert specs(shell) == before


@pytest.mark.parametrize("scaled", ["x_app", "x_seed"])
async def test_completed_service_is_no_second_server(shell: Shell, scaled: str) -> None:
    text = SEEDED.replace("depends_on: [seed]", "VERSION") + "volumes: {data: {}}"
    await deploy(shell, text, "volumes: ['data:/data']", "--detach")
    (node,) = shell.backend.snapshot().nodes
    await shell.backend.commit(
        [PutVolumeBinding(VolumeBinding("x_data", it, 1, node, "n1")) for it in specs(shell)]
    )
    scale = ("service", "scale", "--detach", f"{scaled}=1")
    assert "two servers" in await shell.run(*scale)
    await end(shell, "x_seed")
    assert "two servers" not in await shell.run(*scale)


async def test_new_deploy_section_does_not_repeat_a_completed_service(shell: Shell) -> None:
    await complete(shell)
    section = "deploy: {labels: {a: b}}"
    assert "`restart: on-failure`" in await deploy(shell, SEEDED, section, "--dry-run", code=1)
    await deploy(shell, SEEDED, f"{section}, restart: on-failure")
    assert not running(shell, "x_seed")


async def test_server_that_completes_fails_the_deployment_and_can_be_rolled_back(
    shell: Shell,
) -> None:
    await deploy(shell, SEEDED, "ports: ['80:80']")
    broken = "ports: ['80:80'], environment: [DAEMONIZE=1]"
    await deploy(shell, SEEDED, broken)
    await end(shell, "x_seed")
    assert "`restart: always`" in await deploy(shell, SEEDED, broken, code=1)
    await shell.run("stack", "rollback", "x")
    assert running(shell, "x_seed")
