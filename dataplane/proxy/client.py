"""The daemon's connection to the HTTPS proxy."""

import socket
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from random import SystemRandom

from dataplane.listener_budget import files_max
from dataplane.proxy.messages import (
    NO_CONFIG,
    Command,
    ProxyRequest,
    ProxyStatus,
    RouteStats,
    decode_status,
    encode_config,
    encode_request,
)
from dataplane.proxy.routes import (
    Credential,
    ProcessLimits,
    ProxyConfig,
    ProxyPort,
    TproxyConfig,
    socket_of,
)
from dataplane.sidecar.client import SidecarClient
from dataplane.sidecar.ipc import DESCRIPTORS_MAX
from dataplane.sidecar.spawn import code_version
from dataplane.sidecar.sync import Sender, Update

SOCKET, LOG = "proxy.sock", "proxy.log"
"""File names of the control socket and the log in the run directory."""


def proxy_ports(directory: Path) -> frozenset[tuple[str, int, int]]:
    """Return the (protocol, port, IP version) triples that a node's HTTPS proxy listens on.

    `directory` is the node's run directory, which contains the proxy's control socket. The result
    is empty if no proxy is running.

    Raises:
        OSError: If the proxy does not reply.
    """
    proxy = ProxyClient.find(directory)
    if proxy is None:
        return frozenset()
    with proxy:
        return frozenset(map(socket_of, proxy.ports()))


class ProxyClient(SidecarClient[ProxyStatus]):
    """A connection to a running HTTPS proxy.

    `stop` closes all client connections and returns once the ports are free.
    """

    name = "HTTPS proxy"
    package = "dataplane.proxy"
    socket_name = SOCKET
    log_name = LOG

    @classmethod
    def start(cls, directory: Path) -> ProxyClient:
        """Start the HTTPS proxy process and return a connection to it.

        Its control socket and log are created in `directory`. No other proxy may be running there.

        Raises:
            OSError: If the process fails to start.
        """
        return cls.start_at(directory / SOCKET, [cls.version()])

    def update(self, config: Sender[ProxyConfig], listeners: Mapping[int, socket.socket]) -> None:
        """Give the proxy the sender's configuration. Established connections are kept.

        Args:
            config: Has the configuration. A port without a listening socket is skipped.
            listeners: Listening TCP sockets and bound UDP sockets by port, for the ports that the
                proxy does not have yet. The proxy gets copies; the caller closes the originals.
        """

        def request(ports: tuple[int, ...], update: Update) -> ProxyStatus:
            descriptors = [listeners[port].fileno() for port in ports]
            return self._request(ProxyRequest(Command.APPLY, update, ports), descriptors)

        new = tuple(listeners)
        for start in range(0, max(1, len(new)), DESCRIPTORS_MAX):
            config.send(partial(request, new[start : start + DESCRIPTORS_MAX]))

    def apply(
        self,
        ports: Sequence[ProxyPort],
        credentials: Sequence[Credential],
        listeners: Mapping[int, socket.socket],
        transparency: TproxyConfig | None = None,
    ) -> None:
        """Like `update`, but send a complete configuration. See `Proxy.apply` for the arguments."""
        sender = Sender(NO_CONFIG, encode_config, SystemRandom())
        keys = {it.digest: it for it in credentials}
        sender.set(ProxyConfig({port.port: port for port in ports}, keys, transparency))
        self.update(sender, listeners)

    def scale(self, limits: ProcessLimits, link: socket.socket | None = None) -> ProxyStatus:
        """Set the range for the number of processes, and return the status.

        Args:
            limits: The range. Surplus workers exit after their last connection.
            link: The link to a new, configured worker. The caller closes the original.
        """
        request = ProxyRequest(Command.SCALE, limits=limits)
        return self._request(request, [] if link is None else [link.fileno()])

    def set_handover(self, channel: socket.socket | None) -> None:
        """Give the proxy a copy of the channel to HAProxy. Without one, ROUTED routes get 503."""
        self._request(ProxyRequest(Command.HANDOVER), [] if channel is None else [channel.fileno()])

    def is_current(self) -> bool:
        """Return whether the running proxy has the installed code and this open file limit."""
        return self.status().version == self.version()

    @classmethod
    def version(cls) -> str:
        """Return the value that a proxy reports if this process has started it."""
        # A proxy outlives the daemon, and would otherwise never get a raised limit.
        return f"{code_version(cls.package)} {files_max()}"

    def retire(self) -> dict[int, socket.socket]:
        """Make the proxy exit after its last connection, and return its listening sockets by port.

        New clients wait in the listen backlog until the next proxy has the sockets.
        """
        with self:
            request = encode_request(ProxyRequest(Command.RETIRE))
            status, sockets = self._exchange(request, sockets_max=DESCRIPTORS_MAX)
        for extra in sockets[len(status.ports) :]:
            extra.close()
        return dict(zip(sorted(status.ports), sockets, strict=False))

    def status(self) -> ProxyStatus:
        """Return the proxy's ports and code version."""
        return self._request(ProxyRequest(Command.STATUS))

    def ports(self) -> frozenset[int]:
        """Return the port numbers that the proxy listens on.

        The numbers include the flags of `ProxyPort.port`.
        """
        return self.status().ports

    def stats(self) -> tuple[RouteStats, ...]:
        """Return the connection, request and failure counters of each route."""
        return self._request(ProxyRequest(Command.COUNTERS)).routes

    def _request_stop(self) -> None:
        self._request(ProxyRequest(Command.STOP))

    def _decode(self, reply: bytes) -> ProxyStatus:
        return decode_status(reply)

    def _request(self, request: ProxyRequest, descriptors: Sequence[int] = ()) -> ProxyStatus:
        return self._exchange(encode_request(request), descriptors)[0]
