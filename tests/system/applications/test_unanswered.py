"""No connection fails during broken links, broken tunnels or closed listeners, on any path.

The replica on w3 is the one that cannot answer. Clients enter at w1, which forwards HTTPS to other
nodes, and at w2, which terminates it. The manager still reaches all nodes, so they stay Ready.
"""

import http.client
import json
import logging
import shlex
import socket
import time
from collections import Counter
from collections.abc import Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster.model.syntax.host_port import host_port
from dataplane.kernel.netns import open_socket_in
from tests.chaos.traffic_faults import broken_link, broken_tunnel, closable, closed_listener
from tests.e2e.lab import wait_until
from tests.support.prerequisites import HAPROXY, TUN, requires
from tests.support.recovery import assert_recovered
from tests.system.applications.http_servers import PYTHON
from tests.system.applications.lab import Lab, powered_off_lab
from tests.unit.dataplane.proxy.authority import authority
from tests.unit.dataplane.proxy.site import client_context

logger = logging.getLogger(__name__)
pytestmark = requires(HAPROXY, TUN)

NODES = {"m1", "w1", "w2", "w3"}
ENTRIES = ("w1", "w2")
CONNECTIONS = 300
HEALED_S, REPORTED_S, CLEARED_S = 10.0, 30.0, 60.0
SLOW_S = 1.0
_SERVER = """
import os, socket, threading
node = os.environ["NODE"]
response = f"HTTP/1.1 200 OK\\r\\nConnection: close\\r\\nContent-Length: 2\\r\\n\\r\\n{node}"
def serve(client):
    with client:
        if client.recv(4096):
            client.sendall(response.encode())
server = socket.create_server(("::", 80), family=socket.AF_INET6, dualstack_ipv6=True)
while True:
    threading.Thread(target=serve, args=(server.accept()[0],)).start()
"""
"""Responds with its node's hostname."""
TLS = client_context()


@dataclass(frozen=True)
class Route:
    """One way to the replicas, from the LAN or from the network `namespace` of a task."""

    name: str
    address: tuple[str, int]
    hostname: str = ""
    namespace: Path | None = None

    def request(self) -> str:
        """Return the node that answers a new connection, or else the error or `slow`."""
        family = socket.AF_INET6 if ":" in self.address[0] else socket.AF_INET
        started = time.monotonic()
        with closing(http.client.HTTPConnection(self.hostname or "web")) as client:
            client.sock = sock = open_socket_in(self.namespace, family, socket.SOCK_STREAM)
            try:
                sock.settimeout(SLOW_S)
                sock.connect(self.address)
                if self.hostname:
                    client.sock = TLS.wrap_socket(sock, server_hostname=self.hostname)
                client.request("GET", "/")
                node = client.getresponse().read().decode()
            except (OSError, http.client.HTTPException) as error:
                return repr(error)
        return node if time.monotonic() - started < SLOW_S else "slow"

    def results(self, count: int) -> Counter[str]:
        """Return the results of a series of requests, which ends early after three failures."""
        found = Counter[str]()
        while found.total() < count and found.total() - sum(found[it] for it in NODES) < 3:
            found[self.request()] += 1
        return found


@dataclass(frozen=True)
class Cluster:
    lab: Lab
    kind: str
    routes: Sequence[Route]

    def task(self, service: str, node: str) -> str:
        return next(it.id for it in self.lab["m1"].wait_running(service, 4) if it.node == node)

    def results(self, count: int) -> dict[str, Counter[str]]:
        with ThreadPoolExecutor(len(self.routes)) as threads:
            found = {it.name: threads.submit(it.results, count) for it in self.routes}
        return {name: it.result() for name, it in found.items()}

    def is_balanced(self) -> bool:
        """Return True if all routes reach all replicas. Otherwise, raise `ConnectionError`."""
        results = self.results(len(NODES) ** 2)
        if any(it.keys() != NODES for it in results.values()):
            raise ConnectionError(results)
        return True

    def problems(self) -> str:
        """Return the manager's findings about tunnels and listeners."""
        findings = json.loads(self.lab["m1"].api.call("GET", "/hivewire/doctor"))
        lines = (f"{it['Node']} {it['Text']}" for it in findings)
        return "\n".join(it for it in lines if "cannot reach w" in it or "does not listen" in it)


@pytest.fixture(scope="module", params=["plain", "encrypted", "rootless", "ipv6-hosts"])
def cluster(request: pytest.FixtureRequest) -> Generator[Cluster]:
    kind: str = request.param
    with powered_off_lab(managers=1, workers=3, is_ipv6=kind == "ipv6-hosts") as lab:
        for node in lab.nodes:
            if kind == "rootless":
                node.make_rootless()
            node.power_on()
            node.run("echo 80 >/proc/sys/net/ipv4/ip_unprivileged_port_start")
        m1, *workers = lab.nodes
        m1.hivewire(
            f"swarm init --advertise-addr {m1.address} {'--no-encrypt' * (kind == 'plain')}"
        )
        token = m1.docker("swarm join-token --quiet worker")
        for node in workers:
            node.docker(f"swarm join --token {token} {host_port(m1.address, 2377)}")
        made = Cluster(lab, kind, deploy(lab, is_dual_stack=kind != "rootless"))
        wait_until("all routes reach all replicas", made.is_balanced)
        yield made
        for node in lab.nodes:
            assert "Traceback" not in node.log.read_text()


