"""Asks the nodes of a local cluster from outside, for the demo and the tests. All calls block."""

from __future__ import annotations

import collections
import http.client
import itertools
import json
import socket
import ssl
import threading
import time
import urllib.parse
from http import HTTPStatus
from pathlib import Path

import msgspec

from cluster.local.control import Request, ask_with_socket
from cluster.local.layout import UNDERLAY_CLIENTS, Layout, LocalNode
from cluster.model.errors import ClusterError

PORT = 8080
"""Where `ask_web` asks."""
WEB_NAME = "app.example.com"
"""Whom `fetch` asks for with TLS."""
ANSWER_S_MAX = 30.0


class Answer(msgspec.Struct):
    """What the demo's web service answers."""

    task: str
    client: str


class _Status(msgspec.Struct):
    state: str = msgspec.field(name="State")


class _Task(msgspec.Struct):
    id: str = msgspec.field(name="ID")
    status: _Status = msgspec.field(name="Status")
    node: str = msgspec.field(name="NodeID", default="")
    desired: str = msgspec.field(name="DesiredState", default="")


class _Description(msgspec.Struct):
    hostname: str = msgspec.field(name="Hostname")


class _Manager(msgspec.Struct):
    leader: bool = msgspec.field(name="Leader", default=False)


class _Node(msgspec.Struct):
    id: str = msgspec.field(name="ID")
    description: _Description = msgspec.field(name="Description")
    status: _Status = msgspec.field(name="Status")
    manager: _Manager | None = msgspec.field(name="ManagerStatus", default=None)


class _Version(msgspec.Struct):
    index: int = msgspec.field(name="Index")


class _Specified(msgspec.Struct):
    """A service or a node."""

    id: str = msgspec.field(name="ID")
    version: _Version = msgspec.field(name="Version")
    spec: dict[str, object] = msgspec.field(name="Spec")


class Api:
    """The Engine API of one node, blocking."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @property
    def address(self) -> str:
        """As DOCKER_HOST has it."""
        return f"unix://{self._path}"

    def call(self, method: str, path: str, body: object = None) -> bytes:
        """Return the answer.

        Raises:
            ClusterError: an error status; OSError: nobody answers.
        """
        connection = http.client.HTTPConnection("localhost")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(ANSWER_S_MAX)
        try:
            connection.sock.connect(str(self._path))
            data = None if body is None else json.dumps(body)
            connection.request(method, path, data, {"Content-Type": "application/json"})
            response = connection.getresponse()
            answer = response.read()
        finally:
            connection.close()
        if response.status >= HTTPStatus.BAD_REQUEST:
            raise ClusterError(answer.decode(errors="replace").strip())
        return answer

    def running(self, service: str) -> list[_Task]:
        """Return the running tasks of a service, except those on nodes that are down."""
        filters = urllib.parse.quote(json.dumps({"service": [service]}))
        tasks = msgspec.json.decode(self.call("GET", f"/tasks?filters={filters}"), type=list[_Task])
        nodes = msgspec.json.decode(self.call("GET", "/nodes"), type=list[_Node])
        down = {node.id for node in nodes if node.status.state == "down"}
        return [t for t in tasks if t.status.state == t.desired == "running" and t.node not in down]

    def nodes(self) -> dict[str, _Node]:
        """Return all nodes by host name."""
        listed = msgspec.json.decode(self.call("GET", "/nodes"), type=list[_Node])
        return {node.description.hostname: node for node in listed}

    def scale(self, service: str, replicas: int) -> None:
        """Set a service's number of replicas."""
        self.update("services", service, Mode={"Replicated": {"Replicas": replicas}})

    def update(self, kind: str, name: str, **changes: object) -> None:
        """Change parts of the spec of a service or a node; kind: `services` or `nodes`."""
        found = msgspec.json.decode(self.call("GET", f"/{kind}/{name}"), type=_Specified)
        path = f"/{kind}/{found.id}/update?version={found.version.index}"
        self.call("POST", path, {**found.spec, **changes})


class Load:
    """Requests in a row, to all nodes in turn, until told to stop."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.stopping = threading.Event()
        self.failures: list[tuple[float, str]] = []
        """When a request that failed had begun (monotonic), and how it failed."""
        self.count = 0
        self._seen: collections.deque[tuple[float, str]] = collections.deque(maxlen=5000)

    def run(self, pause_s: float = 0.0) -> None:
        """Send them, with a pause before each."""
        for node in itertools.cycle(self._layout.nodes):
            if self.stopping.wait(pause_s):
                return
            begun = time.monotonic()
            self.count += 1
            try:
                answer = ask_web(self._layout, node, UNDERLAY_CLIENTS[0])
                self._seen.append((time.monotonic(), answer.task))
            except (ClusterError, OSError, http.client.HTTPException) as error:
                after_s = time.monotonic() - begun
                self.failures.append((begun, f"{node.name} after {after_s:.1f} s: {error!r}"))

    def is_answered_by(self, replicas: int) -> bool:
        """Return whether just so many different tasks answered in the last second."""
        since = time.monotonic() - 1.0
        return len({task for at, task in list(self._seen) if at >= since}) == replicas


def ask_web(layout: Layout, node: LocalNode, source: str) -> Answer:
    """Return who answered for the web service, through a node, and whom it saw."""
    return msgspec.json.decode(fetch(layout, node, source, PORT), type=Answer)


def fetch(
    layout: Layout, node: LocalNode, source: str, port: int, tls: ssl.SSLContext | None = None
) -> bytes:
    """Return what a published port answers through a node, on a new connection from `source`.

    tls: asks for `WEB_NAME`, which the certificate must be for.
    """
    request = Request(do="connect", node=node.name, port=port, source=source)
    _, inside = ask_with_socket(layout.control_socket, request)
    if inside is None:
        raise OSError("no socket")
    connection = http.client.HTTPConnection(node.address if tls is None else WEB_NAME)
    inside.settimeout(5.0)
    connection.sock = inside if tls is None else tls.wrap_socket(inside, server_hostname=WEB_NAME)
    try:
        connection.request("GET", "/")
        return connection.getresponse().read()
    finally:
        connection.close()
