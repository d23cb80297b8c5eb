"""`hivewire service run`: runs a one-off command as a job that is derived from a service."""

import os
import signal
import sys
from functools import partial

import click

from cluster.client.commands.tasks.execute import (
    check_command,
    environment,
    process_options,
    relay,
    resize,
)
from cluster.client.commands.tasks.job_storage import with_same_files
from cluster.client.connection.api import Client, segment
from cluster.client.errors import CliError
from cluster.client.names import Kind, name_argument
from cluster.client.stack.derived_jobs import derived_job
from cluster.client.terminal.options import client
from cluster.client.terminal.output import echo
from cluster.client.terminal.service_status import JOB_ENDED
from cluster.client.terminal.task_wait import NodeDownError, UnschedulableError, wait_for_task
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.labels import ATTACHED_LABEL
from cluster.model.task import Reason

_PREFIX_LENGTH_MAX = 50
"""Limit on the part of a job's name that is taken from its service. A name has up to 63 bytes."""


@click.command(context_settings={"allow_interspersed_args": False})
@name_argument(
    "name", Kind.SERVICE, is_inferred=True, metavar="SERVICE", help="Service name or ID."
)
@click.argument(
    "command",
    nargs=-1,
    metavar="[--] COMMAND...",
    help="Command and arguments, which replace the service's command.",
)
@process_options
@click.option("--entrypoint", default="", help="Replace the service's entrypoint.")
@click.option(
    "--volumes",
    type=click.Choice(["read-only", "exclusive"]),
    help="Required if the service writes to an at-most-one volume: mount the volumes read-only, or "
    "stop the service while the command runs.",
)
def run(
    *,
    name: str,
    command: tuple[str, ...],
    interactive: bool,
    has_tty: bool,
    env: tuple[str, ...],
    user: str,
    workdir: str,
    entrypoint: str,
    volumes: str | None,
) -> None:
    """Run a one-off command in a new task of a service.

    The task has the service's image, environment, secrets, configs, networks and volumes, but
    receives none of its traffic. It is removed afterward. Options must come before SERVICE. Exits
    with the command's exit code.
    """
    command = command[1:] if command[:1] == ("--",) else command
    if not command:
        raise click.UsageError("missing command")
    check_command((entrypoint,) if entrypoint else command, needs_terminal=interactive and has_tty)
    daemon = client()
    parent = daemon.get(f"/services/{segment(name)}").at("Spec")
    optional = {"User": user, "Dir": workdir, "Command": [entrypoint] if entrypoint else None}
    changes: dict[str, object] = {key: value for key, value in optional.items() if value}
    changes |= {"Args": command, "Env": environment(env, has_tty=has_tty)}
    changes |= {"TTY": has_tty, "OpenStdin": interactive}
    job = f"{parent.text('Name')[:_PREFIX_LENGTH_MAX]}-run-{os.urandom(4).hex()}"
    spec = derived_job(parent, job, changes, is_read_only=volumes == "read-only")
    # The output goes only to this client. Read-only users could read a log.
    spec["TaskTemplate"] = {
        **JsonObject(spec).fields("TaskTemplate"),
        "LogDriver": {"Name": "none"},
    }
    stops_parent = daemon.post("/services/create", {"dryRun": "true"}, spec).flag("StopsParent")
    if stops_parent and not volumes:
        raise CliError(
            f"failed to run the command: {name} has a volume that allows only one writer. Use "
            "`--volumes read-only`, `--volumes exclusive` to stop the service meanwhile, or "
            f"`hivewire exec {name} COMMAND`"
        )
    spec = with_same_files(daemon, parent.text("Name"), spec, is_required=bool(volumes))
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        _create(daemon, JsonObject(spec))
        exit_code = _follow(daemon, job, name, interactive=interactive, has_tty=has_tty)
    except (UnschedulableError, NodeDownError) as error:
        raise CliError(f"failed to run the command: {error}") from None
    finally:
        _remove(daemon, job)
    sys.exit(exit_code)


def _create(daemon: Client, spec: JsonObject) -> None:
    """Create a job that has passed its dry run, with the label that holds back its output."""
    labels = {**spec.fields("Labels"), ATTACHED_LABEL: "true"}
    daemon.post("/services/create", body={**spec.fields(), "Labels": labels})


def _follow(daemon: Client, job: str, parent: str, *, interactive: bool, has_tty: bool) -> int:
    """Relay the streams of a job's task, and return its exit code."""
    fetch = partial(_task_of, daemon, job)
    task = wait_for_task(daemon, fetch, ("running", *JOB_ENDED), parent=parent)
    is_running = task.text("Status.State") == "running"
    if is_running:
        path = f"/containers/{segment(task.text('Status.ContainerStatus.ContainerID'))}"
        streams = daemon.upgrade(f"{path}/attach", {"stream": "1", "stdin": str(int(interactive))})
        if has_tty:
            resize(daemon, path)
        relay(daemon, path, streams, interactive=interactive, has_tty=has_tty)
    task = wait_for_task(daemon, fetch, JOB_ENDED)
    exit_code = task.number("Status.ContainerStatus.ExitCode")
    exits = (Reason.EXITED, Reason.OUT_OF_MEMORY, Reason.HOST_OUT_OF_MEMORY)
    has_exited = exit_code and task.text("Status.Reason") in exits
    if task.text("Status.State") != "complete" and not has_exited:
        error = task.text("Status.Err") or "its task was stopped"
        raise CliError(f"failed to run the command: {error}")
    if not is_running:
        raise CliError(
            f"failed to attach in time: the command exited with {exit_code}, and its output is lost"
        )
    return exit_code


def _task_of(daemon: Client, job: str) -> JsonObject:
    """Fetch a job's only task, or return an empty object if it has none yet."""
    service = daemon.get(f"/services/{segment(job)}").text("ID")
    tasks = daemon.get("/tasks", {"filters": {"service": [service]}}).items()
    return tasks[0] if tasks else JsonObject(None)


def _remove(daemon: Client, job: str) -> None:
    try:
        if daemon.find(f"/services/{segment(job)}"):
            daemon.delete(f"/services/{segment(job)}")
    except CliError as error:
        echo(f"warning: failed to remove the service {job}: {error.message}", err=True)
