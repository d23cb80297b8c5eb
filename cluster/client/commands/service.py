"""`hivewire service`: manages services."""

import time
from copy import deepcopy

import click

from cluster.client.commands.service_run import run
from cluster.client.commands.tasks.task import show_tasks
from cluster.client.connection.api import Client, segment
from cluster.client.errors import ApiError, CliError, for_each
from cluster.client.names import Kind, name_argument
from cluster.client.service_options.declarations import create_options, update_options
from cluster.client.service_options.document import Options, Spec, texts
from cluster.client.service_options.file_reference import with_references
from cluster.client.service_options.publish import format_port
from cluster.client.service_options.spec import changed_spec, new_spec
from cluster.client.stack.images import logins, resolver, selection
from cluster.client.terminal.access_log import print_access_log
from cluster.client.terminal.hostnames import format_hostnames
from cluster.client.terminal.logs import LogStyle, log_options, print_logs
from cluster.client.terminal.options import client, detach_options, format_option, list_options
from cluster.client.terminal.output import (
    Table,
    echo,
    image_name,
    short,
    show,
    show_objects,
    with_problems,
)
from cluster.client.terminal.progress import POLL_PERIOD_S, wait_until_converged
from cluster.client.terminal.target import find_task
from cluster.client.terminal.values import filters as parse_filters
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.port_lists import printed_ranges
from cluster.formats.engine_api.spec_differences import without_empty_values
from cluster.model.label_names import MANUAL, SCHEDULE_LABEL

_HEADERS = {
    "ID": "ID", "Name": "NAME", "Mode": "MODE", "Replicas": "REPLICAS", "Image": "IMAGE",
    "Ports": "PORTS",
}  # fmt: skip
_NOT_FOUND = 404


@click.group()
def service() -> None:
    """Manage services."""


service.add_command(run)


@service.command("ls")
@list_options
def list_services(*, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool) -> None:
    """List services.

    A PROBLEM column appears while a service has a problem, even if all of its replicas run.
    """
    desired = parse_filters(filters)
    services = client().get("/services", {"filters": desired, "status": "true"}).items()
    show_services(services, style, quiet=quiet, full=no_trunc)


def show_services(services: list[JsonObject], style: str, *, quiet: bool, full: bool) -> None:
    """Print a list of services, sorted by name.

    Args:
        services: Service objects from the Engine API. The list is sorted in place.
        style: Value of `--format`.
        quiet: Print only IDs.
        full: Do not truncate IDs, image references or hostname lists.
    """
    services.sort(key=lambda s: s.text("Spec.Name"))
    table = Table(
        _HEADERS, [_row(s, full=full) for s in services], () if full else ("ID", "Mode", "Image")
    )
    show(with_problems(table, services), style, quiet=quiet)


def mode_of(item: JsonObject) -> str:
    """Return a service's mode as `docker service ls` displays it, such as `replicated job`."""
    names = {"Global": "global", "ReplicatedJob": "replicated job", "GlobalJob": "global job"}
    return next(
        (n for k, n in names.items() if item.get(f"Spec.Mode.{k}") is not None), "replicated"
    )


def _ports(item: JsonObject) -> list[str]:
    ports = (port for port in item.items("Endpoint.Ports") if port.text("PublishMode") != "host")
    return [text for port in printed_ranges(ports) for text in format_port(port)]


