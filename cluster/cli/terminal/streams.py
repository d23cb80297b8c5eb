"""Sends and receives the data of a hijacked connection (see `cluster.model.confirmed_stream`)."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress

from cluster.cli.terminal.logs import read_frames
from cluster.client.api import Hijacked
from cluster.client.errors import DaemonUnreachableError
from cluster.model.confirmed_stream import END, INPUT_BYTES_MAX, STDIN, frame

UNCONFIRMED = "warning: until the task's node is upgraded, a cut connection can go unnoticed"


def send_input(hijacked: Hijacked, read: Callable[[int], bytes]) -> None:
    """Send the results of `read` until it returns no data. If it fails, cut the connection."""
    connection, is_confirmed = hijacked
    with suppress(OSError):  # the task has exited, or `receive_output` reports the error
        while True:
            try:
                data = read(INPUT_BYTES_MAX)
            except OSError as error:
                if error.errno == errno.EBADF:  # there is no input, as under nohup(1)
                    break
                connection.shutdown(socket.SHUT_RDWR)
                return
            if not data:
                break
            connection.sendall(frame(STDIN, data) if is_confirmed else data)
        if is_confirmed:
            connection.sendall(END)
        else:
            connection.shutdown(socket.SHUT_WR)


def receive_output(hijacked: Hijacked, *, is_raw: bool) -> Iterator[tuple[bool, bytes]]:
    """Yield (is_stderr, data) until the output ends. `is_raw` applies to an unconfirmed stream.

    Raises:
        CliError: If the output is incomplete.
    """
    connection, is_confirmed = hijacked
    with connection.makefile("rb") as output, suppress(ConnectionResetError):  # unread input
        if is_raw and not is_confirmed:
            yield from ((False, data) for data in iter(output.read1, b""))
            return
        for is_stderr, data in read_frames(output):
            if not data:
                return
            yield is_stderr, data
    if is_confirmed:
        raise DaemonUnreachableError(
            "lost the connection to the task: its input or output is incomplete"
        )
