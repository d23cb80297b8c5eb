"""The daemon's side of a detached process: one request at a time, with a time limit.

Synchronous, for the driver's worker thread. The other side is `control_socket`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import ClassVar, Self, TypeVar

from dataplane.sidecar.ipc import receive, send
from dataplane.sidecar.replies import REPLY_BYTES_MAX
from dataplane.sidecar.spawn import connect, kill, start_detached

ANSWER_S_MAX = 15.0
"""A process that takes longer hangs."""
_Status = TypeVar("_Status")


class ControlClient:
    """A connection to a running process. All methods raise OSError when it has gone or hangs."""

    name: ClassVar[str]
    """What people call the process."""
    socket_name: ClassVar[str]
    """In the run directory, as the log."""
    log_name: ClassVar[str]

    def __init__(self, path: Path) -> None:
        """Connect to the process at a socket; see `find`."""
        self._path = path
        self._connection = connect(path)
        self._connection.settimeout(ANSWER_S_MAX)

    @classmethod
    def find(cls, directory: Path) -> Self | None:
        """Return the running process of a run directory, of whatever version; None: there is none.

        Raises:
            OSError: it cannot be known.
        """
        try:
            return cls(directory / cls.socket_name)
        except (FileNotFoundError, ConnectionRefusedError):
            return None

    def close(self) -> None:
        """Hang up; the process goes on."""
        self._connection.close()

    @classmethod
    def _launch(
        cls,
        program: Path,
        directory: Path,
        first: Callable[[Self], object],
        arguments: Sequence[str],
        descriptors: Sequence[int] = (),
    ) -> Self:
        """Start a process (see `start_detached`) and return it once it answers what it is asked."""
        path, log = directory / cls.socket_name, directory / cls.log_name
        start_detached(program, path, log, arguments, descriptors)
        try:
            started = cls(path)
            try:
                first(started)
            except ConnectionError:
                started.close()
                raise
        except ConnectionError as error:
            raise ConnectionError(f"the {cls.name} has ended, see {log}") from error
        return started

    def _exchange(
        self, request: bytes, decode: Callable[[bytes], _Status], descriptors: Sequence[int] = ()
    ) -> _Status:
        """Return the answer to a request; a process that does not answer is killed."""
        try:
            send(self._connection, request, descriptors)
            document, _ = receive(self._connection, bytes_max=REPLY_BYTES_MAX)
            return decode(document)
        except TimeoutError:
            self.close()
            kill(self._path)
            raise TimeoutError(f"no answer in {ANSWER_S_MAX:g} s, killed it") from None
        except ValueError as error:
            raise ConnectionError(f"cannot read the {self.name}'s answer: {error}") from error

    def _await_end(self, ask: Callable[[], object]) -> None:
        """Ask the process to end, and return when it has."""
        with contextlib.suppress(ConnectionError):  # it has ended
            ask()
            receive(self._connection, bytes_max=REPLY_BYTES_MAX)
        self._path.unlink(missing_ok=True)  # the process has no access to the directory