def _row(item: JsonObject, *, full: bool) -> dict[str, str]:
    running = item.number("ServiceStatus.RunningTasks")
    desired = item.number("ServiceStatus.DesiredTasks")
    per_node = item.number("Spec.TaskTemplate.Placement.MaxReplicas")
    note = f" (max {per_node} per node)" if per_node else ""
    if schedule := item.fields("Spec.Labels").get(SCHEDULE_LABEL):
        note = " (manual)" if schedule == MANUAL else " (scheduled)"
    elif mode_of(item).endswith("job"):
        done = item.number("ServiceStatus.CompletedTasks")
        total = item.number("Spec.Mode.ReplicatedJob.TotalCompletions") or done + desired
        note = f" ({done}/{total} completed)"
    elif done := item.number("ServiceStatus.CompletedTasks"):
        note = f" ({done}/{desired} completed)"
    if item.get("ServiceStatus.ReadyTasks") is not None:
        stale = item.number("ServiceStatus.StaleReadyTasks")
        unconfirmed = f", {stale} stale" if stale else ""
        note += f" ({item.number('ServiceStatus.ReadyTasks')} ready{unconfirmed})"
    return {
        "ID": short(item.text("ID"), full=full),
        "Name": item.text("Spec.Name"),
        "Mode": mode_of(item),
        "Replicas": f"{running}/{desired}" + note,
        "Image": image_name(item.text("Spec.TaskTemplate.ContainerSpec.Image"), full=full),
        "Ports": ", ".join([*_ports(item), *format_hostnames(item, full=full)]),
    }


@service.command(params=create_options())
@detach_options
@click.argument(
    "image",
    help="Container image, `host` to run the node's own programs, or the path of a "
    "root file system on the node.",
)
@click.argument(
    "command",
    nargs=-1,
    type=click.UNPROCESSED,
    help="Command and arguments to run instead of the image's default command.",
)
def create(
    *, image: str, command: tuple[str, ...], detach: bool, quiet: bool, **options: object
) -> None:
    """Create a new service.

    Options must come before IMAGE.
    """
    daemon = client()
    spec = new_spec(image, command, with_references(daemon, options))
    spec, headers = _with_pinned_image(daemon, spec, options, is_update=False)
    response = daemon.post("/services/create", body=spec, headers=headers)
    service_id = response.text("ID")
    echo(service_id)
    for warning in response.texts("Warnings"):
        echo(warning, err=True)
    if not detach:
        wait_until_converged(daemon, service_id, quiet=quiet)


create.allow_interspersed_args = False


def _with_pinned_image(
    daemon: Client, spec: Spec, options: Options, *, is_update: bool
) -> tuple[Spec, dict[str, str]]:
    """Return the spec with the digest of a new image, and the registry authentication headers.

    Raises:
        CliError: If an update cannot look up its tag. The nodes would start the image that they
            have stored under that tag, so the update would succeed with the old version.
    """
    image = JsonObject(spec).text("TaskTemplate.ContainerSpec.Image")
    headers = logins.login_header(image) if options["with_registry_auth"] else {}
    if options["no_resolve_image"] or (is_update and not options["image"]):
        return spec, headers
    found = resolver.look_up(daemon, image, headers, JsonObject(spec).text("Name"))
    if isinstance(found, selection.PinnedImage):
        return found.applied_to(JsonObject(spec)), headers
    if found is not None and found.is_tag:
        if is_update:
            remedy = "To let each node pull the tag itself, pass `--no-resolve-image`."
            raise CliError(f"{found.message}\n{remedy}\nNothing was changed.")
        echo(f"warning: {found.message}\n  Each node will pull the tag itself", err=True)
    return selection.PinnedImage(image).applied_to(JsonObject(spec)), headers


@service.command()
@name_argument(
    "names",
    Kind.SERVICE,
    is_inferred=True,
    nargs=-1,
    required=True,
    metavar="SERVICE...",
    help="Service names or IDs.",
)
@format_option
def inspect(*, names: tuple[str, ...], style: str) -> None:
    """Display detailed information on one or more services."""
    daemon = client()
    query = {"insertDefaults": "true"}
    show_objects([daemon.get(f"/services/{segment(name)}", query) for name in names], style)


@service.command("ps")
@name_argument(
    "names",
    Kind.SERVICE,
    is_inferred=True,
    nargs=-1,
    required=True,
    metavar="SERVICE...",
    help="Service names or IDs.",
)
@list_options
def tasks(
    *, names: tuple[str, ...], filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool
) -> None:
    """List the tasks of one or more services, including their history."""
    daemon = client()
    ids = [daemon.get(f"/services/{segment(name)}").text("ID") for name in names]
    query = {**parse_filters(filters), "service": ids}
    show_tasks(daemon, query, style, quiet=quiet, full=no_trunc)


