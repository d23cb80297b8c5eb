"""The daemon's side of an edge."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path

from dataplane.ingress.messages import (
    Command,
    ProxyRequest,
    ProxyStatus,
    RouteStats,
    decode_status,
    encode_request,
)
from dataplane.ingress.routes import Credential, ProxyPort, TproxyConfig, protocol_and_port
from dataplane.sidecar.client import ControlClient
from dataplane.sidecar.ipc import DESCRIPTORS_MAX, close_all, receive, send
from dataplane.sidecar.replies import REPLY_BYTES_MAX
from dataplane.sidecar.spawn import code_version

SOCKET, LOG = "edge.sock", "edge.log"
"""In the run directory."""
_PROGRAM = Path(__file__).with_name("__main__.py")


def edge_ports(directory: Path) -> frozenset[tuple[str, int]]:
    """Return the ports (protocol, number) that the edge of a run directory listens on, if any runs.

    Raises:
        OSError: it does not answer.
    """
    edge = ProxyClient.find(directory)
    if edge is None:
        return frozenset()
    with closing(edge):
        return frozenset(map(protocol_and_port, edge.ports()))


class ProxyClient(ControlClient):
    """A connection to a running edge."""

    name = "edge"
    socket_name = SOCKET
    log_name = LOG

    @classmethod
    def start(cls, directory: Path) -> ProxyClient:
        """Start an edge, where none runs, and return it once it works.

        Raises:
            OSError: it does not start.
        """
        return cls._launch(_PROGRAM, directory, cls.ports, [code_version([_PROGRAM.parent])])

    def apply(
        self,
        ports: Sequence[ProxyPort],
        credentials: Sequence[Credential],
        listeners: Mapping[int, socket.socket],
        transparency: TproxyConfig | None = None,
    ) -> None:
        """Let it serve exactly these ports; connections under way go on.

        Args:
            ports: all there should be. One without a listener is not served.
            credentials: all that their routes name.
            listeners: listening TCP and bound UDP sockets, by port, for those that it does not have
                yet. They stay the caller's, who closes them: the edge has copies.
            transparency: whose addresses replicas see; None: nobody's but the edge's.
        """
        new = list(listeners.items())
        for start in range(0, max(1, len(new)), DESCRIPTORS_MAX):
            part = new[start : start + DESCRIPTORS_MAX]
            numbers = tuple(port for port, _ in part)
            request = ProxyRequest(
                Command.APPLY, tuple(ports), tuple(credentials), numbers, transparency
            )
            self._ask(request, [listener.fileno() for _, listener in part])

    def is_current(self) -> bool:
        """Return whether it runs the code that a new one would."""
        return self._ask(ProxyRequest(Command.STATUS)).version == code_version([_PROGRAM.parent])

    def retire(self) -> dict[int, socket.socket]:
        """Let it end with the last of its connections; return its listeners, for the next edge.

        New clients wait until that one has them.
        """
        send(self._connection, encode_request(ProxyRequest(Command.RETIRE)))
        document, descriptors = receive(self._connection, DESCRIPTORS_MAX, REPLY_BYTES_MAX)
        self.close()
        listeners: dict[int, socket.socket] = {}
        try:
            ports = sorted(decode_status(document).ports)
            for port, descriptor in zip(ports, descriptors, strict=False):
                listeners[port] = socket.socket(fileno=descriptor)
        except (OSError, ValueError) as error:
            for listener in listeners.values():
                listener.close()
            raise ConnectionError(f"failed to take over the listeners: {error}") from error
        finally:
            close_all(descriptors[len(listeners) :])
        return listeners

    def ports(self) -> frozenset[int]:
        """Return the ports that it listens on."""
        return self._ask(ProxyRequest(Command.STATUS)).ports

    def stats(self) -> tuple[RouteStats, ...]:
        """Return what it has counted, by port and name."""
        return self._ask(ProxyRequest(Command.STATUS)).routes

    def stop(self) -> None:
        """Let it end, with all its connections, and return when its ports are free."""
        self._await_end(lambda: self._ask(ProxyRequest(Command.STOP)))
        self.close()

    def _ask(self, request: ProxyRequest, descriptors: Sequence[int] = ()) -> ProxyStatus:
        return self._exchange(encode_request(request), decode_status, descriptors)
