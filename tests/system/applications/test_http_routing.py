"""Paths, routing options and access logs on separate hosts, with curl and a gRPC client.

The tests share one cluster and depend on their order.
"""

import http.client
import json
import shlex
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.support.clusters.base import HIVEWIRE, run
from tests.support.prerequisites import program, requires
from tests.system.applications.http_servers import ECHO, GRPC, GRPC_CLIENT, GRPC_SERVER, PYTHON
from tests.system.applications.lab import GATEWAY, IPV6_GATEWAY, IPV6_PREFIX, Lab, Node, running_lab
from tests.unit.dataplane.proxy.authority import authority

pytestmark = [
    pytest.mark.promise("http-routing"),
    requires(program("haproxy"), program("curl")),
    pytest.mark.smoke,
]
PROTOCOLS = {"--http1.1": "HTTP/1.1", "--http2": "HTTP/2"}
FORGED = ("-H", "X-Forwarded-For: 6.6.6.6", "-H", "X-Forwarded-Proto: gopher")


@dataclass(frozen=True)
class Response:
    protocol: str
    status: int
    headers: dict[str, str]
    echo: dict[str, str]


@dataclass(frozen=True)
class Cluster:
    lab: Lab
    directory: Path

    def curl(self, address: str, url: str, *options: str) -> Response:
        """Request `https://URL` at an address. The status is 0 if there is no response."""
        resolve = f"{url.partition('/')[0]}:443:{address}"
        command = ["curl", "-sim10", "--noproxy", "*", "--resolve", resolve, *options]
        try:
            output = run(*command, "--cacert", self.directory / "ca", f"https://{url}")
        except AssertionError:
            return Response("", 0, {}, {})
        head, _, body = output.partition("\n\n")
        first, *lines = head.splitlines()
        headers = {key.lower(): it for key, _, it in (line.partition(": ") for line in lines)}
        protocol, status = first.split()[:2]
        return Response(protocol, int(status), headers, json.loads(body) if status == "200" else {})

    def get(self, url: str, *options: str, node: str = "w1") -> Response:
        return self.curl(self.lab[node].address, url, *options)

    def call_grpc(self, node: str, hostname: str) -> set[str]:
        """Return the output of `GRPC_CLIENT`, or nothing if a call fails."""
        address, ca = f"{self.lab[node].address}:443", self.directory / "ca"
        with suppress(AssertionError):
            return set(run(PYTHON, "-Ic", GRPC_CLIENT, address, hostname, ca).split())
        return set()

    def wait(self, url: str, expected: str | int, *options: str) -> None:
        """Wait until every node responds with a status, or from the tasks of a service."""

        def responds(node: Node) -> bool:
            response = self.curl(node.address, url, *options)
            return expected in (response.status, response.echo.get("task", "").partition(".")[0])

        for node in self.lab.nodes:
            wait_until(f"{node.name} responds to {url} with {expected}", partial(responds, node))

    def create(self, name: str, host: str, more: str = "", command: str = ECHO) -> None:
        publish = f"--publish target=80,tls=pair,host={host}"
        self.lab["m1"].hivewire(f"service create --name {name} {publish} {more} {command}")

    def update(self, name: str, *labels: str, status: int = 0) -> str:
        added = " ".join(f"--label-add hivewire.https.{label}" for label in labels)
        return self.lab["m1"].docker(f"service update -d {added} {name}", status=status)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[Cluster]:
    directory, pair = tmp_path_factory.mktemp("routing"), authority().issue("*.shop.test")
    (directory / "ca").write_bytes(authority().pem)
    (directory / "client").write_bytes(pair.chain + pair.key)
    with running_lab() as lab:
        lab["m1"].docker("secret create pair -", stdin=(pair.chain + pair.key).decode())
        made = Cluster(lab, directory)
        made.create("web", "app.shop.test")
        made.wait("app.shop.test/", "web")
        yield made


@contextmanager
def no_failed_request(node: Node) -> Generator[None]:
    """Request `/` during the block, over new connections and over one that is kept alive."""
    context, stop = ssl.create_default_context(cadata=authority().pem.decode()), threading.Event()

    class Connection(http.client.HTTPConnection):
        def connect(self) -> None:
            plain = socket.create_connection((node.address, 443), 10)
            self.sock = context.wrap_socket(plain, server_hostname=self.host)

    def send(headers: dict[str, str]) -> None:
        with closing(Connection("app.shop.test")) as connection:
            while not stop.wait(0.02):
                connection.request("GET", "/", headers=headers)
                assert json.load(connection.getresponse())["task"] == "web.1"
                if headers:
                    connection.close()

    with ThreadPoolExecutor() as executor:
        clients = [executor.submit(send, it) for it in ({}, {"Connection": "close"})]
        try:
            yield
        finally:
            stop.set()
        for client in clients:
            client.result()


