"""Options and the API client that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, TypeVar

import click

from cluster.client.api import Client
from cluster.client.endpoint import resolve_host
from cluster.model.units import parse_duration_ns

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


def time_option(flag: str, text: str) -> Callable[[_Function], _Function]:
    """Return an option for a point in time, such as `--since`. `text` begins its help."""
    return click.option(
        flag,
        default="",
        type=_timestamp,
        metavar="TIME",
        help=f"{text} a timestamp (RFC 3339 or Unix seconds), or a time in the past such as 10m.",
    )


def _timestamp(text: str) -> str:
    """Convert a duration before now to Unix seconds. The daemon parses any other text."""
    try:
        age_ns = parse_duration_ns(text)
    except ValueError:
        return text
    seconds = max(1.0, datetime.now(UTC).timestamp() - age_ns / 1e9)  # 0 would mean no limit
    return text if text == "0" else f"{seconds:.6f}"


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
