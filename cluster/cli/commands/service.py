"""`hivewire service`: what runs in the cluster."""

from __future__ import annotations

import shlex

import click

from cluster.cli.commands.file_reference import with_references
from cluster.cli.commands.rebalance import rebalance
from cluster.cli.commands.service_spec import MODES, changed_spec, new_spec, single_options, texts
from cluster.cli.commands.task import show_tasks
from cluster.cli.terminal.hostnames import format_hostnames
from cluster.cli.terminal.logs import LogStyle, print_logs
from cluster.cli.terminal.options import client, detach_options, format_option, list_options
from cluster.cli.terminal.output import Table, echo, image_name, short, show, show_objects
from cluster.cli.terminal.progress import wait_until_converged
from cluster.cli.terminal.target import find_task
from cluster.cli.terminal.values import filters as parse_filters
from cluster.client.api import Client, segment
from cluster.client.errors import ApiError, CliError, for_each
from cluster.client.json_object import JsonObject

_HEADERS = {
    "ID": "ID", "Name": "NAME", "Mode": "MODE", "Replicas": "REPLICAS", "Image": "IMAGE",
    "Ports": "PORTS",
}  # fmt: skip
_NOT_FOUND = 404


@click.group()
def service() -> None:
    """Manage services."""


service.add_command(rebalance)


@service.command("ls")
@list_options
def list_services(*, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool) -> None:
    """List the services, and how many of their tasks run."""
    desired = parse_filters(filters)
    services = client().get("/services", {"filters": desired, "status": "true"}).items()
    show_services(services, style, quiet=quiet, full=no_trunc)


def show_services(services: list[JsonObject], style: str, *, quiet: bool, full: bool) -> None:
    """Print services, in the order of their names."""
    services.sort(key=lambda s: s.text("Spec.Name"))
    show(Table(_HEADERS, [_row(s, full=full) for s in services]), style, quiet=quiet)


def mode_of(item: JsonObject) -> str:
    """Return the mode of a service, in Docker's words."""
    names = {"Global": "global", "ReplicatedJob": "replicated job", "GlobalJob": "global job"}
    return next(
        (n for k, n in names.items() if item.get(f"Spec.Mode.{k}") is not None), "replicated"
    )


def _ports(item: JsonObject) -> list[str]:
    return [
        f"*:{p.number('PublishedPort')}->{p.number('TargetPort')}/{p.text('Protocol')}"
        for p in item.items("Endpoint.Ports")
        if p.text("PublishMode") != "host"
    ]


def _row(item: JsonObject, *, full: bool) -> dict[str, str]:
    running = item.number("ServiceStatus.RunningTasks")
    desired = item.number("ServiceStatus.DesiredTasks")
    per_node = item.number("Spec.TaskTemplate.Placement.MaxReplicas")
    note = f" (max {per_node} per node)" if per_node else ""
    if mode_of(item).endswith("job"):
        done = item.number("ServiceStatus.CompletedTasks")
        total = item.number("Spec.Mode.ReplicatedJob.TotalCompletions") or done + desired
        note = f" ({done}/{total} completed)"
    return {
        "ID": short(item.text("ID"), full=full),
        "Name": item.text("Spec.Name"),
        "Mode": mode_of(item),
        "Replicas": f"{running}/{desired}" + note,
        "Image": image_name(item.text("Spec.TaskTemplate.ContainerSpec.Image"), full=full),
        "Ports": ", ".join([*_ports(item), *format_hostnames(item, full=full)]),
    }


@service.command(context_settings={"ignore_unknown_options": False})
@click.option("--name", default="", help="Name of the service; else one is made up.")
@click.option("--mode", type=click.Choice(MODES), default="replicated",
              show_default=True, help="Jobs run to completion.")  # fmt: skip
@click.option("--max-concurrent", type=click.IntRange(min=1), metavar="N",
              help="Tasks of a replicated job at one time. [all]")  # fmt: skip
@click.option("--mount", multiple=True, metavar="MOUNT",
              help="type=volume,source=data,target=/data and the like.")  # fmt: skip
