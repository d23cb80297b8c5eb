"""`hivewire task`, and the task list that the `ps` commands share."""

from collections.abc import Mapping

import click

from cluster.client.connection.api import Client, segment
from cluster.client.names import full_service_names
from cluster.client.terminal.history_gap import note_deleted_tasks
from cluster.client.terminal.options import client, format_option, list_options
from cluster.client.terminal.output import Table, ago, image_name, short, show, show_objects
from cluster.client.terminal.service_status import readiness_text, slot_of
from cluster.client.terminal.values import filters as parse_filters
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.port_lists import numbers_text, printed_ranges
from cluster.model.label_names import STACK_LABEL

_HEADERS = {
    "ID": "ID", "Name": "NAME", "Image": "IMAGE", "Node": "NODE", "DesiredState": "DESIRED STATE",
    "CurrentState": "CURRENT STATE", "Error": "ERROR", "Ports": "PORTS",
}  # fmt: skip
_ERROR_LENGTH_MAX = 40


@click.group()
def task() -> None:
    """List and inspect tasks."""


@task.command("ls")
@list_options
def list_tasks(*, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool) -> None:
    """List the tasks of all services."""
    query = dict(parse_filters(filters))
    if "service" in query:
        query["service"] = full_service_names(query["service"])
    show_tasks(client(), query, style, quiet=quiet, full=no_trunc)


@task.command()
@click.argument("names", nargs=-1, required=True, metavar="TASK...", help="Task IDs.")
@format_option
def inspect(*, names: tuple[str, ...], style: str) -> None:
    """Display detailed information on one or more tasks."""
    daemon = client()
    show_objects([daemon.get(f"/tasks/{segment(name)}") for name in names], style)


def show_tasks(
    daemon: Client, query: Mapping[str, list[str]], style: str, *, quiet: bool, full: bool
) -> None:
    """Print the matching tasks, sorted by service and slot, with the newest of each slot first.

    Args:
        daemon: Client for a manager.
        query: Engine API task filters.
        style: Value of `--format`.
        quiet: Print only IDs.
        full: Do not truncate IDs, image references or errors.
    """
    tasks = daemon.get("/tasks", {"filters": query}).items()
    shows_history = not (quiet or style or "desired-state" in query)
    listed = daemon.get("/services", {"status": "true"} if shows_history else None).items()
    services = {it.text("ID"): it for it in listed}
    nodes = {n.text("ID"): n.text("Description.Hostname") for n in daemon.get("/nodes").items()}
    tasks.sort(key=lambda t: t.text("CreatedAt"), reverse=True)
    named = sorted(((_name(it, services), it) for it in tasks), key=lambda it: it[0])
    rows: list[dict[str, str]] = []
    previous = ""
    for (service, _, slot), item in named:
        name = f"{service}.{slot}"
        is_history = name == previous and not quiet
        previous = name
        rows.append(_row(item, f"\\_ {name}" if is_history else name, nodes, full=full))
    optional = () if full else ("ID", "Image", "DesiredState")
    show(Table(_HEADERS, rows, optional), style, quiet=quiet)
    shown = {it.text("ServiceID") for it in tasks}
    note_deleted_tasks(it for it in listed if it.text("ID") in shown or _is_named(it, query))


def _is_named(service: JsonObject, query: Mapping[str, list[str]]) -> bool:
    """Return whether the filters name a service or its stack. It may have no task left."""
    of_stack = f"{STACK_LABEL}={service.fields('Spec.Labels').get(STACK_LABEL)}"
    return service.text("ID") in query.get("service", ()) or of_stack in query.get("label", ())


def _name(item: JsonObject, services: Mapping[str, JsonObject]) -> tuple[str, int, str]:
    """Return a task's service name, its slot as a number for sorting, and its slot as text."""
    service = services.get(item.text("ServiceID"), JsonObject(None))
    name = service.text("Spec.Name") or item.text("ServiceID")
    return name, item.number("Slot"), slot_of(service, item)


def _row(item: JsonObject, name: str, nodes: Mapping[str, str], *, full: bool) -> dict[str, str]:
    node_id = item.text("NodeID")
    error = item.text("Status.Err")
    if full and not error:  # a standby fails its readiness check, which is no fault
        error = item.text("Status.Readiness.Err")
    if error and not full and len(error) > _ERROR_LENGTH_MAX:
        error = error[: _ERROR_LENGTH_MAX - 1] + "…"
    state = item.text("Status.State").capitalize()
    readiness = readiness_text(item)
    note = f" ({readiness})" if readiness else ""
    return {
        "ID": short(item.text("ID"), full=full),
        "Name": name,
        "Image": image_name(item.text("Spec.ContainerSpec.Image"), full=full),
        "Node": nodes.get(node_id, node_id),
        "DesiredState": item.text("DesiredState").capitalize(),
        "CurrentState": f"{state} {ago(item.text('Status.Timestamp')).lower()}".strip() + note,
        "Error": f'"{error}"' if error else "",
        "Ports": ", ".join(
            f"*:{numbers_text(p, 'PublishedPort')}->{numbers_text(p, 'TargetPort')}"
            f"/{p.text('Protocol')}"
            for p in printed_ranges(item.items("Status.PortStatus.Ports"))
        ),
    }