@pytest.mark.promise("routing-changes")
def test_no_request_fails_when_a_hostname_moves_to_haproxy_and_back(cluster: Cluster) -> None:
    with no_failed_request(cluster.lab["w1"]):
        cluster.create("first", "app.shop.test/first")
        cluster.wait("app.shop.test/first", "first")
        cluster.lab["m1"].docker("service rm first")
        cluster.wait("app.shop.test/first", "web")
        wait_until(
            "the built-in proxy serves the hostname",
            lambda: cluster.get("app.shop.test/", "--http2").protocol == "HTTP/1.1",
        )


def test_paths_lead_to_their_services_in_both_protocols(cluster: Cluster) -> None:
    options = "strip-prefix=true,log=true,compress=true,hsts=1h,sticky=cookie"
    redirect = "--label hivewire.https.redirect=www.shop.test"
    cluster.create("api", f"app.shop.test/api,{options}", f"--replicas 2 {redirect}")
    cluster.wait("app.shop.test/api", "api")
    for flag, protocol in PROTOCOLS.items():
        response = cluster.get("app.shop.test/api/users?id=1", flag, "--compressed", *FORGED)
        assert (response.protocol, response.echo["path"]) == (protocol, "/users?id=1")
        assert response.echo["x-forwarded-for"] == GATEWAY
        assert response.echo["x-forwarded-proto"] == "https"
        assert response.headers["content-encoding"] == "gzip"
        root = cluster.get("app.shop.test/apis", flag, "--compressed")
        assert (root.echo["task"], root.echo["path"]) == ("web.1", "/apis")
        assert root.headers["strict-transport-security"] == "max-age=3600"
        assert "content-encoding" not in root.headers
        assert cluster.get("app.shop.test/", flag, "-H", "Host: www.shop.test").status == 421
        moved = cluster.get("www.shop.test/a?b", flag)
        assert (moved.status, moved.headers["location"]) == (301, "https://app.shop.test/a?b")


def test_cookie_selects_the_same_task_on_every_node(cluster: Cluster) -> None:
    url = "app.shop.test/api"
    wait_until(
        "both tasks respond", lambda: len({cluster.get(url).echo["task"] for _ in "ab"}) == 2
    )
    first = cluster.get(url)
    cookie = first.headers["set-cookie"].partition(";")[0]
    for node in ("m1", "w1", "w2") * 2:
        assert cluster.get(url, "-b", cookie, node=node).echo["task"] == first.echo["task"]


