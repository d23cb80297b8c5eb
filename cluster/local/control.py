"""Protocol and client for controlling a local cluster through a Unix socket.

The server is the supervisor, the process that starts and stops the cluster's daemons. Each
connection carries one JSON request and one JSON response, optionally with a file descriptor. Only
the owner of the cluster's directory (mode 0700) can connect.
"""

import socket
from dataclasses import dataclass
from pathlib import Path

import msgspec

from cluster.formats.local_cluster import command_for
from cluster.model.errors import ClusterError, UnavailableError

TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 5.0
"""Time to wait for a local cluster's supervisor process to answer `stop`, before it is killed."""


class ControlRequest(msgspec.Struct, omit_defaults=True):
    """A command for the supervisor of a local cluster."""

    command: str
    """Command name: `status`, `stop`, `kill`, `start`, `connect` or `ports`."""
    node: str = ""
    tasks: bool = False
    """Whether a `kill` request also kills the node's tasks, in addition to its daemon."""
    protocol: str = "tcp"
    port: int = 0
    listen_errors: list[str] = []
    """One error message for each published port that could not be opened on the host.

    The port forwarding process sends them with a `ports` request, for `hivewire local status` to
    show.
    """
    source: str = ""
    """Source IP address of the connection that a `connect` request opens to a node.

    It must be an address of the bridge that links the nodes. If empty, the kernel chooses one.
    """


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """Addresses and process state of one node of a local cluster."""

    name: str
    address: str
    host_address: str
    socket: str
    pid: int
    """The daemon's PID in the cluster's PID namespace, or 0 if it is not running."""


class ControlResponse(msgspec.Struct, omit_defaults=True):
    """The response to a `ControlRequest`, from the process that supervises a local cluster."""

    error: str = ""
    ready: bool = False
    """Whether all nodes have joined and the smoke test has passed."""
    progress: list[str] = []
    """Human-readable startup progress messages, oldest first."""
    nodes: list[NodeStatus] = []
    ports: list[tuple[str, int]] = []
    """Ingress ports, which are published on every node, as (protocol, port)."""
    host_ports: list[tuple[str, str, int]] = []
    """Host-mode ports, as (node name, protocol, port)."""
    listen_errors: list[str] = []
    """One error message for each published port that currently cannot be opened on the host."""


def ports_at(response: ControlResponse, node: str) -> list[tuple[str, int]]:
    """Return the ingress and host-mode ports published on a node, as sorted (protocol, port).

    SCTP ports are omitted, because they are not forwarded from the host.
    """
    own = [(protocol, port) for name, protocol, port in response.host_ports if name == node]
    return sorted(port for port in {*response.ports, *own} if port[0] != "sctp")


def send_request(path: Path, request: ControlRequest) -> ControlResponse:
    """Send a request to the supervisor's control socket at `path` and return the response.

    Raises:
        UnavailableError: If the supervisor is not running.
        ClusterError: If the supervisor reports an error.
    """
    response, received = send_request_with_socket(path, request)
    if received is not None:
        received.close()
    return response


def send_request_with_socket(
    path: Path, request: ControlRequest
) -> tuple[ControlResponse, socket.socket | None]:
    """Send a request to the supervisor, and return the response and any socket passed with it.

    The caller must close the socket.

    Raises:
        UnavailableError: If the supervisor is not running.
        ClusterError: If the supervisor reports an error.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(STOP_TIMEOUT_S if request.command == "stop" else TIMEOUT_S)
        try:
            connection.connect(str(path))
            connection.sendall(msgspec.json.encode(request) + b"\n")
            data, descriptors, _, _ = socket.recv_fds(connection, 65536, 1)
            while chunk := connection.recv(65536):
                data += chunk
        except OSError as error:
            raise UnavailableError(
                f"failed to reach the local cluster's supervisor: {error}. "
                f"Run {command_for('down', path.parent)} to clean up"
            ) from error
    received = socket.socket(fileno=descriptors[0]) if descriptors else None
    try:
        response = msgspec.json.decode(data, type=ControlResponse)
    except msgspec.MsgspecError as error:
        raise UnavailableError(
            "the local cluster's supervisor exited during the request"
        ) from error
    if response.error:
        raise ClusterError(response.error)
    return response, received
