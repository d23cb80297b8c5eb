"""Every node serves a service's HTTPS hostname on port 443, with the service's certificate."""

import base64
import json
import socket
import ssl
import sys
from functools import partial

import pytest

from cluster.formats.local_cluster import UNDERLAY_CLIENTS, Layout, LocalNode
from cluster.local import control, whoami
from cluster.local.control import ControlRequest, send_request_with_socket
from cluster.model.errors import ClusterError
from dataplane.addressing import GATEWAY_POOLS
from dataplane.proxy.client import ProxyClient
from dataplane.sidecar.privileges import TLS_PROXY
from dataplane.sidecar.spawn import connect, kill
from deploy.demo.api import Api
from tests.e2e import lab
from tests.e2e.networking.https_client import exchange
from tests.support.prerequisites import HAPROXY, LOCAL_CLUSTER, requires
from tests.unit.dataplane.proxy.authority import authority

pytestmark = [pytest.mark.promise("secret-storage"), requires(LOCAL_CLUSTER)]
NAME = "app.example.com"
IMPOSTOR = """
import contextlib, ipaddress, os, socket, sys
from itertools import product

def attempt(name, action, *arguments):
    with contextlib.suppress(OSError):
        action(*arguments)
        print("succeeded:", name, arguments)

with contextlib.suppress(OSError):  # a user namespace may have only one ID
    os.setuid(int(sys.argv[1]))
pool = ipaddress.ip_network(sys.argv[2])
for node, host in product((1, 2), range(2, 255)):
    with socket.socket() as sock:
        sock.settimeout(0.2)
        attempt("transparent", sock.setsockopt, socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        attempt("connect", sock.connect, (str(pool[node * 256 + host]), 443 if host == 254 else 80))
for address in ("0.0.0.0", "127.0.0.1"):
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        attempt("bind", sock.bind, (address, 443))
abstract = sum(" @" in line for line in open("/proc/net/unix"))
print("abstract sockets:", abstract, "processes:", sum(map(str.isdigit, os.listdir("/proc"))))
"""
"""Takes the given user ID, and prints everything that only the proxy should be able to do."""
CLIENT = r"""
import socket, ssl, sys

name, *addresses = sys.argv[1:]
for address in addresses:
    plain = socket.create_connection((address, 443), 10)
    with ssl._create_unverified_context().wrap_socket(plain, server_hostname=name) as sock:
        sock.sendall(f"GET / HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
        print(sock.recv(4096).split()[1].decode())
"""


def get_whoami(layout: Layout, node: LocalNode, context: ssl.SSLContext) -> dict[str, str]:
    data = exchange(layout, node, context, NAME)
    if b" 200 " not in data[:20]:
        raise ConnectionError(data[:200])  # no replica is serving yet
    answer: dict[str, str] = json.loads(data.partition(b"\r\n\r\n")[2])
    return answer


def redirected(layout: Layout, node: LocalNode) -> bytes:
    request = ControlRequest(command="connect", node=node.name, port=80)
    _, connection = send_request_with_socket(layout.control_socket, request)
    assert connection is not None
    with connection:
        connection.settimeout(5)
        connection.sendall(f"GET /x HTTP/1.1\r\nHost: {NAME}\r\n\r\n".encode())
        connection.shutdown(socket.SHUT_WR)
        return connection.recv(4096)


def run_on_host_network(api: Api, script: str, *arguments: object) -> str:
    """Return a Python script's output in a task that runs as root with the default capabilities."""
    command = [sys.executable, "-ISc", script, *map(str, arguments)]
    body = {"Image": "host", "Cmd": command, "User": "0", "HostConfig": {"NetworkMode": "host"}}
    created = json.loads(api.call("POST", "/containers/create", {**body, "Tty": True}))
    path = f"/containers/{created['Id']}"
    api.call("POST", f"{path}/start")
    lab.wait_until(
        "the script has exited",
        lambda: json.loads(api.call("GET", f"{path}/json"))["State"]["Status"] == "exited",
    )
    return api.call("GET", f"{path}/logs?stdout=1&stderr=1").decode().strip()