def test_requests_appear_in_the_access_log_and_the_metrics(cluster: Cluster) -> None:
    m1, nodes = cluster.lab["m1"], ["w2", "m1", "w1"]
    for node in nodes:
        cluster.get(f"app.shop.test/api/{node}?password=x", "--http2", node=node)

    def last_lines() -> list[list[str]]:
        lines = m1.hivewire("service logs --access --tail 3 api").splitlines()
        return [line.split() for line in lines] if "/api/w1" in lines[-1] else []

    for node, fields in zip(nodes, wait_until("the requests are logged", last_lines), strict=True):
        assert fields[0] == node
        assert fields[3:8] == [GATEWAY, "GET", f"app.shop.test/api/{node}", "HTTP/2.0", "200"]
        assert fields[-1] in ("api.1", "api.2")
    command = [HIVEWIRE, "-H", f"unix://{m1.socket}", "service", "logs", "--access", "-fn1", "api"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as follower:
        try:
            assert follower.stdout
            assert "/api/w1" in follower.stdout.readline()
            cluster.get("app.shop.test/api/later", node="w2")
            assert "/api/later" in follower.stdout.readline()
        finally:
            follower.kill()
    assert "has no access log" in m1.hivewire("service logs --access web", status=1)
    for series in (
        'requests_total{code="200",service="api"}',
        'response_seconds_count{service="web"}',
    ):
        wait_for_metric(cluster.lab["w1"], f"hivewire_http_{series}")


def wait_for_metric(node: Node, text: str) -> None:
    line = f"\n{text}".encode()
    wait_until(f"{node.name} has {text}", lambda: line in node.api.call("GET", "/metrics"))


def test_path_without_tasks_gets_503_and_a_client_over_the_limit_429(cluster: Cluster) -> None:
    cluster.create("idle", "app.shop.test/idle", "--replicas 0")
    cluster.wait("app.shop.test/idle/x", 503)
    cluster.update("idle", "rate-limit=2/h")
    cluster.wait("app.shop.test/idle/x", 429)
    assert cluster.get("app.shop.test/").status == 200
    cluster.lab["m1"].docker("service rm idle")


@requires(GRPC)
def test_grpc_calls_of_one_connection_are_balanced(cluster: Cluster) -> None:
    cluster.create("rpc", "rpc.shop.test,backend-protocol=h2", "--replicas 2", GRPC_SERVER)
    both = {f"rpc.1@{GATEWAY}", f"rpc.2@{GATEWAY}"}
    wait_until("both tasks respond", lambda: cluster.call_grpc("w1", "rpc.shop.test") == both)
    assert cluster.get("rpc.shop.test/", "--http2", "-H", "Host: app.shop.test").status == 421
    cluster.lab["m1"].docker("service rm rpc")


def test_stack_deployment_changes_a_shared_setting(cluster: Cluster) -> None:
    def deploy(client: Callable[..., str], labels: dict[str, str], status: int = 0) -> str:
        services = {
            name: {
                "image": "host",
                "command": shlex.split(ECHO)[1:],
                "deploy": {"labels": {"hivewire.https": f"stack.shop.test/{name}", **labels}},
            }
            for name in "ab"
        }
        text = json.dumps({"version": "3.8", "services": services})
        return client("stack deploy --detach -c - st", stdin=text, status=status)

    m1 = cluster.lab["m1"]
    plain = {"hivewire.https.port": "80", "hivewire.https.tls": "pair"}
    closed = {**plain, "hivewire.https.from": "192.0.2.1"}
    deploy(m1.hivewire, plain)
    cluster.wait("stack.shop.test/b", "st_b")
    assert "Nothing was changed" in deploy(m1.hivewire, closed, status=1)
    deploy(m1.hivewire, {**closed, "hivewire.https.revision": "1"})
    cluster.wait("stack.shop.test/b", 0)
    deploy(m1.docker, {**plain, "hivewire.https.revision": "2"})
    for name in "ab":
        cluster.wait(f"stack.shop.test/{name}", f"st_{name}")
    m1.docker("stack rm st")


def test_access_policy_and_ipv6_clients_work_with_paths(cluster: Cluster) -> None:
    m1, address = cluster.lab["m1"], f"{IPV6_PREFIX}12"
    m1.docker("network create -d overlay back")
    cluster.create("closed", "app.shop.test/closed", "--network back --label hivewire.allow=api")
    cluster.wait("app.shop.test/closed", "closed")
    m1.docker("service rm closed")
    run("ip", "address", "add", f"{IPV6_GATEWAY}/64", "dev", "lan", "nodad")
    cluster.lab["w1"].run(f"ip address add {address}/64 dev eth0 nodad")
    m1.hivewire("swarm update --ipv6-clients")
    echo = wait_until(
        "IPv6 is served", lambda: cluster.curl(f"[{address}]", "app.shop.test/api").echo
    )
    assert echo["x-forwarded-for"] == IPV6_GATEWAY


def test_node_without_haproxy_is_reported_and_forwards(cluster: Cluster) -> None:
    m1, w2 = cluster.lab["m1"], cluster.lab["w2"]
    copies = w2.run("realpath $(PATH=$PATH:/usr/sbin which -a haproxy) | sort -u").split()

    def has_haproxy() -> bool:
        return bool(
            json.loads(m1.api.call("GET", "/nodes/w2"))["Description"]["Networking"]["HAProxy"]
        )

    w2.run("; ".join(f"mount --bind /dev/null {path}" for path in copies))
    wait_until("w2 reports that HAProxy is missing", lambda: not has_haproxy())
    wait_for_metric(w2, "hivewire_haproxy_missing 1")
    assert b"HAProxy is missing" in m1.api.call("GET", "/hivewire/doctor")
    with pytest.raises(AssertionError, match="not installed on w2: run `sudo apt install haproxy`"):
        cluster.create("late", "app.shop.test/late")
    cluster.wait("app.shop.test/api", "api")
    assert cluster.get("app.shop.test/api", node="w2").echo["x-forwarded-for"] == GATEWAY
    w2.run(f"umount {' '.join(copies)}")
    wait_until("w2 finds HAProxy without a restart", has_haproxy)
    wait_for_metric(w2, "hivewire_haproxy_running 1")


def test_shared_settings_change_with_a_higher_revision(cluster: Cluster) -> None:
    m1, client = cluster.lab["m1"], ("--cert", str(cluster.directory / "client"))
    m1.docker("secret create ca -", stdin=authority().pem.decode())
    assert "hivewire.https.revision=1" in cluster.update("api", "client-ca=ca", status=1)
    cluster.update("api", "client-ca=ca", "revision=1")
    cluster.wait("app.shop.test/", 0)
    cluster.wait("app.shop.test/", "web", *client)
    m1.docker("service update -d --label-rm hivewire.https.client-ca api")
    cluster.wait("app.shop.test/api", "api")


def test_client_address_passes_a_load_balancer_and_a_node_without_keys(cluster: Cluster) -> None:
    cluster.lab["m1"].hivewire("swarm update --tls-constraint node.role==manager")
    wait_for_metric(cluster.lab["w1"], "hivewire_haproxy_running 0")
    assert cluster.get("app.shop.test/api").echo["x-forwarded-for"] == GATEWAY
    cluster.update("web", f"balancers={GATEWAY}")
    context = ssl.create_default_context(cadata=authority().pem.decode())

    def client_at(node: Node) -> str:
        plain = socket.create_connection((node.address, 443), 10)
        with closing(http.client.HTTPConnection("app.shop.test")) as connection, plain:
            plain.sendall(f"PROXY TCP4 203.0.113.9 {node.address} 4000 443\r\n".encode())
            connection.sock = context.wrap_socket(plain, server_hostname="app.shop.test")
            connection.request("GET", "/api")
            return str(json.load(connection.getresponse())["x-forwarded-for"])

    for node in cluster.lab.nodes:
        assert wait_until(f"{node.name} responds", partial(client_at, node)) == "203.0.113.9"
