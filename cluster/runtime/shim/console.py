"""Those who are attached to a task: they see what it writes, and type what it reads. Lean.

The supervisor of a task with a terminal or an open input, or whose client was announced, has a
console: a unix socket in the task's directory, which it serves from its own poll loop. The daemon
connects for each client (`attachment`).
The first who watches also gets what the task wrote before, the last `BACKLOG_BYTES_MAX` of it: a
prompt, for example. Who was announced gets all: the task's output waits for him. Input of several
clients is mixed.

A message in either direction is a header (kind, length) and its data.

Invariants: nothing is kept for a client beyond one message and `PENDING_BYTES_MAX`: while one does
not read, the task's output waits, and then the task; a client that breaks a rule is cut off.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import struct
import time

from cluster.runtime.shim import terminal

SOCKET = "console"
AWAITED = "awaited"
"""In the task's directory: exists if a client was announced before the start."""
HEADER = struct.Struct("<BI")
INPUT, STDOUT, STDERR, INPUT_END, SIZE, WATCH = range(6)
"""Kinds of messages: all but the outputs come from clients."""
DATA_BYTES_MAX = 64 * 1024
"""Of one message."""
CLIENTS_MAX = 8
PENDING_BYTES_MAX = 64 * 1024
"""Input that the task has not read; then clients are read from no more."""
BACKLOG_BYTES_MAX = 64 * 1024
FIRST_CLIENT_S = 10.0
"""How long a task's output waits for a client that was announced."""
FLUSH_TIMEOUT_S = 5.0
"""For each client to read the last output of a task that has ended."""
TERMINAL_SIZE = struct.Struct("<HH")
"""Rows and columns."""


def address(directory: int) -> str:
    """Return how to reach the console in an open directory, however long its path is."""
    return f"/proc/self/fd/{directory}/{SOCKET}"


