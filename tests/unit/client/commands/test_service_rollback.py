"""The target of `hivewire service rollback`, its warnings and its refusals."""

import re
import shlex

import pytest

from cluster.api.admission import retired_secrets
from cluster.model.access import loosened
from tests.support.worked_examples import steps_of
from tests.unit.client.conftest import Shell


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


@pytest.mark.promise("rollback")
async def test_rollback_lifts_no_restriction(shell: Shell) -> None:
    create = "service create -d --name db --network net host true"
    await run(
        shell, "network create net", create, "service update -d --label-add hivewire.allow=a db"
    )
    before = shell.backend.snapshot()
    error = await shell.run("service", "rollback", "-d", "db", code=1)
    assert "would lift a restriction: the access policy (hivewire.allow)" in error
    shell.assert_unchanged(before)


@pytest.mark.promise("rollback")
@pytest.mark.parametrize(
    "rotation",
    [
        "secret update -d key -",
        "service update -d --secret-rm key --secret-add source=new,target=key web",
    ],
)
async def test_rollback_restores_no_retired_secret(shell: Shell, rotation: str) -> None:
    def value() -> bytes:
        snapshot = shell.backend.snapshot()
        (service,) = snapshot.services.values()
        return snapshot.files[service.spec.task.secrets[0].id].data

    await run(shell, "secret create key -", "service create -d --name web --secret key host true")
    await shell.run("secret", "create", "new", "-", stdin="y")
    await shell.run(*rotation.split(), stdin="y")
    error = await shell.run("service", "rollback", "-d", "web", code=1)
    assert "would restore a retired value" in error
    assert value() == b"y"
    *_, command = re.findall("`hivewire (.*?)`", error)
    await shell.run(*shlex.split(command), "-d")
    assert value() == b"x"


async def test_example_of_retired_secrets_is_true(shell: Shell) -> None:
    """A command of the example succeeds, unless it is shown with its error."""
    for step in steps_of(retired_secrets, "$"):
        source, _, arguments = step.command.partition("hivewire ")
        stdin = source.removeprefix("echo ").removesuffix(" | ")
        output = await shell.run(
            *shlex.split(arguments), stdin=stdin, code=int(bool(step.expected))
        )
        if step.expected:
            step.assert_output(output)
