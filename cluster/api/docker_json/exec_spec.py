"""`docker exec` <-> what a runtime executes (pure)."""

from __future__ import annotations

from dataclasses import dataclass

from cluster.api.docker_json.canonical import canonical
from cluster.api.docker_json.fields import Fields, Json
from cluster.api.docker_json.request_keys import EXEC_CREATE
from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.runtime.base import ExecSpec

TERMINAL_SIZE_MAX = 2**16 - 1
"""The kernel's (struct winsize)."""


@dataclass(frozen=True, slots=True)
class ExecRequest:
    """A command that a client wants to run in a container, and what it wants to hear of it."""

    spec: ExecSpec
    has_output: bool = True
    has_errors: bool = True
    size: tuple[int, int] = (0, 0)
    """Rows and columns of the client's terminal; 0: not told."""


def read_exec(body: Json) -> ExecRequest:
    """Return what a request to `/containers/{id}/exec` asks for.

    Raises:
        Invalid, Unimplemented: with the words that the user reads.
    """
    fields = Fields(canonical(body, EXEC_CREATE))
    command = fields.texts("Cmd")
    if not any(command[:1]):
        raise InvalidArgumentError("No exec command specified")
    if fields.flag("Privileged"):
        raise UnimplementedError(
            "`docker exec --privileged` is not supported: an exec process has the same "
            "privileges as its task"
        )
    directory = fields.text("WorkingDir")
    if directory and not directory.startswith("/"):
        raise InvalidArgumentError(f"the working directory {directory!r} must be an absolute path")
    return ExecRequest(
        ExecSpec(
            command=command,
            environment=_environment(fields),
            working_directory=directory,
            user=fields.text("User"),
            has_tty=fields.flag("TTY"),
            has_input=fields.flag("AttachStdin"),
        ),
        has_output=fields.flag("AttachStdout"),
        has_errors=fields.flag("AttachStderr"),
        size=read_console_size(fields),
    )


def _environment(fields: Fields) -> tuple[tuple[str, str], ...]:
    variables = [line.partition("=") for line in fields.texts("Env")]
    if not all(name for name, _, _ in variables):
        raise InvalidArgumentError(f"{fields.path('Env')}: a variable without a name")
    return tuple((name, value) for name, _, value in variables)


def read_console_size(fields: Fields) -> tuple[int, int]:
    """Return the ConsoleSize of a request: rows and columns; zeros where there is none."""
    size = fields.raw().get("ConsoleSize") or [0, 0]
    match size:
        case [int() as rows, int() as columns] if max(rows, columns) <= TERMINAL_SIZE_MAX:
            return max(0, rows), max(0, columns)
        case _:
            raise InvalidArgumentError(
                f"{fields.path('ConsoleSize')}: rows and columns are expected"
            )
