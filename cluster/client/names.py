"""Resolves the names of stacks, services and tasks, also in a project's directory.

Every command declares such a name with `name_argument`, so this is the only code that infers.

- An omitted stack is the one that `stack deploy` would deploy.
- `web` and `web.2` refer to that stack's service `web`. If the cluster also has a service that is
  named exactly `web`, the command fails.
- A command that removes or overwrites something infers nothing.
- A command prints each name that it infers, on standard error.

Source: `docs/design/deployments.md`.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from functools import cached_property, partial
from http import HTTPStatus
from typing import Any, NamedTuple

import click

from cluster.client.completion import listed_names
from cluster.client.compose.fields import service_name
from cluster.client.errors import ApiError, CliError
from cluster.client.stack.loading import default_stack_name
from cluster.client.stack.project_markers import DEFAULT_FILES, may_be_project
from cluster.client.terminal.options import client
from cluster.client.terminal.output import echo
from cluster.client.terminal.target import SERVICE_NAME_LABEL, split_slot
from cluster.model.label_names import STACK_LABEL

_SERVICE_ID_LABEL = "com.docker.swarm.service.id"


class Kind(Enum):
    """The objects that an argument can name."""

    STACK = auto()
    SERVICE = auto()
    JOB = auto()
    TASK = auto()
    """A service, one of its slots, or a task ID."""
    STACK_OR_SERVICE = auto()


class NameRule(NamedTuple):
    """The callback of an argument, which replaces its values with names in the cluster."""

    kind: Kind
    is_inferred: bool
    separator: str = ""
    """Ends the name within a value, as in `web:/etc`. A value without it has no name."""

    def __call__(
        self, context: click.Context, _argument: click.Parameter, value: str | tuple[str, ...]
    ) -> str | tuple[str, ...]:
        """Return the value or values that the command receives.

        Raises:
            CliError: If a name is ambiguous, or is short for a command that infers nothing.
            click.UsageError: If the stack is omitted outside a project's directory.
        """
        if context.resilient_parsing:  # the shell asks for completions
            return value
        if self.kind is Kind.STACK:
            return value or (_required_stack() if self.is_inferred else value)
        project = _Project()
        if isinstance(value, str):
            return self.resolve(value, project)
        return tuple(self.resolve(it, project) for it in value)

    def resolve(self, value: str, project: _Project) -> str:
        """Return one value with its name in the cluster. The errors are those of a call."""
        if not value or self.separator not in value:
            return value
        name = value.partition(self.separator)[0] if self.separator else value
        key = split_slot(name)[0] if self.kind is Kind.TASK else name
        scoped = project.find_service(key)
        if not scoped or (self.kind is Kind.STACK_OR_SERVICE and project.is_stack(key)):
            return value
        exact = project.services.get(key)
        if exact and self.is_inferred:
            raise CliError(
                f"service name {key} is ambiguous in this project's directory. Use one of:\n"
                f"  {scoped} (in stack {project.stack})\n"
                f"  {exact.id} (the ID of the service {key})"
            )
        if exact:
            return value
        if not self.is_inferred:  # the daemon could take `db` for the start of another service's ID
            raise CliError(
                f"no such service: {key}. A command that removes or overwrites something needs the "
                f"full name: {scoped}"
            )
        echo(f"Using service {scoped}", err=True)
        return scoped + value.removeprefix(key)

    def complete(self, context: click.Context, _argument: click.Parameter, start: str) -> list[str]:
        """Return the names that begin with `start`, including the short ones that would work."""
        if self.separator:  # the shell would put a space after the name
            return []
        group = {Kind.STACK: "stack", Kind.JOB: "job"}.get(self.kind, "service")
        names = listed_names(context, group)
        if self.is_inferred and self.kind is not Kind.STACK:
            prefix = f"{_Project(is_quiet=True).stack}_"
            short = {it.removeprefix(prefix) for it in names if it.startswith(prefix)}
            names = sorted(short.symmetric_difference(names))  # a name in both is ambiguous
        return [it for it in names if it.startswith(start)]


def name_argument[Function: Callable[..., Any]](
    parameter: str,
    kind: Kind,
    *,
    is_inferred: bool,
    separator: str = "",
    **attributes: Any,  # noqa: ANN401
) -> Callable[[Function], Function]:
    """Return a `click.argument` that names objects of the cluster.

    Args:
        parameter: The name of the command's parameter.
        kind: The objects that it can name.
        is_inferred: Whether the project's directory counts. It must not, if the command removes or
            overwrites something.
        separator: See `NameRule`.
        attributes: Further arguments of `click.argument`.
    """
    rule = NameRule(kind, is_inferred, separator)
    return click.argument(parameter, callback=rule, shell_complete=rule.complete, **attributes)


def full_service_names(names: Iterable[str]) -> list[str]:
    """Resolve the names of services that are not arguments, such as the values of a filter."""
    rule = NameRule(Kind.SERVICE, is_inferred=True)
    project = _Project()
    return [rule.resolve(it, project) for it in names]


stack_argument = partial(
    name_argument,
    "name",
    Kind.STACK,
    is_inferred=True,
    default="",
    metavar="[STACK]",
    help="Stack name. Defaults to the project in the working directory.",
)


class _Service(NamedTuple):
    id: str
    stack: object


class _Project:
    """The working directory's stack, and the cluster's services. Each is read on first use."""

    def __init__(self, *, is_quiet: bool = False) -> None:
        self._is_quiet = is_quiet

    @cached_property
    def stack(self) -> str:
        """The stack's name, or "" outside a project. A broken project disables no full name."""
        try:
            return _read_stack()
        except CliError as error:
            if not self._is_quiet:
                echo(f"warning: short service names are unavailable: {error.message}", err=True)
            return ""

    @cached_property
    def services(self) -> dict[str, _Service]:
        """The services by name. On a worker or without a leader, those with a local container."""
        try:
            listed = client().get("/services").items()
        except ApiError as error:
            if error.status != HTTPStatus.SERVICE_UNAVAILABLE:
                raise
            containers = (it.fields("Labels") for it in client().get("/containers/json").items())
            return {
                str(labels[SERVICE_NAME_LABEL]): _Service(
                    str(labels.get(_SERVICE_ID_LABEL)), labels.get(STACK_LABEL)
                )
                for labels in containers
                if SERVICE_NAME_LABEL in labels
            }
        return {
            service.text("Spec.Name"): _Service(
                service.text("ID"), service.fields("Spec.Labels").get(STACK_LABEL)
            )
            for service in listed
        }

    def find_service(self, key: str) -> str:
        """Return the full name of the stack's service with a key in the Compose file, or ""."""
        if not self.stack:
            return ""
        name = service_name(self.stack, key)
        service = self.services.get(name)
        return name if service and service.stack == self.stack else ""

    def is_stack(self, name: str) -> bool:
        return any(it.stack == name for it in self.services.values())


def _read_stack() -> str:
    if not may_be_project():
        return ""
    return default_stack_name()


def _required_stack() -> str:
    if name := _read_stack():
        echo(f"Using stack {name}", err=True)
        return name
    raise click.UsageError(
        f"missing stack name: pass one, or change to a directory with a {DEFAULT_FILES[0]}"
    )