@click.option("--with-registry-auth", is_flag=True, help="Give the nodes your registry login.")
@click.option("-e", "--env", multiple=True, metavar="KEY=VALUE")
@click.option("--env-file", multiple=True, metavar="FILE")
@click.option("-l", "--label", multiple=True, metavar="KEY=VALUE", help="Label of the service.")
@click.option("--container-label", multiple=True, metavar="KEY=VALUE", help="Label of its tasks.")
@click.option("--constraint", multiple=True, metavar="EXPR", help="node.role==worker and so on.")
@click.option("--placement-pref", multiple=True, metavar="spread=LABEL")
@click.option("--network", multiple=True, metavar="NETWORK", help="Network to join.")
@click.option(
    "-p",
    "--publish",
    multiple=True,
    metavar="PORT",
    help="8080:80, 53:53/udp, target=80,host=app.example.com, ...",
)
@click.option("--secret", multiple=True, metavar="SECRET", help="NAME, or source=NAME,target=...")
@click.option("--config", multiple=True, metavar="CONFIG", help="The same; its file is /NAME.")
@click.option("--host", multiple=True, metavar="NAME:ADDRESS", help="Extra line of /etc/hosts.")
@single_options
@detach_options
@click.argument("image")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
def create(
    *,
    image: str,
    command: tuple[str, ...],
    with_registry_auth: bool,
    detach: bool,
    quiet: bool,
    **options: object,
) -> None:
    """Create a service: IMAGE, or COMMAND in it, runs in each of its tasks.

    Image `host` stands for the programs of the machine itself, a directory's path for those in it.
    What has no option here has a place in a Compose file: `hivewire stack deploy`.
    """
    from cluster.cli.stack.images import ImageResolver  # noqa: PLC0415  (the compose room)

    daemon = client()
    images = ImageResolver(daemon, "always", has_login=with_registry_auth)
    spec, headers = images.pinned(new_spec(image, command, with_references(daemon, options)))
    response = daemon.post("/services/create", body=spec, headers=headers)
    service_id = response.text("ID")
    echo(service_id)
    for warning in response.texts("Warnings"):
        echo(warning, err=True)
    if not detach:
        wait_until_converged(daemon, service_id, quiet=quiet)


create.allow_interspersed_args = False


@service.command()
@click.argument("names", nargs=-1, required=True, metavar="SERVICE...")
@format_option
def inspect(*, names: tuple[str, ...], style: str) -> None:
    """Show everything about services."""
    daemon = client()
    query = {"insertDefaults": "true"}
    show_objects([daemon.get(f"/services/{segment(name)}", query) for name in names], style)


@service.command("ps")
@click.argument("names", nargs=-1, required=True, metavar="SERVICE...")
@list_options
def tasks(
    *, names: tuple[str, ...], filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool
) -> None:
    """List the tasks of services, with those that ended before."""
    daemon = client()
    ids = [daemon.get(f"/services/{segment(name)}").text("ID") for name in names]
    query = {**parse_filters(filters), "service": ids}
    show_tasks(daemon, query, style, quiet=quiet, full=no_trunc)


@service.command()
@click.argument("scales", nargs=-1, required=True, metavar="SERVICE=REPLICAS...")
@detach_options
def scale(*, scales: tuple[str, ...], detach: bool, quiet: bool) -> None:
    """Change the number of tasks of replicated services."""
    desired: list[tuple[str, int]] = []
    for text in scales:
        name, _, number = text.partition("=")
        if not name or not (number.isascii() and number.isdecimal()):
            raise click.UsageError(f"invalid scale {text!r}: use SERVICE=REPLICAS")
        desired.append((name, int(number)))
    daemon = client()
    ids = [_scale(daemon, name, replicas) for name, replicas in desired]
    if not detach:
        for service_id in ids:
            wait_until_converged(daemon, service_id, quiet=quiet)


def _scale(daemon: Client, name: str, replicas: int) -> str:
    item = daemon.get(f"/services/{segment(name)}")
    if item.get("Spec.Mode.Replicated") is None:
        raise CliError(f"{name}: scale can only be used with replicated mode")
    spec = {**item.fields("Spec"), "Mode": {"Replicated": {"Replicas": replicas}}}
    _post_update(daemon, item, spec, {})
    echo(f"{name} scaled to {replicas}")
    return item.text("ID")


