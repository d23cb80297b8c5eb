"""The target of `hivewire service rollback`, and its warnings."""

from __future__ import annotations

import pytest

from cluster.model.access import loosened
from tests.unit.cli.conftest import Shell


async def run(shell: Shell, *commands: str) -> str:
    return "".join([await shell.run(*command.split(), stdin="x") for command in commands])


@pytest.mark.parametrize(
    ("change", "environment"),
    [("--update-delay 0s", ()), ("--update-delay 0s --label-add a=b", (("NEW", "1"),))],
)
async def test_only_a_change_of_update_settings_keeps_the_rollback_target(
    shell: Shell, change: str, environment: object
) -> None:
    await run(
        shell,
        "service create -d --name web host true",
        "service update -d --env-add NEW=1 --update-delay 24h web",
        f"service update -d {change} web",
        "service rollback -d web",
    )
    (service,) = shell.backend.snapshot().services.values()
    assert service.spec.task.environment == environment


@pytest.mark.parametrize(
    ("options", "change", "warning"),
    [
        ("", "--env-add A=1", ""),
        ("", "--mount-add src=data,dst=/data,ro", "changes the service's mounts"),
        ("", "--secret-add key", "changes the service's secrets"),
        ("--mode replicated-job", "--env-add A=1", "runs the job again"),
        ("--mode replicated-job", "--label-add a=b", ""),
    ],
)
async def test_rollback_warns_about_mounts_secrets_and_jobs(
    shell: Shell, options: str, change: str, warning: str
) -> None:
    create = f"service create -d --name web {options} host true"
    await run(shell, "secret create key -", create, f"service update -d {change} web")
    output = await run(shell, "service rollback -d web")
    assert output == (f"the rollback {warning}\nweb\n" if warning else "web\n")


@pytest.mark.parametrize(
    ("change", "is_loosened"),
    [
        ("--label-rm hivewire.allow", True),
        ("--label-add hivewire.allow=a,c", True),
        ("--label-add hivewire.allow=a", False),
    ],
)
async def test_access_policy_with_another_caller_is_loosened(
    shell: Shell, change: str, *, is_loosened: bool
) -> None:
    create = "service create -d --name db --network net -l hivewire.allow=a,b host true"
    await run(shell, "network create net", create)
    assert (
        "allows connections" in await run(shell, f"service update -d {change} db")
    ) is is_loosened
    (service,) = shell.backend.snapshot().services.values()
    assert service.previous_spec
    assert bool(loosened(service.previous_spec, service.spec)) is is_loosened
