"""`hivewire port-forward`: a local port that leads to a task on any node."""

from __future__ import annotations

import re
import select
import socket
import threading
from contextlib import ExitStack, suppress

import click

from cluster.cli.terminal.options import client
from cluster.cli.terminal.output import echo
from cluster.cli.terminal.target import container_path
from cluster.cli.terminal.values import PORT_MAX
from cluster.client.api import Client
from cluster.client.errors import ApiError, CliError

CONNECTIONS_MAX = 24
"""At a time; more wait. Below what a manager holds to one node, which leaves room for `exec`."""
_READ_BYTES_MAX = 64 * 1024
_PORTS = re.compile(r"(?:([0-9]{0,5}):)?([0-9]{1,5})(?:/tcp)?")


def _port_pair(text: str) -> tuple[int, int]:
    if match := _PORTS.fullmatch(text):
        local, remote = int(match[1] or 0 if ":" in text else match[2]), int(match[2])
        if remote and max(local, remote) <= PORT_MAX:
            return local, remote
    raise click.BadParameter(f"{text!r} is no TCP port like 8080:80, 5432 or :80")


@click.command("port-forward")
@click.argument("name", metavar="SERVICE|TASK")
@click.argument("ports", nargs=-1, required=True, type=_port_pair, metavar="[LOCAL:]REMOTE...")
@click.option("--address", default="127.0.0.1", show_default=True, help="Where to listen.")
def port_forward(*, name: str, ports: tuple[tuple[int, int], ...], address: str) -> None:
    """Lead local TCP ports to a task on any node, until Ctrl-C; :80 takes a free local port.

    The port need not be published. When the task is replaced, new connections go to its successor.
    """
    target = _Target(client(), name)
    remotes: dict[socket.socket, int] = {}
    with ExitStack() as stack:
        for local, remote in ports:
            remotes[stack.enter_context(_listen(address, local))] = remote
        for listener, remote in remotes.items():
            echo(f"Forwarding from {address}:{listener.getsockname()[1]} to {name}:{remote}")
        slots = threading.Semaphore(CONNECTIONS_MAX)
        while True:
            for listener in select.select(list(remotes), [], [])[0]:
                slots.acquire()
                work = (target, remotes[listener], listener.accept()[0], slots)
                threading.Thread(target=_forward, args=work, daemon=True).start()


class _Target:
    """The task that a name means, looked up again when it refuses."""

    def __init__(self, daemon: Client, name: str) -> None:
        self._daemon = daemon
        self._name = name
        self._path = self._look_up()
        daemon.post(self._path, {"dryRun": "1"})

    def connect(self, port: int) -> socket.socket:
        with suppress(ApiError):
            return self._daemon.upgrade(self._path, {"port": str(port)})
        self._path = self._look_up()
        return self._daemon.upgrade(self._path, {"port": str(port)})

    def _look_up(self) -> str:
        return f"{container_path(self._daemon, self._name)}/port-forward"


def _listen(address: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        return socket.create_server((address, port), family=family)
    except OSError as error:
        raise CliError(f"{error.strerror}: choose another local port, as in 8080:80") from error


def _forward(target: _Target, port: int, local: socket.socket, slots: threading.Semaphore) -> None:
    try:
        local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with target.connect(port) as remote:
            sending = threading.Thread(target=_copy, args=(local, remote), daemon=True)
            sending.start()
            _copy(remote, local)
            sending.join()
    except CliError as error:
        error.show()
    finally:
        local.close()
        slots.release()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    try:
        while data := source.recv(_READ_BYTES_MAX):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)
    except OSError:
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)  # ends the other direction, too
