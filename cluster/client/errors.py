"""Prints a command's error and sets its exit code."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import IO, Any

import click

from cluster.model.text import printable

EXIT_ERROR = 1
"""The daemon refused, or the command failed."""
EXIT_USAGE = 2
"""The command line makes no sense (click's own)."""
EXIT_UNREACHABLE = 125
"""No daemon answers."""
EXIT_INTERRUPTED = 130
"""Ctrl-C."""


class CliError(click.ClickException):
    """Ends the command with a message and exit code 1."""

    exit_code = EXIT_ERROR

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the message as it is: it says itself whose error it is."""
        lines = self.format_message().split("\n")  # may quote an untrusted node
        click.echo("\n".join(map(printable, lines)), file=file, err=file is None)


class ApiError(CliError):
    """The daemon answered with an error."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"Error response from daemon: {message}")
        self.status = status
        self.reason = message


class DaemonUnreachableError(CliError):
    """Nothing answers at the socket, or it broke off."""

    exit_code = EXIT_UNREACHABLE


def for_each(names: Iterable[str], action: Callable[[str], object]) -> None:
    """Call `action` with each name; what the daemon refuses is said at the end.

    Raises:
        Failure: with all refusals.
    """
    failures: list[str] = []
    for name in names:
        try:
            action(name)
        except ApiError as error:
            failures.append(error.format_message())
    if failures:
        raise CliError("\n".join(failures))
