"""`hivewire stack`: manages the services, networks, secrets and configs of Compose files.

The Compose and YAML modules are imported inside the commands that need them, because they would
noticeably slow down `stack ls`, `ps` and `services`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from cluster.cli.commands.service import show_services
from cluster.cli.commands.stack_logs import logs
from cluster.cli.commands.tasks.task import show_tasks
from cluster.client.api import Client, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.json_object import JsonObject
from cluster.model.label_names import STACK_LABEL
from cluster.model.stack.release import RELEASE_LABEL
from cluster.stack.lock import UNKNOWN_START, check_not_overtaken, locked, read_start
from cluster.terminal.options import client, detach_options, format_option, list_options
from cluster.terminal.output import Table, echo, image_name, show, time_fields
from cluster.terminal.values import filters as parse_filters

if TYPE_CHECKING:
    from cluster.compose.project import Project
    from cluster.compose.stack import Stack
    from cluster.compose.tree import Problem
    from cluster.stack.images.resolver import ImageResolver
    from cluster.stack.plan import Deployment

_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_-]{0,39}")
_HEADERS = {"Name": "NAME", "Services": "SERVICES"}
_RELEASE_COLUMNS = ("Release", "Created", "User", "Commit", "Result", "Images")
_registry_auth_option = click.option(
    "--with-registry-auth", is_flag=True, help="Send your registry credentials to the nodes."
)
_Function = TypeVar("_Function", bound=Callable[..., Any])
_Result = TypeVar("_Result")


@click.group()
def stack() -> None:
    """Manage stacks defined by Compose files."""


def _file_options(function: _Function) -> _Function:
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
    "HIVEWIRE_BUILDER, then to the first one that is installed.",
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
    default="always",
    show_default=True,
    help="When to query the registry to resolve image digests and supported platforms.",
)
@_registry_auth_option
@detach_options
@click.argument(
    "name",
    required=False,
    default="",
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
    resolve_image: str,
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
    from cluster.stack.images.build import StackBuild, images_to_keep, wait_for_copies  # noqa: PLC0415
    from cluster.stack.images.resolver import ImageResolver  # noqa: PLC0415
    from cluster.stack.progress import wait_until_up  # noqa: PLC0415
    from cluster.stack.releases.history import History  # noqa: PLC0415
    from cluster.stack.releases.recording import Recorder  # noqa: PLC0415

    start = UNKNOWN_START if dry_run else read_start(client())
    project = _load(files, env_files, profiles, name)
    desired = _translated(project)
    daemon = client() if dry_run else _locked_client(desired.name, start)
    if not desired.services and not prune:
        raise CliError(
            "nothing to deploy: the Compose file has no services, or all of them belong to "
            "inactive profiles. To activate a profile, use --profile"
        )
    images = ImageResolver(daemon, resolve_image, has_login=with_registry_auth)
    recorder = Recorder(daemon, desired, images, Path(project.directory), start)
    builds = None
    if build is False:
        images.built = dict.fromkeys(images_to_keep(daemon, desired), "")
    elif desired.builds:
        builds = StackBuild(daemon, desired, project, builder, may_replace_pulled=bool(build))
        images.built = {it.image: "" for it in desired.builds}
    plan = _planner(daemon, desired, project, images, prune=prune, detach=detach, quiet=quiet)
    deployment = plan()
    before = History(daemon, desired.name)
    recorder.check_history(before)
    if dry_run:
        echo(
            "\n".join([*(builds.lines() if builds else ()), *deployment.lines(is_built=not builds)])
        )
        deployment.report.print_warnings(is_dry_run=True)
        return
    if builds:  # plan again, with the new digests and the cluster's current state
        images.built = builds.run(quiet=quiet)
        deployment = plan()
        before = History(daemon, desired.name)
    if not quiet:
        echo("\n".join(deployment.lines()))
    with recorder.recording(before, deployment, detach=detach, quiet=quiet):
        deployment.perform(before.past, quiet=quiet)
        if not detach:
            is_unchanged = not deployment.has_changes()
            wait_until_up(daemon, desired.name, before.past, quiet=quiet, is_unchanged=is_unchanged)
    if not detach:
        wait_for_copies(daemon, desired.name, quiet=quiet)


@stack.command()
@click.argument("name", help="Stack name.")
@format_option
def history(*, name: str, style: str) -> None:
    """List the last five releases of a stack."""
    from cluster.stack.releases.history import History  # noqa: PLC0415

    found = History(client(), name)
    if not found.releases:
        raise CliError(f"stack {name} has no releases: `hivewire stack deploy` records them")
    rows = [
        {
            "Release": f"{it.number} (current)" if it is found.current else str(it.number),
            **time_fields("Created", it.config.text("CreatedAt")),
            "User": it.user,
            "Commit": it.commit,
            "Result": f"{it.result}, rolled back" if it.is_rolled_back else it.result,
            "Images": ", ".join(map(image_name, it.images)),
        }
        for it in found.releases
    ]
    show(Table({column: column.upper() for column in _RELEASE_COLUMNS}, rows), style)


@stack.command()
@click.argument("name", help="Stack name.")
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
    from cluster.stack.releases.history import History  # noqa: PLC0415
    from cluster.stack.releases.rollback import roll_back  # noqa: PLC0415

    start = read_start(client())
    found = History(_locked_client(name, start), name)
    roll_back(
        found,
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
    from cluster.compose.interpolation import escaped  # noqa: PLC0415
    from cluster.compose.jobs import printable  # noqa: PLC0415
    from cluster.compose.project import SECTIONS  # noqa: PLC0415
    from cluster.compose.reader import write_yaml  # noqa: PLC0415
    from cluster.compose.tree import plain  # noqa: PLC0415

    project = _checked(printable, _load(files, env_files, profiles))
    found: dict[str, object] = {"name": project.name} if project.name else {}
    for section in SECTIONS:
        nodes: Mapping[str, Any] = getattr(project, section)
        if nodes:
            found[section] = {name: plain(node) for name, node in nodes.items()}
    click.echo(write_yaml(escaped(found)), nl=False)


def _load(
    files: tuple[str, ...], env_files: tuple[str, ...], profiles: tuple[str, ...], name: str = ""
) -> Project:
    from cluster.stack.loading import load_project  # noqa: PLC0415

    project = _checked(load_project, files, env_files, profiles, name)
    _warn(project.warnings)
    return project


def _warn(warnings: Iterable[Problem]) -> None:
    from cluster.stack.report import relative_location  # noqa: PLC0415

    for warning in dict.fromkeys(warnings):
        echo(f"warning: {relative_location(warning)}", err=True)


def _locked_client(name: str, start: int) -> Client:
    """Return a client that holds the lock of a stack until the command ends."""
    return click.get_current_context().with_resource(locked(client(), name, start))


def _planner(
    daemon: Client,
    desired: Stack,
    project: Project,
    images: ImageResolver,
    *,
    prune: bool,
    detach: bool,
    quiet: bool,
) -> Callable[[], Deployment]:
    """Return a function that plans with the current images, and prints each message only once."""
    from cluster.stack.completions import Completions  # noqa: PLC0415
    from cluster.stack.plan import plan_deployment  # noqa: PLC0415
    from cluster.stack.storage.local_sources import with_storage  # noqa: PLC0415

    shown: set[str] = set()

    def plan() -> Deployment:
        existing = {it.text("Spec.Name"): it for it in _members(daemon, "/services", desired.name)}
        completions = Completions(daemon, desired, existing)
        images.frozen = completions.with_fixed_image()
        deployment = attempt(existing, completions)
        if images.frozen & deployment.restarted:  # those run anyway, and need their volumes
            images.frozen -= deployment.restarted
            deployment = attempt(existing, completions)
        return deployment

    def attempt(existing: Mapping[str, JsonObject], completions: Completions) -> Deployment:
        stored = _checked(with_storage, daemon, desired, project, images, existing)
        notes = [] if quiet else [f"note: {it}" for it in stored.notes]
        for line in (*notes, *(f"warning: {it}" for it in stored.warnings)):
            if line not in shown:
                shown.add(line)
                echo(line, err=True)
        return plan_deployment(
            daemon,
            stored,
            images,
            existing,
            completions=completions,
            is_pruned=prune,
            is_detached=detach,
        )

    return plan


def _checked(function: Callable[..., _Result], *arguments: object) -> _Result:
    """Call a function of `cluster.compose`, and convert its errors to a `CliError`."""
    from cluster.compose.tree import ComposeError  # noqa: PLC0415
    from cluster.stack.report import relative_location  # noqa: PLC0415

    try:
        return function(*arguments)
    except ComposeError as error:
        raise CliError("\n".join(map(relative_location, error.problems))) from None


def _translated(project: Project) -> Stack:
    from cluster.compose.stack import translate  # noqa: PLC0415
    from cluster.stack.project_files import read_project_file  # noqa: PLC0415

    name = project.name
    if not _NAME.fullmatch(name):
        raise CliError(f"invalid stack name {name!r}: expected up to 40 letters, digits, - and _")
    desired = _checked(translate, project, name, partial(read_project_file, project.directory, ()))
    _warn(desired.unset_variables)
    return desired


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
@click.argument("name", help="Stack name.")
@list_options
def services(
    *, name: str, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool
) -> None:
    """List the services in a stack."""
    found = _members(client(), "/services", name, {**parse_filters(filters)}, {"status": "true"})
    show_services(_known(name, found), style, quiet=quiet, full=no_trunc)


@stack.command("ps")
@click.argument("name", help="Stack name.")
@list_options
def tasks(*, name: str, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool) -> None:
    """List the tasks in a stack, including their history."""
    daemon = client()
    _known(name, _members(daemon, "/services", name))
    query = {**parse_filters(filters), "label": [f"{STACK_LABEL}={name}"]}
    show_tasks(daemon, query, style, quiet=quiet, full=no_trunc)


stack.add_command(logs)


@stack.command("rm")
@click.argument("names", nargs=-1, required=True, metavar="STACK...", help="Stack names.")
def remove(*, names: tuple[str, ...]) -> None:
    """Remove one or more stacks.

    Removes the services, secrets, configs and networks of each stack. Volumes are kept.
    """
    failures: list[str] = []
    start = read_start(client())
    for name in names:
        with locked(client(), name, start) as daemon:
            releases = _members(daemon, "/configs", name, {"label": [RELEASE_LABEL]})
            check_not_overtaken(name, start, releases)
            failures += _remove_members(daemon, name)
    if failures:
        raise CliError("\n".join(failures))


def _remove_members(daemon: Client, name: str) -> Iterator[str]:
    """Remove the objects of a stack, and yield a message for each failure."""
    found = [
        (kind, item)
        for kind in ("service", "secret", "config", "network")
        for item in _members(daemon, f"/{kind}s", name)
    ]
    if not found:
        yield f"nothing found in stack: {name}"
    for kind, item in found:
        identifier = item.text("ID") or item.text("Id")
        title = item.text("Spec.Name") or item.text("Name")
        try:
            daemon.delete(f"/{kind}s/{segment(identifier)}")
            echo(f"Removed {kind} {title}")
        except ApiError as error:
            yield f"{kind} {title}: {error.reason}"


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
