"""`stack deploy` in stages, against the real API. Each test decides when a job's task ends."""

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from cluster.client.compose.fields import Json
from cluster.client.connection.api import Client
from cluster.client.errors import CliError
from cluster.client.stack.service_writes import NotYetError, write_service
from cluster.client.terminal import output
from cluster.client.terminal import output as terminal
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.service import RestartCondition, ServiceMode
from cluster.model.task import TaskState
from tests.unit.client.conftest import Shell
from tests.unit.client.stack.staged_deployments import Script, deploy, end, here, running, specs
from tests.unit.polling import wait_until

__all__ = ["here"]


MIGRATED = """
services:
  web:
    image: host
    command: [serve, VERSION]
    depends_on: {migrate: {condition: service_completed_successfully}}
  worker: {image: host, command: [work, VERSION]}
  migrate:
    image: host
    command: [migrate, VERSION]
    restart: "no"
    depends_on: {db: {condition: service_healthy}}
  db: {image: host, command: db}
"""
HOOKED = """
services:
  web:
    image: host
    command: [serve, VERSION]
    environment: {A: a, B: b, V: VERSION}
    ports: ["80:80"]
    healthcheck: {test: "true"}
    pre_start: [{command: migrate, environment: {B: c}}, {command: seed}]
    deploy:
      replicas: 3
      labels: {hivewire.https: a.test, hivewire.https.tls: passthrough, traefik.enable: "true"}
  db: {image: host, command: db, deploy: {labels: {hivewire.allow: web}}}
"""


def fail(shell: Shell) -> Script:
    return end(shell, "x_migrate", TaskState.FAILED)


@pytest.mark.promise("migrations")
@pytest.mark.parametrize("flags", [(), ("--detach",)])
async def test_failed_migration_changes_no_other_service(
    shell: Shell, flags: tuple[str, ...]
) -> None:
    text = MIGRATED + "  old: {image: host, command: old}"
    await deploy(shell, text, "v1", meanwhile=end(shell, "x_migrate"))
    before = specs(shell)
    text = MIGRATED + "  new: {image: host, command: new}"
    output = await deploy(shell, text, "v2", "--prune", *flags, code=1, meanwhile=fail(shell))

    assert "job x_migrate failed: task: non-zero exit (1)" in output
    assert "    | hello" in output
    assert output.endswith("Changed: x_migrate\nNot changed: x_old, x_web, x_worker, x_new\n")
    assert specs(shell) | {"x_migrate": before["x_migrate"]} == before


async def test_state_of_a_dependency_is_printed_once(shell: Shell) -> None:
    output = await deploy(shell, MIGRATED, "v1", meanwhile=end(shell, "x_migrate"))
    lines = sorted(it.split()[0] for it in output.splitlines() if " 1/1  " in it)
    assert lines == ["x_db", "x_migrate", "x_web", "x_worker"]