class _Client:
    """One connection."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.is_watching = False
        """It wants to see what the task writes."""
        self.received = b""
        self.unsent = b""


class Console:
    """The clients of one task, and its input."""

    def __init__(
        self,
        directory: str,
        poll: select.poll,
        *,
        stdin_fd: int,
        has_terminal: bool,
        is_awaited: bool = False,
    ) -> None:
        """Listen in `directory`; `serve` is called with what `poll` says.

        keyboard: what the task reads from; it does not block, and is closed here; -1: nothing.
        is_awaited: a client was announced.
        """
        self._poll = poll
        self._stdin_fd = stdin_fd
        self._has_terminal = has_terminal
        self._pending_input = b""
        self._is_ending = False
        """Nobody will type any more."""
        self._clients: dict[int, _Client] = {}
        self._backlog = b""
        self._first_until = time.monotonic() + FIRST_CLIENT_S if is_awaited else 0.0
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        self._listener.setblocking(False)
        opened = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            self._listener.bind(address(opened))
        finally:
            os.close(opened)
        self._listener.listen(CLIENTS_MAX)
        poll.register(self._listener, select.POLLIN)

    @property
    def is_busy(self) -> bool:
        """Whether no output can be taken now."""
        return self.wait_s > 0 or any(client.unsent for client in self._clients.values())

    @property
    def wait_s(self) -> float:
        """How long output waits at most for a client to come; 0: not at all."""
        return max(0.0, self._first_until - time.monotonic()) if self._first_until else 0.0

    def await_first(self) -> None:
        """Let a client that was announced come, though the task has ended."""
        while wait_s := self.wait_s:
            for descriptor, events in self._poll.poll(1000 * wait_s):
                self.serve(descriptor, events)

    def serve(self, descriptor: int, events: int) -> None:
        """Do what is to be done at one of the descriptors that were registered here."""
        if descriptor == self._listener.fileno():
            self._accept()
        elif descriptor == self._stdin_fd:
            self._flush_input()
        elif descriptor in self._clients:
            client = self._clients[descriptor]
            if events & select.POLLOUT:
                self._send(client)
            if events & select.POLLIN:
                self._receive(client)
            elif events & (select.POLLHUP | select.POLLERR):
                self._drop(client)
        self._update_poll()

    def broadcast(self, stream: int, data: bytes) -> None:
        """Send what the task wrote to everybody who is here, or keep it for the first who comes."""
        message = HEADER.pack(stream, len(data)) + data
        watching = [client for client in self._clients.values() if client.is_watching]
        if not watching:
            kept = self._backlog + message
            while len(kept) > BACKLOG_BYTES_MAX:
                kept = kept[HEADER.size + HEADER.unpack_from(kept)[1] :]
            self._backlog = kept
        for client in watching:
            client.unsent += message
            self._send(client)
        self._update_poll()

    def close(self) -> None:
        """Let everybody go who has seen everything, or does not look."""
        self._accept()
        for client in list(self._clients.values()):
            self._receive(client)  # it may have asked to see the output just now
        for client in self._clients.values():
            client.connection.settimeout(FLUSH_TIMEOUT_S)
            with contextlib.suppress(OSError):
                client.connection.sendall(client.unsent)
            client.connection.close()
        self._listener.close()
        if self._stdin_fd >= 0:
            os.close(self._stdin_fd)
            self._stdin_fd = -1

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            connection, _ = self._listener.accept()
            if len(self._clients) >= CLIENTS_MAX:
                connection.close()
                return
            connection.setblocking(False)
            self._clients[connection.fileno()] = _Client(connection)
            self._poll.register(connection, select.POLLIN)

    def _drop(self, client: _Client) -> None:
        descriptor = client.connection.fileno()
        if self._clients.pop(descriptor, None) is not None:
            self._poll_for(descriptor, 0)
            client.connection.close()

    def _send(self, client: _Client) -> None:
        try:
            client.unsent = client.unsent[client.connection.send(client.unsent) :]
        except BlockingIOError:
            pass
        except OSError:
            self._drop(client)

    def _receive(self, client: _Client) -> None:
        try:
            data = client.connection.recv(DATA_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._drop(client)
            return
        client.received += data
        while len(client.received) >= HEADER.size:
            kind, length = HEADER.unpack_from(client.received)
            if length > DATA_BYTES_MAX:
                self._drop(client)
                return
            end = HEADER.size + length
            if len(client.received) < end:
                return
            message, client.received = client.received[HEADER.size : end], client.received[end:]
            if kind == WATCH:
                client.is_watching = True
                self._first_until = 0.0
                client.unsent += self._backlog
                self._backlog = b""
                self._send(client)
            else:
                self._handle_message(kind, message)

    def _handle_message(self, kind: int, message: bytes) -> None:
        if self._stdin_fd < 0:
            return
        if kind == INPUT:
            self._pending_input += message
            self._flush_input()
        elif kind == INPUT_END and not self._has_terminal:  # in a terminal, ^D is typed
            self._is_ending = True
            self._flush_input()
        elif kind == SIZE and self._has_terminal and len(message) == TERMINAL_SIZE.size:
            with contextlib.suppress(OSError):
                terminal.resize(self._stdin_fd, *TERMINAL_SIZE.unpack(message))

    def _flush_input(self) -> None:
        """Give the task what it takes of its input, and then the end of it."""
        try:
            if self._pending_input:
                self._pending_input = self._pending_input[
                    os.write(self._stdin_fd, self._pending_input) :
                ]
        except BlockingIOError:
            pass
        except OSError:  # it reads no more
            self._pending_input, self._is_ending = b"", True
        if self._is_ending and not self._pending_input:
            self._poll_for(self._stdin_fd, 0)
            os.close(self._stdin_fd)
            self._stdin_fd = -1

    def _update_poll(self) -> None:
        """Wait for what there is to do, and for nothing else."""
        has_capacity = len(self._pending_input) < PENDING_BYTES_MAX
        for descriptor, client in self._clients.items():
            events = select.POLLOUT if client.unsent else 0
            self._poll_for(descriptor, events | (select.POLLIN if has_capacity else 0))
        if self._stdin_fd >= 0:
            self._poll_for(self._stdin_fd, select.POLLOUT if self._pending_input else 0)

    def _poll_for(self, descriptor: int, events: int) -> None:
        """Register a descriptor for these events; 0: for none, not even its end."""
        if events:
            self._poll.register(descriptor, events)
        else:
            with contextlib.suppress(KeyError):
                self._poll.unregister(descriptor)