@service.command()
@name_argument(
    "scales",
    Kind.SERVICE,
    is_inferred=False,
    separator="=",
    nargs=-1,
    required=True,
    metavar="SERVICE=REPLICAS...",
    help="Services and their new replica counts, such as web=3.",
)
@detach_options
def scale(*, scales: tuple[str, ...], detach: bool, quiet: bool) -> None:
    """Scale one or more replicated services."""
    desired: list[tuple[str, int]] = []
    for text in scales:
        name, _, number = text.partition("=")
        if not name or not (number.isascii() and number.isdecimal()):
            raise click.UsageError(f"invalid scale {text!r}: expected SERVICE=REPLICAS")
        desired.append((name, int(number)))
    daemon = client()
    scaled = [(_scale(daemon, name, replicas), replicas) for name, replicas in desired]
    if not detach:
        for old, replicas in scaled:
            is_unchanged = old.number("Spec.Mode.Replicated.Replicas") == replicas
            wait_until_converged(daemon, old.text("ID"), quiet=quiet, is_unchanged=is_unchanged)


def _scale(daemon: Client, name: str, replicas: int) -> JsonObject:
    """Set the replica count of a service, and return the service as it was before."""
    item = daemon.get(f"/services/{segment(name)}")
    if item.get("Spec.Mode.Replicated") is None:
        raise CliError(f"{name}: scale can only be used with replicated mode")
    # The managers would take an unchanged spec for a deployment.
    if item.number("Spec.Mode.Replicated.Replicas") != replicas:
        spec = {**item.fields("Spec"), "Mode": {"Replicated": {"Replicas": replicas}}}
        _post_update(daemon, item, spec, {})
    echo(f"{name} scaled to {replicas}")
    return item


@service.command(params=update_options())
@name_argument(
    "name", Kind.SERVICE, is_inferred=False, metavar="SERVICE", help="Service name or ID."
)
@click.option("--rollback", is_flag=True, help="Roll back to the previous specification.")
@detach_options
def update(*, name: str, rollback: bool, detach: bool, quiet: bool, **options: object) -> None:
    """Update a service.

    Tasks are replaced in a rolling update if the change requires it.
    """
    if rollback and any(it not in (None, ()) for it in options.values()):
        raise click.UsageError("other flags may not be combined with --rollback")
    daemon = client()
    item = daemon.get(f"/services/{segment(name)}")
    is_unchanged = False
    if rollback:
        _post_update(daemon, item, item.fields("Spec"), {"rollback": "previous"})
    else:
        spec = changed_spec(deepcopy(item.fields("Spec")), _prepare(daemon, options))
        spec, headers = _with_pinned_image(daemon, spec, options, is_update=True)
        _post_update(daemon, item, spec, {}, headers)
        is_unchanged = without_empty_values(spec) == without_empty_values(item.get("Spec"))
    echo(name)
    if not detach:
        wait_until_converged(
            daemon, item.text("ID"), quiet=quiet, is_rollback=rollback, is_unchanged=is_unchanged
        )


def _prepare(daemon: Client, options: dict[str, object]) -> dict[str, object]:
    """Return the options with object names resolved to IDs."""
    prepared = with_references(daemon, options)
    prepared["network_rm"] = tuple(
        daemon.get(f"/networks/{segment(network)}").text("Id")
        for network in texts(options, "network_rm")
    )
    return prepared


def _post_update(
    daemon: Client,
    item: JsonObject,
    spec: Spec,
    query: dict[str, str],
    headers: dict[str, str] | None = None,
) -> None:
    version = str(item.number("Version.Index"))
    path = f"/services/{segment(item.text('ID'))}/update"
    # As in Docker's client, `registryAuthFrom` tells an edit from the deployment of a stack file.
    query = {"version": version, "registryAuthFrom": "spec", **query}
    response = daemon.post(path, query, spec, headers=headers)
    for warning in response.texts("Warnings"):
        echo(warning, err=True)