@pytest.mark.promise("https-backends")
def test_https_hostname_is_served_on_every_node(layout: Layout) -> None:
    api = Api(layout.socket(layout.nodes[0]))
    pair = authority().issue(NAME)
    body = {"Name": "site", "Data": base64.b64encode(pair.chain + pair.key).decode()}
    api.call("POST", "/secrets/create", body)
    command = [sys.executable, "-I", "-S", whoami.__file__, "80"]
    labels = {"hivewire.https": NAME, "hivewire.https.port": "80", "hivewire.https.tls": "site"}
    labels["hivewire.https.peer"] = "client"
    spec = {
        "Name": "app",
        "Labels": labels,
        "TaskTemplate": {"ContainerSpec": {"Image": "host", "Command": command}},
        "Mode": {"Replicated": {"Replicas": 2}},
    }
    other = {**spec, "Labels": {**labels, "hivewire.https": "other.example.com"}}
    with pytest.raises(ClusterError, match=r"is for app\.example\.com, not for other"):
        api.call("POST", "/services/create", other)
    api.call("POST", "/services/create", spec)
    context = ssl.create_default_context(cadata=authority().pem.decode())

    def names(node: LocalNode) -> set[str]:
        answers = [get_whoami(layout, node, context) for _ in range(4)]
        assert {answer["client"] for answer in answers} == {UNDERLAY_CLIENTS[0]}
        return {answer["task"] for answer in answers}

    for node in layout.nodes:
        lab.wait_until("both replicas answer", lambda node=node: len(names(node)) == 2)
        assert f"Location: https://{NAME}/x".encode() in redirected(layout, node)
    counted = f'hivewire_proxy_requests_total{{name="{NAME}"}}'.encode()
    lab.wait_until("requests are counted", lambda: counted in api.call("GET", "/metrics"))
    with pytest.raises(ClusterError, match="is in use"):
        api.call("DELETE", "/secrets/site")
    output = run_on_host_network(api, IMPOSTOR, TLS_PROXY.user_id, GATEWAY_POOLS[0])
    assert output == "abstract sockets: 0 processes: 2"  # itself and its init

    # A node without the key forwards to one that has it, and the client's address is preserved.
    worker = layout.nodes[1]

    def worker_has_key() -> bool:
        metrics = Api(layout.socket(worker)).call("GET", "/metrics").decode()
        return any("certificate" in line and NAME in line for line in metrics.splitlines())

    def constrain(*constraints: str) -> None:
        version = json.loads(api.call("GET", "/swarm"))["Version"]["Index"]
        api.call("POST", f"/swarm/update?version={version}", {"TLSConstraints": [*constraints]})

    constrain("node.role==manager")
    lab.wait_until("the worker drops the key", lambda: not worker_has_key())
    assert len(names(worker)) == 2
    constrain()
    lab.wait_until("the worker has the key again", worker_has_key)


@requires(HAPROXY)
def test_haproxy_passes_the_firewall_with_the_address_of_its_node(layout: Layout) -> None:
    """It uses that address for clients whose own it cannot use, such as nodes and IPv6 clients."""
    name, api = "routed.example.com", Api(layout.socket(layout.nodes[0]))
    pair = authority().issue(name)
    body = {"Name": "routed", "Data": base64.b64encode(pair.chain + pair.key).decode()}
    api.call("POST", "/secrets/create", body)
    labels = {"hivewire.https": name, "hivewire.https.port": "80", "hivewire.https.tls": "routed"}
    labels |= {"hivewire.https.compress": "true", "hivewire.https.peer": "client"}
    command = [sys.executable, "-I", "-S", whoami.__file__, "80"]
    task = {"ContainerSpec": {"Image": "host", "Command": command}}
    api.call("POST", "/services/create", {"Name": "routed", "Labels": labels, "TaskTemplate": task})
    context = ssl.create_default_context(cadata=authority().pem.decode())

    for node in layout.nodes:
        ask = partial(exchange, layout, node, context, name, "Connection: close\r\n")
        lab.wait_until(f"{node.name} serves the hostname", lambda ask=ask: b" 200 " in ask()[:20])
    addresses = (node.address for node in layout.nodes)
    assert run_on_host_network(api, CLIENT, name, *addresses).split() == ["200", "200"]


def test_wrong_backend_port_is_reported(layout: Layout) -> None:
    name, node = "wrong.example.com", layout.nodes[1]
    api = Api(layout.socket(layout.nodes[0]))
    pair = authority().issue(name)
    body = {"Name": "wrong", "Data": base64.b64encode(pair.chain + pair.key).decode()}
    api.call("POST", "/secrets/create", body)
    labels = {"hivewire.https": name, "hivewire.https.port": "81", "hivewire.https.tls": "wrong"}
    command = [sys.executable, "-I", "-S", whoami.__file__, "80"]
    task = {"ContainerSpec": {"Image": "host", "Command": command}}
    api.call("POST", "/services/create", {"Name": "wrong", "Labels": labels, "TaskTemplate": task})
    context = ssl.create_default_context(cadata=authority().pem.decode())

    def is_refused() -> bool:
        return b"error=connection_refused" in exchange(layout, node, context, name)

    def is_logged() -> bool:
        text = f"connection to task refused, check the label hivewire.https.port: name={name}"
        return is_refused() and text in layout.log(node).read_text()

    lab.wait_until("clients are refused", is_refused)
    lab.wait_until("the cause is logged", is_logged)


def test_daemon_starts_when_the_proxy_does_not_respond(layout: Layout) -> None:
    node = layout.nodes[1]
    path = layout.data_root(node) / "run" / ProxyClient.socket_name
    control.send_request(layout.control_socket, ControlRequest(command="kill", node=node.name))
    kill(path)
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as proxy:
        proxy.bind(str(path))
        proxy.listen(0)
        with connect(path):  # fills the backlog
            control.send_request(
                layout.control_socket, ControlRequest(command="start", node=node.name)
            )
            lab.wait_until(
                "the daemon logs the error", lambda: "Errno 11" in layout.log(node).read_text()
            )
    assert "CRITICAL" not in layout.log(node).read_text()
    Api(layout.socket(node)).call("GET", "/info")
