"""`hivewire stack`: manages the services, networks, secrets and configs of Compose files.

The Compose and YAML modules are imported inside the commands that need them, because they would
noticeably slow down `stack ls`, `ps` and `services`.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import click

from cluster.client.commands.exports import export
from cluster.client.commands.service import show_services
from cluster.client.commands.stack_logs import logs
from cluster.client.commands.stack_restore import restore
from cluster.client.commands.tasks.task import show_tasks
from cluster.client.completion import names_of
from cluster.client.compose.interpolation import escaped
from cluster.client.compose.jobs import printable
from cluster.client.compose.project import SECTIONS
from cluster.client.compose.reader import write_yaml
from cluster.client.compose.tree import plain
from cluster.client.connection.api import Client
from cluster.client.errors import CliError
from cluster.client.names import Kind, name_argument, stack_argument
from cluster.client.stack.deploy import deploy_stack
from cluster.client.stack.images.requests import ResolveMode
from cluster.client.stack.inputs import DeployOptions
from cluster.client.stack.loading import load_project, print_warnings
from cluster.client.stack.lock import locked, read_start
from cluster.client.stack.releases.history import History, list_releases
from cluster.client.stack.releases.rollback import roll_back
from cluster.client.stack.removal.ownership import VolumeCopy
from cluster.client.stack.removal.sequence import remove_stack
from cluster.client.stack.report import compose_errors
from cluster.client.terminal.options import client, detach_options, format_option, list_options
from cluster.client.terminal.output import Table, echo, image_name, show, time_fields
from cluster.client.terminal.values import filters as parse_filters
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.local_cluster import host_addresses
from cluster.model.label_names import STACK_LABEL

_HEADERS = {"Name": "NAME", "Services": "SERVICES"}
_RELEASE_COLUMNS = ("Release", "Created", "User", "Commit", "Result", "Images")
_registry_auth_option = click.option(
    "--with-registry-auth", is_flag=True, help="Send your registry credentials to the nodes."
)


@click.group()
def stack() -> None:
    """Manage stacks defined by Compose files."""


def _file_options[Function: Callable[..., Any]](function: Function) -> Function:
    for option in (
        click.option(
            "--profile",
            "profiles",
            multiple=True,
            metavar="NAME",
            help="Enable the services of a Compose profile. Repeatable.",
        ),
        click.option(
            "--env-file",
            "env_files",
            multiple=True,
            metavar="FILE",
            help="Read the variables for interpolation from this file instead of .env. Repeatable.",
        ),
        click.option(
            "-c",
            "--compose-file",
            "files",
            multiple=True,
            metavar="FILE",
            help="Path to a Compose file, or - for standard input. Later files override "
            "earlier ones. Defaults to COMPOSE_FILE, then to compose.yaml or another standard "
            "name in the working directory, and its compose.override.yaml.",
        ),
    ):
        function = option(function)
    return function


@stack.command()
@_file_options
@click.option(
    "--prune",
    is_flag=True,
    help="Remove services of the stack that are no longer in the Compose files.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Validate the stack and print the changes without building or applying anything.",
)
@click.option(
    "--builder",
    type=click.Choice(["auto", "buildah", "podman", "docker"]),
    default="auto",
    show_default=True,
    envvar="HIVEWIRE_BUILDER",
    help="Program that builds the images of services with `build:`. Defaults to "
    "HIVEWIRE_BUILDER, then to a Docker Engine that answers, buildah and podman.",
)
@click.option(
    "--build/--no-build",
    default=None,
    help="--build lets a build replace an image that a service runs from a registry. --no-build "
    "builds nothing, and uses the last upload of each image, or its registry.",
)
@click.option(
    "--resolve-image",
    type=click.Choice(["always", "changed", "never"]),
    help="When to query the registry to resolve image digests and supported platforms. Overrides "
    "each `pull_policy`. By default, tags are followed, but a service with data keeps its image.",
)
@_registry_auth_option
@detach_options
@click.argument(
    "name",
    required=False,
    default="",
    shell_complete=names_of("stack"),
    help="Stack name. Defaults to COMPOSE_PROJECT_NAME, then to `name:` in the Compose file, then "
    "to the name of the working directory.",
)
def deploy(
    *,
    files: tuple[str, ...],
    env_files: tuple[str, ...],
    profiles: tuple[str, ...],
    name: str,
    prune: bool,
    dry_run: bool,
    builder: str,
    build: bool | None,
    resolve_image: str | None,
    with_registry_auth: bool,
    detach: bool,
    quiet: bool,
) -> None:
    """Deploy a new stack or update an existing stack.

    Validates the whole stack first. If anything is rejected, or a changed service could not start,
    all errors are reported and nothing is changed. With --detach, the latter is only a warning.

    Then builds and uploads the images of services with `build:`, applies the changes, and
    waits for the services to converge.

    Changes are applied in stages, along `depends_on` and `pre_start`. --detach skips only the wait
    after the last stage.
    """
    # A dry run connects later, so that it reports errors in the files even without a daemon.
    if not dry_run:
        client().connect()
    options = DeployOptions(
        name=name,
        files=files,
        env_files=env_files,
        profiles=profiles,
        is_pruned=prune,
        is_dry_run=dry_run,
        builder=builder,
        build=build,
        resolve_image=ResolveMode(resolve_image) if resolve_image else None,
        has_login=with_registry_auth,
        is_detached=detach,
        quiet=quiet,
        host_addresses=host_addresses(client().host),
    )
    deploy_stack(client(), options)


@stack.command()
@stack_argument()
@format_option
def history(*, name: str, style: str) -> None:
    """List the last five releases of a stack."""
    releases = list_releases(client(), name)
    rows = [_release_row(it) for it in releases]
    if not rows:
        raise CliError(f"stack {name} has no releases: `hivewire stack deploy` records them")
    headers = {column: column.upper() for column in _RELEASE_COLUMNS}
    show(Table(headers, rows, optional=("Images",)), style)
    total = releases[-1].number("Number")
    if len(releases) < total and not style:
        echo(f"Note: only {len(releases)} of {total} releases are kept.", err=True)


def _release_row(release: JsonObject) -> dict[str, str]:
    current = " (current)" if release.flag("Current") else ""
    rolled_back = ", rolled back" if release.flag("RolledBack") else ""
    return {
        "Release": f"{release.number('Number')}{current}",
        **time_fields("Created", release.text("CreatedAt")),
        "User": release.text("User"),
        "Commit": release.text("Commit"),
        "Result": release.text("Result") + rolled_back,
        "Images": ", ".join(map(image_name, release.texts("Images"))),
    }


@stack.command()
@name_argument("name", Kind.STACK, is_inferred=False, help="Stack name.")
@click.argument(
    "release",
    type=int,
    required=False,
    help="Number from `stack history`. Defaults to the last good release before the current one.",
)
@click.option("-y", "--yes", is_flag=True, help="Answer all questions with yes.")
@_registry_auth_option
@detach_options
def rollback(
    *,
    name: str,
    release: int | None,
    yes: bool,
    with_registry_auth: bool,
    detach: bool,
    quiet: bool,
) -> None:
    """Return the services of a stack to an earlier release.

    Asks before it changes a service that has a writable volume, or that would admit more clients.
    Mounts, secret values, placement and replica counts stay as they are, and no migration runs.
    """
    start = read_start(client())
    with locked(client(), name, start) as daemon:
        roll_back(
            History(daemon, name),
            release,
            start=start,
            yes=yes,
            has_login=with_registry_auth,
            detach=detach,
            quiet=quiet,
        )


@stack.command()
@_file_options
def config(
    *, files: tuple[str, ...], env_files: tuple[str, ...], profiles: tuple[str, ...]
) -> None:
    """Print the final Compose file, after merging and variable interpolation.

    A literal $ is printed as $$, so the output can be deployed.
    """
    with compose_errors():
        project = load_project(files, env_files, profiles)
        print_warnings(project.warnings)
        project = printable(project)
    found: dict[str, object] = {"name": project.name} if project.name else {}
    for section in SECTIONS:
        nodes: Mapping[str, Any] = getattr(project, section)
        if nodes:
            found[section] = {name: plain(node) for name, node in nodes.items()}
    click.echo(write_yaml(escaped(found)), nl=False)


@stack.command("ls")
@format_option
def list_stacks(*, style: str) -> None:
    """List stacks."""
    counts: dict[str, int] = {}
    for service in client().get("/services", {"filters": {"label": [STACK_LABEL]}}).items():
        name = str(service.fields("Spec.Labels").get(STACK_LABEL, ""))
        counts[name] = counts.get(name, 0) + 1
    rows = [{"Name": name, "Services": str(count)} for name, count in sorted(counts.items())]
    show(Table(_HEADERS, rows), style)


@stack.command()
@stack_argument()
@list_options
def services(
    *, name: str, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool
) -> None:
    """List the services in a stack."""
    found = _members(client(), "/services", name, {**parse_filters(filters)}, {"status": "true"})
    show_services(_known(name, found), style, quiet=quiet, full=no_trunc)


@stack.command("ps")
@stack_argument()
@list_options
def tasks(*, name: str, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool) -> None:
    """List the tasks in a stack, including their history."""
    daemon = client()
    _known(name, _members(daemon, "/services", name))
    query = {**parse_filters(filters), "label": [f"{STACK_LABEL}={name}"]}
    show_tasks(daemon, query, style, quiet=quiet, full=no_trunc)


stack.add_command(export)
stack.add_command(logs)
stack.add_command(restore)


@stack.command("rm")
@name_argument(
    "names",
    Kind.STACK,
    is_inferred=False,
    nargs=-1,
    required=True,
    metavar="STACK...",
    help="Stack names.",
)
@click.option(
    "-v",
    "--volumes",
    is_flag=True,
    help="Also delete the volumes that the stack has created, with their data, on all nodes.",
)
@click.option("-f", "--force", is_flag=True, help="Do not prompt for confirmation.")
def remove(*, names: tuple[str, ...], volumes: bool, force: bool) -> None:
    """Remove one or more stacks.

    Stops each service before those in its `depends_on`, and waits for its tasks. Then removes the
    stack's secrets, configs and networks.

    Volumes are kept, unless you pass --volumes, which lists them and asks first. It never deletes
    a volume that is external, that the stack did not create, or that another service or container
    uses. It also works for a stack that is already removed.
    """
    if volumes and not force and not sys.stdin.isatty():
        raise CliError(
            "failed to ask for confirmation: no terminal. Use --force\nNothing was changed."
        )
    failures: list[str] = []
    start = read_start(client())
    for name in names:
        confirm = partial(_confirm_deletion, name, force=force) if volumes else None
        with locked(client(), name, start) as daemon:
            failures += remove_stack(daemon, name, start, confirm)
    if failures:
        raise CliError("\n".join(failures))


def _confirm_deletion(name: str, volumes: Sequence[VolumeCopy], *, force: bool) -> bool:
    echo(f"Volumes of stack {name}:", err=True)
    for volume in volumes:
        echo(f"  {volume}", err=True)
    return force or click.confirm("Remove the stack, and delete all data in them?", err=True)


def _members(
    daemon: Client,
    path: str,
    name: str,
    filters: Mapping[str, list[str]] | None = None,
    query: Mapping[str, str] | None = None,
) -> list[JsonObject]:
    """Return the objects at an API list path that belong to the stack `name`."""
    labels = [*(filters or {}).get("label", []), f"{STACK_LABEL}={name}"]
    return daemon.get(
        path, {"filters": {**(filters or {}), "label": labels}, **(query or {})}
    ).items()


def _known(name: str, found: list[JsonObject]) -> list[JsonObject]:
    if not found:
        raise CliError(f"nothing found in stack: {name}")
    return found