@service.command()
@name_argument(
    "name", Kind.SERVICE, is_inferred=False, metavar="SERVICE", help="Service name or ID."
)
@detach_options
def rollback(*, name: str, detach: bool, quiet: bool) -> None:
    """Revert a service to its previous specification."""
    daemon = client()
    item = daemon.get(f"/services/{segment(name)}")
    _post_update(daemon, item, item.fields("Spec"), {"rollback": "previous"})
    echo(name)
    if not detach:
        wait_until_converged(daemon, item.text("ID"), quiet=quiet, is_rollback=True)


@service.command("rm")
@name_argument(
    "names",
    Kind.SERVICE,
    is_inferred=False,
    nargs=-1,
    required=True,
    metavar="SERVICE...",
    help="Service names or IDs.",
)
def remove(*, names: tuple[str, ...]) -> None:
    """Remove one or more services and stop their tasks."""
    daemon = client()

    def delete(name: str) -> None:
        daemon.delete(f"/services/{segment(name)}")
        echo(name)

    for_each(names, delete)


@service.command()
@name_argument(
    "name",
    Kind.TASK,
    is_inferred=True,
    metavar="SERVICE|TASK",
    help="A service name or ID, a task ID, or a slot such as web.2.",
)
@log_options
@click.option(
    "--access", is_flag=True, help="Show the service's HTTP requests instead of its output."
)
def logs(*, name: str, access: bool, query: dict[str, str], style: LogStyle) -> None:
    """Fetch the logs of a service or task."""
    daemon = client()
    if access:
        if style.details or style.full or not style.task_ids:
            raise click.UsageError(
                "--access cannot be combined with --details, --no-task-ids or --no-trunc"
            )
        print_access_log(daemon, name, query, style)
        return
    try:
        print_logs(daemon, f"/services/{segment(name)}/logs", query, style)
    except ApiError as error:
        if error.status != _NOT_FOUND:
            raise
        task = find_task(daemon, name)
        if task is None:
            raise CliError(f"no such task or service: {name}") from None
        print_logs(daemon, f"/tasks/{task.text('ID')}/logs", query, style)


@service.command()
@name_argument(
    "names",
    Kind.SERVICE,
    is_inferred=True,
    nargs=-1,
    required=True,
    metavar="SERVICE...",
    help="Service names or IDs.",
)
@click.option("--dry-run", is_flag=True, help="Print the planned moves without starting them.")
@detach_options
def rebalance(*, names: tuple[str, ...], dry_run: bool, detach: bool, quiet: bool) -> None:
    """Spread the replicas of one or more services evenly across the eligible nodes.

    Replicas are moved only from nodes that run more than their share. The moves follow the
    service's --update-order and --update-parallelism settings.
    """
    daemon = client()

    def rebalance_one(name: str) -> None:
        path = f"/hivewire/services/{segment(name)}/rebalance"
        plan = daemon.post(path, {"dryRun": "1"} if dry_run else None)
        moves = plan.at("Moves").items()
        lines = [
            f"{name}.{move.number('Slot')}: {move.text('From')} -> {move.text('To')}"
            for move in moves
        ]
        if not quiet:
            echo("\n".join(lines) or f"{name}: nothing to move")
        if moves and not dry_run and not detach:
            _wait_for_moves(daemon, name, moves, plan.number("Timeout") / 1e9)

    for_each(names, rebalance_one)


def _wait_for_moves(daemon: Client, name: str, moves: list[JsonObject], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    old, slots = {it.text("TaskID") for it in moves}, {it.number("Slot") for it in moves}
    query = {"filters": {"service": [name], "desired-state": ["ready", "running"]}}
    while any(
        task.text("ID") in old or task.text("Status.State") != "running"
        for task in daemon.get("/tasks", query).items()
        if task.number("Slot") in slots
    ):
        if time.monotonic() > deadline:
            raise CliError(
                f"failed to rebalance service {name}: some tasks did not move within "
                f"{timeout_s:g} s. See `hivewire service ps --no-trunc {name}`"
            )
        time.sleep(POLL_PERIOD_S)