async def test_terminal_keeps_one_bar_for_each_service(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    displays: list[list[Sequence[terminal.Bar]]] = []

    def progress_bars(**_options: bool) -> object:
        displays.append([()])
        return nullcontext(displays[-1].append)

    monkeypatch.setattr(terminal, "is_terminal", Mock(return_value=True))
    monkeypatch.setattr(output, "progress_bars", progress_bars)
    await deploy(shell, MIGRATED, "v1", meanwhile=end(shell, "x_migrate"))
    remaining = [bar[0] for frames in displays for bar in frames[-1]]
    assert remaining == ["x_db", "x_migrate", "x_web", "x_worker"]


@pytest.mark.promise("migrations")
async def test_job_runs_again_only_after_a_failure(shell: Shell) -> None:
    await deploy(shell, MIGRATED, "v1", code=1, meanwhile=fail(shell))
    assert set(specs(shell)) == {"x_db", "x_migrate"}

    output = await deploy(shell, MIGRATED, "v1", meanwhile=end(shell, "x_migrate"))
    assert "runs again, because its last run failed" in output
    tasks = shell.backend.snapshot().tasks
    await deploy(shell, MIGRATED, "v1")
    assert shell.backend.snapshot().tasks == tasks


async def test_service_that_becomes_a_job_is_created_again(shell: Shell) -> None:
    async def complete() -> None:
        await wait_until(lambda: any(it.mode.is_job for it in specs(shell).values()))
        await end(shell, "x_migrate")

    await deploy(shell, "services: {migrate: {image: host, command: loop}}", "v0")
    assert "removed and created again" in await deploy(shell, MIGRATED, "v1", meanwhile=complete())
    assert specs(shell)["x_migrate"].task.restart.condition is RestartCondition.NONE


async def test_failed_optional_dependency_only_warns(shell: Shell) -> None:
    text = MIGRATED.replace("successfully}", "successfully, required: false}")
    output = await deploy(shell, text, "v1", "--detach", meanwhile=fail(shell))
    assert "warning: the optional dependency x_migrate failed" in output
    assert "x_web" in specs(shell)


async def test_pruned_service_that_holds_a_dependencys_port_goes_first(shell: Shell) -> None:
    await deploy(shell, "services: {old: {image: host, command: db, ports: ['5:5']}}", "v0")
    text = MIGRATED.replace("db}", "db, ports: ['5:5']}")
    await deploy(shell, text, "v1", "--prune", meanwhile=end(shell, "x_migrate"))
    assert "x_old" not in specs(shell)


async def test_pre_start_steps_run_in_order_as_derived_jobs(shell: Shell) -> None:
    async def complete() -> None:
        await wait_until(lambda: "x_web-pre-start-1" in specs(shell))
        assert "x_web-pre-start-2" not in specs(shell)
        await end(shell, "x_web-pre-start-1")
        await wait_until(lambda: "x_web-pre-start-2" in specs(shell))
        assert "x_web" not in specs(shell)
        await end(shell, "x_web-pre-start-2")

    await deploy(shell, HOOKED, "v1", meanwhile=complete())

    job = specs(shell)["x_web-pre-start-1"]
    assert (job.mode, job.replicas, job.ports, job.https) == (
        ServiceMode.REPLICATED_JOB,
        1,
        (),
        None,
    )
    assert dict(job.task.environment) == {"A": "a", "B": "c", "V": "v1"}
    assert not job.task.networks[0].aliases
    assert "traefik.enable" not in job.labels
    policy = await shell.run("service", "inspect", "--format={{json .AccessPolicy}}", "x_db")
    assert "x_web-pre-start-1" in policy
    tasks = shell.backend.snapshot().tasks
    await deploy(shell, HOOKED, "v1", "--prune")
    assert shell.backend.snapshot().tasks == tasks


async def test_pre_start_is_rejected_if_replicas_have_exclusive_volumes(shell: Shell) -> None:
    text = HOOKED.replace("    ports:", "    volumes: [data:/data]\n    ports:")
    output = await deploy(shell, text + "volumes: {data: {}}", "v1", code=1)
    assert "pre_start must stop the service to write to its volume" in output
    assert not specs(shell)


async def test_run_refuses_to_be_a_second_writer(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.client.commands.service_run._follow", Mock(return_value=0))
    await shell.run("service", "create", "-d", "--name=db", "--mount=src=data,dst=/d", "host", "db")
    refusal = await shell.run("service", "run", "db", "--", "ls", code=1)
    assert "--volumes read-only" in refusal
    assert set(specs(shell)) == {"db"}


def job_spec(command: str) -> Json:
    task = {"ContainerSpec": {"Image": "host", "Args": [command]}}
    return {"Name": "job", "Mode": {"ReplicatedJob": {}}, "TaskTemplate": task}


@pytest.mark.promise("migrations")
async def test_concurrent_clients_neither_repeat_nor_stop_a_job(shell: Shell) -> None:
    daemon = Client(f"unix://{shell.socket}")

    async def write(command: str, *, is_planned_now: bool = False) -> None:
        planned = await asyncio.to_thread(daemon.get, "/services/job") if is_planned_now else None
        spec = job_spec(command)
        await asyncio.to_thread(write_service, daemon, spec, {}, planned, is_awaited=True)

    await write("v1")
    first = running(shell, "job")
    await write("v1")
    with pytest.raises(CliError, match="changed by another client"):
        await write("v2")
    with pytest.raises(NotYetError, match="Waiting for the previous task of job"):
        await write("v2", is_planned_now=True)
    assert running(shell, "job") == first

    await end(shell, "job")
    await write("v2", is_planned_now=True)
    assert running(shell, "job") not in ([], first)


async def test_write_detects_a_change_since_the_trial(shell: Shell) -> None:
    daemon = Client(f"unix://{shell.socket}")

    async def write(command: str, planned: JsonObject | None) -> JsonObject:
        spec = {**job_spec(command), "Name": "web", "Mode": {"Replicated": {"Replicas": 1}}}
        await asyncio.to_thread(write_service, daemon, spec, {}, planned, is_awaited=False)
        return await asyncio.to_thread(daemon.get, "/services/web")

    first = await write("v1", None)
    await shell.run("service", "update", "-d", "web")  # changes only the version
    second = await write("v2", first)
    for outdated in (None, first):
        with pytest.raises(CliError, match="changed by another client"):
            await write("v3", outdated)
        assert (await write("v2", outdated)).get("PreviousSpec") == second.get("PreviousSpec")
    assert specs(shell)["web"].task.command == ("v2",)


async def test_plan_says_that_a_new_device_replaces_tasks(shell: Shell) -> None:
    file = "services: {app: {image: host, command: a, restart: on-failure, devices: [VERSION]}}"
    await deploy(shell, file, "")
    await end(shell, "x_app")
    assert "runs again" in await deploy(shell, file, "/dev/fuse")
    assert running(shell, "x_app")
