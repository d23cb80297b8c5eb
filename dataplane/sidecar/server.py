"""The unix socket by which daemons find a detached process and ask it for something.

Documents come in (`documents`), each is answered by one. Trouble with a request ends its
connection, not the process.
"""

from __future__ import annotations

import os
import select
import socket
import sys
from collections.abc import Callable, Sequence

from dataplane.sidecar.ipc import DESCRIPTORS_MAX, receive, send

CONNECTIONS_MAX = 8
"""Of daemons; one more ends the oldest."""
_BACKLOG = 16

Answer = Callable[[bytes, list[int]], tuple[bytes, Sequence[int]]]
"""From a document, and the descriptors that came with it, to an answer with some of its own.

It owns both. It raises OSError or ValueError if it cannot do as asked.
"""


class ControlSocket:
    """The socket and its connections: an epoll set of its own, in the loop of the process."""

    def __init__(self, listening: socket.socket, answer: Answer) -> None:
        """Take over a listening unix socket."""
        listening.listen(_BACKLOG)  # again: clients see the pid of who did it last (SO_PEERCRED)
        listening.setblocking(False)
        self._listening, self._answer = listening, answer
        # Unlike the path, it can be looked at without the daemon's rights.
        self._name = os.open(listening.getsockname(), os.O_PATH)
        self._connections: dict[int, socket.socket] = {}
        """By descriptor, the oldest first."""
        self._epoll = select.epoll()
        self._epoll.register(listening.fileno(), select.EPOLLIN)

    def fileno(self) -> int:
        """Return what is readable when `handle_events` has something to do."""
        return self._epoll.fileno()

    def is_found(self) -> bool:
        """Return whether a daemon still finds this process by its path."""
        return os.fstat(self._name).st_nlink > 0

    def handle_events(self) -> None:
        """Take new connections and answer requests."""
        for descriptor, _ in self._epoll.poll(0):
            if descriptor == self._listening.fileno():
                self._accept()
            elif descriptor in self._connections:  # not so: a new one has taken its place
                self._serve(self._connections[descriptor])

    def close(self) -> None:
        """End all connections: their daemons see that the process has ended."""
        for connection in self._connections.values():
            connection.close()

    def _accept(self) -> None:
        try:
            connection, _ = self._listening.accept()
        except OSError:  # who connected has gone
            return
        connection.setblocking(False)
        if len(self._connections) == CONNECTIONS_MAX:
            self._hang_up(next(iter(self._connections.values())))
        self._connections[connection.fileno()] = connection
        self._epoll.register(connection.fileno(), select.EPOLLIN)

    def _hang_up(self, connection: socket.socket) -> None:
        del self._connections[connection.fileno()]
        connection.close()

    def _serve(self, connection: socket.socket) -> None:
        try:
            document, descriptors = receive(connection, DESCRIPTORS_MAX)
            answer, lent = self._answer(document, descriptors)
            send(connection, answer, lent)
        except ConnectionResetError:
            self._hang_up(connection)
        except (OSError, ValueError) as error:
            log(f"request failed, closing the connection: {error!r}")
            self._hang_up(connection)


def log(line: str) -> None:
    """Write a line to the process's log."""
    sys.stderr.write(line + "\n")
    sys.stderr.flush()