@service.command()
@click.argument("name", metavar="SERVICE")
@click.option("--image", help="What the tasks run on: host, or a root directory.")
@click.option("--args", help="New command, split at blanks as a shell does.")
@click.option("--env-add", multiple=True, metavar="KEY=VALUE")
@click.option("--env-rm", multiple=True, metavar="KEY")
@click.option("--label-add", multiple=True, metavar="KEY=VALUE")
@click.option("--label-rm", multiple=True, metavar="KEY")
@click.option("--container-label-add", multiple=True, metavar="KEY=VALUE")
@click.option("--container-label-rm", multiple=True, metavar="KEY")
@click.option("--constraint-add", multiple=True, metavar="EXPR")
@click.option("--constraint-rm", multiple=True, metavar="EXPR")
@click.option("--secret-add", multiple=True, metavar="SECRET")
@click.option("--secret-rm", multiple=True, metavar="NAME")
@click.option("--config-add", multiple=True, metavar="CONFIG")
@click.option("--config-rm", multiple=True, metavar="NAME")
@click.option("--network-add", multiple=True, metavar="NETWORK")
@click.option("--network-rm", multiple=True, metavar="NETWORK")
@click.option("--publish-add", multiple=True, metavar="PORT")
@click.option("--publish-rm", multiple=True, metavar="TARGET_PORT", help="Or host=NAME.")
@click.option("--force", is_flag=True, help="Replace all tasks, even if nothing else changes.")
@click.option("--rollback", is_flag=True, help="Go back to the spec before the last update.")
@single_options
@detach_options
def update(*, name: str, rollback: bool, detach: bool, quiet: bool, **options: object) -> None:
    """Change a service; its tasks are replaced when they must be."""
    daemon = client()
    item = daemon.get(f"/services/{segment(name)}")
    if rollback:
        _post_update(daemon, item, item.fields("Spec"), {"rollback": "previous"})
    else:
        prepared = _prepare(daemon, options)
        spec = changed_spec(item.fields("Spec"), prepared)
        if options["image"]:
            from cluster.cli.stack.images import ImageResolver  # noqa: PLC0415  (the compose room)

            spec, _ = ImageResolver(daemon, "always", has_login=False).pinned(spec)
        _post_update(daemon, item, spec, {})
    echo(name)
    if not detach:
        wait_until_converged(daemon, item.text("ID"), quiet=quiet, is_rollback=rollback)


def _prepare(daemon: Client, options: dict[str, object]) -> dict[str, object]:
    """Return the options with the command split, and networks, secrets and configs by id."""
    prepared = with_references(daemon, options)
    if options["args"] is not None:
        prepared["args"] = shlex.split(str(options["args"]))
    prepared["network_rm"] = tuple(
        daemon.get(f"/networks/{segment(network)}").text("Id")
        for network in texts(options, "network_rm")
    )
    return prepared


def _post_update(
    daemon: Client, item: JsonObject, spec: dict[str, object], query: dict[str, str]
) -> None:
    version = str(item.number("Version.Index"))
    path = f"/services/{segment(item.text('ID'))}/update"
    response = daemon.post(path, {"version": version, **query}, spec)
    for warning in response.texts("Warnings"):
        echo(warning, err=True)


@service.command()
@click.argument("name", metavar="SERVICE")
@detach_options
def rollback(*, name: str, detach: bool, quiet: bool) -> None:
    """Go back to the spec before the last update."""
    daemon = client()
    item = daemon.get(f"/services/{segment(name)}")
    _post_update(daemon, item, item.fields("Spec"), {"rollback": "previous"})
    echo(name)
    if not detach:
        wait_until_converged(daemon, item.text("ID"), quiet=quiet, is_rollback=True)


@service.command("rm")
@click.argument("names", nargs=-1, required=True, metavar="SERVICE...")
def remove(*, names: tuple[str, ...]) -> None:
    """Delete services; their tasks are stopped."""
    daemon = client()

    def delete(name: str) -> None:
        daemon.delete(f"/services/{segment(name)}")
        echo(name)

    for_each(names, delete)


@service.command()
@click.argument("name", metavar="SERVICE|TASK")
@click.option("-f", "--follow", is_flag=True, help="Go on as more is written.")
@click.option("-n", "--tail", default="all", show_default=True, metavar="N", help="Last lines.")
@click.option("--since", default="", help="From this time on: RFC 3339, or Unix seconds.")
@click.option("-t", "--timestamps", is_flag=True)
@click.option("--raw", is_flag=True, help="Print no names before the lines.")
@click.option("--no-task-ids", is_flag=True)
@click.option("--no-trunc", is_flag=True)
@click.option("--no-resolve", is_flag=True)
def logs(
    *,
    name: str,
    follow: bool,
    tail: str,
    since: str,
    timestamps: bool,
    raw: bool,
    no_task_ids: bool,
    no_trunc: bool,
    no_resolve: bool,
) -> None:
    """Print what the tasks of a service wrote, or one task: by its id, or its slot (web.2)."""
    daemon = client()
    query = {"stdout": "1", "stderr": "1", "tail": tail}
    query |= {
        key: value
        for key, value in (
            ("follow", "1" if follow else ""), ("timestamps", "1" if timestamps else ""),
            ("since", since),
        )
        if value
    }  # fmt: skip
    style = LogStyle(raw=raw, task_ids=not no_task_ids, full=no_trunc, resolve=not no_resolve)
    try:
        print_logs(daemon, f"/services/{segment(name)}/logs", query, style)
    except ApiError as error:
        if error.status != _NOT_FOUND:
            raise
        task = find_task(daemon, name)
        if task is None:
            raise CliError(f"no such task or service: {name}") from None
        print_logs(daemon, f"/tasks/{task.text('ID')}/logs", query, style)