def deploy(lab: Lab, *, is_dual_stack: bool) -> list[Route]:
    m1, w1, w2 = lab["m1"], lab["w1"], lab["w2"]
    pair = authority().issue("*.shop.test")
    m1.docker(f"network create --driver overlay {'--ipv6' * is_dual_stack} net")
    m1.docker("secret create pair -", stdin=(pair.chain + pair.key).decode())
    m1.hivewire(f"swarm update --tls-constraint node.id!={m1.api.nodes()['w1'].id}")
    command = shlex.join(closable(PYTHON, "-ISc", _SERVER))
    for name, options in (
        ("web", "--network net -p 8080:80"),
        ("routed", "-l hivewire.https.compress=true"),
    ):
        m1.hivewire(
            f"service create --name {name} --mode global -e NODE={{{{.Node.Hostname}}}} {options}"
            f" --publish target=80,tls=pair,host={name}.shop.test host {command}"
        )
    task = w1.docker("ps --quiet --filter name=web")
    pid = json.loads(w1.api.call("GET", f"/containers/{task}/json"))["State"]["Pid"]
    sandbox = w1.path(f"/proc/{pid}/ns/net")
    script = "import socket; print(*{it[4][0] for it in socket.getaddrinfo('web', 80)})"
    resolve = shlex.join(["exec", task, PYTHON, "-ISc", script])
    wait_until("the VIPs resolve", lambda: len(w1.docker(resolve).split()) == 1 + is_dual_stack)
    return [
        *(Route(f"VIP {it}", (it, 80), namespace=sandbox) for it in w1.docker(resolve).split()),
        Route("port", (w1.address, 8080)),
        Route("proxy", (w2.address, 443), "web.shop.test"),
        Route("HAProxy", (w2.address, 443), "routed.shop.test"),
        Route("forwarded", (w1.address, 443), "web.shop.test"),
    ]


@contextmanager
def injected(cluster: Cluster, fault: str) -> Generator[Sequence[str]]:
    """Inject a fault, and yield the texts by which `doctor` must name it."""
    lab, is_encrypted = cluster.lab, cluster.kind != "plain"
    tunnel, port = ("WireGuard", 7947) if is_encrypted else ("VXLAN", 4789)
    with ExitStack() as stack:
        if fault == "listener":
            for service in ("web", "routed"):
                stack.enter_context(closed_listener(lab["w3"].api, cluster.task(service, "w3")))
            yield ["does not listen", "web", "routed"]
            return
        for entry in ENTRIES:
            stack.enter_context(
                broken_tunnel(lab, entry, "w3", is_encrypted=is_encrypted)
                if fault == "tunnel"
                else broken_link(lab, "w3", entry, is_one_way=fault == "one-way")
            )
        if fault == "tunnel":
            yield [*ENTRIES, f"cannot reach w3 through {tunnel}", f"{port}/udp"]
        else:
            yield [*ENTRIES, "cannot reach w3 by gossip or by tunnel", "Repair the route"]


@pytest.mark.promise("failover")
@pytest.mark.parametrize("fault", ["link", "one-way", "tunnel", "listener"])
def test_no_connection_fails_from_ten_seconds_after_a_fault(cluster: Cluster, fault: str) -> None:
    m1 = cluster.lab["m1"]
    tasks = {it.id for it in m1.tasks("web")}
    with injected(cluster, fault) as texts, ThreadPoolExecutor(1) as clients:
        started = time.monotonic()
        time.sleep(HEALED_S)
        load = clients.submit(cluster.results, CONNECTIONS)
        wait_until(
            f"doctor says {texts}",
            lambda: all(map(cluster.problems().__contains__, texts)),
            seconds=REPORTED_S - HEALED_S,
            interval_s=1.0,
        )
        logger.info("reported within %.1f s:\n%s", time.monotonic() - started, cluster.problems())
        logger.info("results: %s", load.result())
        for name, found in load.result().items():
            # Connections that are forwarded to m1 still reach w3.
            has_detour = name == "forwarded" and fault != "listener"
            assert found.keys() == (NODES if has_detour else NODES - {"w3"}), name
        if fault == "listener":
            assert "not listening on 80/tcp" in m1.docker("service ps --no-trunc web")
    repaired = time.monotonic()
    wait_until("traffic returns", cluster.is_balanced, seconds=HEALED_S, interval_s=1.0)
    logger.info("traffic returned within %.1f s", time.monotonic() - repaired)
    wait_until(
        "no problem remains", lambda: not cluster.problems(), seconds=CLEARED_S, interval_s=1
    )
    assert {it.id for it in m1.tasks("web")} == tasks
    if cluster.kind != "rootless":  # its user namespace cannot unpack the probe's image
        assert_recovered(cluster.lab)
