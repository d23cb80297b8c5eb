"""Options and the API client that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from cluster.client.api import Client
from cluster.client.endpoint import resolve_host

_Function = TypeVar("_Function", bound=Callable[..., Any])


def client() -> Client:
    """Return a client for the daemon selected by `--host`, `--context` or the environment."""
    root = click.get_current_context().find_root()
    return Client(*resolve_host(root.params.get("host", ""), root.params.get("context", "")))


def list_options(function: _Function) -> _Function:
    """Add the options of list commands: `--format`, `--quiet`, `--filter` and `--no-trunc`."""
    for option in (
        click.option("--no-trunc", is_flag=True, help="Do not truncate output."),
        click.option(
            "-f",
            "--filter",
            "filters",
            multiple=True,
            metavar="KEY=VALUE",
            help="Filter output based on the given conditions. Repeatable.",
        ),
        click.option("-q", "--quiet", is_flag=True, help="Only display IDs."),
        format_option,
    ):
        function = option(function)
    return function


def format_option(function: _Function) -> _Function:
    """Add the `--format` option, whose value is passed to the command as `style`."""
    return click.option(
        "--format",
        "style",
        default="",
        metavar="json|table|TEMPLATE",
        help="Format output as json, as a table, or with a Go template such as '{{.ID}} "
        "{{.Name}}'.",
    )(function)


def detach_options(function: _Function) -> _Function:
    """Add `--detach` and `--quiet`, for commands that wait until a service has converged."""
    for option in (
        click.option("-q", "--quiet", is_flag=True, help="Suppress progress output."),
        click.option(
            "-d",
            "--detach",
            is_flag=True,
            help="Exit immediately instead of waiting for the services to converge.",
        ),
    ):
        function = option(function)
    return function
