"""Three managers on hosts that have no IPv4 address.

The tests share one cluster and depend on their order.
"""

import http.client
import json
import shlex
import signal
import socket
import sys
import threading
from collections.abc import Generator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import dns.message
import dns.rrset
import pytest

from cluster.local import whoami
from tests.e2e.lab import wait_until, wait_until_writable
from tests.support.clusters.base import HIVEWIRE, run
from tests.support.recovery import assert_recovered
from tests.system.applications.lab import IPV6_GATEWAY, IPV6_PREFIX, Lab, Node, running_lab
from tests.system.applications.task_commands import PYTHON, in_task
from tests.unit.dataplane.proxy.authority import authority

pytestmark = [pytest.mark.promise("encryption"), pytest.mark.smoke]

PORT = 8080
WHOAMI = shlex.join(["host", PYTHON, "-ISc", Path(whoami.__file__).read_text(), "80"])
FETCH = """
import json, sys, urllib.request
print(*(json.load(urllib.request.urlopen(sys.argv[1], timeout=5))["task"] for _ in range(6)))
"""
PEER_SERVER = """
import socket
server = socket.create_server(("::", 80), family=socket.AF_INET6, dualstack_ipv6=True)
while True:
    connection, (host, *_) = server.accept()
    connection.recv(4096)
    connection.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + host.encode())
    connection.close()
"""


@pytest.fixture(scope="module")
def lab() -> Generator[Lab]:
    options = ("--share", sys.base_prefix)
    with running_lab(managers=3, workers=0, is_ipv6=True, daemon_options=options) as made:
        made["m1"].docker("network create --driver overlay shop")
        service = f"--name web --mode global --network shop -p {PORT}:80"
        made["m1"].docker(f"service create -d {service} {WHOAMI}")
        made["m1"].wait_running("web", 3)
        yield made


def wait_for_replicas(node: Node, count: int, url: str = "http://web") -> None:
    """Wait until the node's task gets responses from exactly `count` replicas."""

    def is_complete() -> bool:
        with suppress(AssertionError):
            return len(set(in_task(node, PYTHON, "-ISc", FETCH, url).split())) == count
        return False

    wait_until(f"{node.name} reaches {count} replicas at {url}", is_complete)


def wait_for_managers(node: Node) -> None:
    def is_complete() -> bool:
        listed = json.loads(node.api.call("GET", "/nodes"))
        found = [(it["Status"]["State"], it["ManagerStatus"]["Reachability"]) for it in listed]
        return found == [("ready", "reachable")] * 3

    wait_until("three managers are ready", is_complete)


def get(address: str, port: int, path: str = "/") -> bytes:
    with closing(http.client.HTTPConnection(address, port, timeout=5)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read()


@contextmanager
def resolver() -> Generator[None]:
    """Answer every DNS query to the LAN's gateway with the gateway's IPv6 address."""
    stop = threading.Event()

    def serve() -> None:
        while not stop.is_set():
            with suppress(TimeoutError):
                data, client = server.recvfrom(4096)
                response = dns.message.make_response(dns.message.from_wire(data))
                name = response.question[0].name
                response.answer.append(dns.rrset.from_text(name, 0, "IN", "AAAA", IPV6_GATEWAY))
                server.sendto(response.to_wire(), client)

    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as server:
        server.bind(("::", 53))
        server.settimeout(0.1)
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()


def test_tasks_reach_each_other_through_wireguard_over_ipv6(lab: Lab) -> None:
    for node in lab.nodes:
        assert not node.run("ip -4 -o address show dev eth0")
        wait_for_replicas(node, 3)
    assert " mtu 1370 " in in_task(lab["m1"], "ip", "link", "show", "eth0")
    wait_for_managers(lab["m3"])


def test_mtu_option_allows_for_the_ipv6_header(lab: Lab) -> None:
    lab["m1"].docker("network create -d overlay -o com.docker.network.driver.mtu=1400 small")
    for name, mtu in (("small", 1270), ("shop", 1370), ("ingress", 1370)):
        assert json.loads(lab["m1"].api.call("GET", f"/networks/{name}"))["TaskMTU"] == mtu


def test_images_are_pulled_over_ipv6(lab: Lab) -> None:
    assert "Downloaded newer image" in lab["m2"].docker("pull busybox")


def test_published_port_on_loopback_reaches_every_replica(lab: Lab) -> None:
    fetch = shlex.join([sys.executable, "-ISc", FETCH, f"http://127.0.0.1:{PORT}"])
    assert len(set(lab["m2"].run(fetch).split())) == 3


def test_ipv6_client_reaches_published_port_and_https_at_every_node(
    lab: Lab, tmp_path: Path
) -> None:
    pair = authority().issue("app.test")
    (tmp_path / "ca").write_bytes(authority().pem)
    lab["m1"].docker("secret create pair -", stdin=(pair.chain + pair.key).decode())
    labels = "-l hivewire.https=app.test -l hivewire.https.port=80 -l hivewire.https.tls=pair"
    lab["m1"].docker(f"service create -d --name app --network shop {labels} {WHOAMI}")

    def get_https(node: Node) -> str:
        options = ("--cacert", tmp_path / "ca", "--resolve", f"app.test:443:[{node.address}]")
        with suppress(AssertionError):
            return run("curl", "-fsm5", "--noproxy", "*", *options, "https://app.test/")
        return ""

    for node in lab.nodes:
        assert len({json.loads(get(node.address, PORT))["task"] for _ in range(6)}) == 3
        assert '"app.1.' in wait_until(f"{node.name} serves HTTPS", partial(get_https, node))
    lab["m1"].docker("service rm app")


def test_dual_stack_network_has_egress_and_preserves_the_client_address(lab: Lab) -> None:
    lab["m1"].docker("network create --driver overlay --ipv6 both")
    service = f"--name six --mode global --network both -p {PORT + 1}:80"
    lab["m1"].docker(f"service create -d {service} host {PYTHON} -ISc {shlex.quote(PEER_SERVER)}")
    lab["m1"].wait_running("six", 3)

    def is_preserved(node: Node) -> bool:
        return {get(node.address, PORT + 1).decode() for _ in range(6)} == {IPV6_GATEWAY}

    connect = f"import socket; socket.create_connection(('{IPV6_GATEWAY}', 9000), 5)"
    with socket.create_server((IPV6_GATEWAY, 9000), family=socket.AF_INET6) as server:
        for node in lab.nodes:
            wait_until(f"{node.name} preserves the address", partial(is_preserved, node))
            in_task(node, PYTHON, "-ISc", connect, service="six")
            connection, (source, *_) = server.accept()
            connection.close()
            assert source == node.address
    # A node is a client of another node, which sends one of the connections back to it.
    fetch = f"curl -fsSm5 --noproxy '*' 'http://[{lab['m2'].address}]:{PORT + 1}/[1-6]'"
    assert lab["m1"].run(fetch)
    lab["m1"].docker("service rm six")


def test_doctor_probes_the_path_and_names_a_black_hole(lab: Lab) -> None:
    assert lab["m1"].hivewire("doctor").count("packets of 1500 bytes pass") == 2
    chain = "type filter hook input priority 0; icmpv6 type echo-request meta length > 1400 drop;"
    lab["m2"].run(f"nft 'table ip6 hole {{ chain c {{ {chain} }}; }}'")
    found = lab["m1"].hivewire("doctor", status=1)
    lab["m2"].run("nft delete table ip6 hole")
    assert "path MTU is 1400 instead of 1500" in found


@pytest.mark.parametrize("upstream", [IPV6_GATEWAY, "fe80::ff:fe00:7701%eth0"])
def test_dns_queries_are_forwarded_to_an_ipv6_resolver(lab: Lab, upstream: str) -> None:
    node = lab["m3"]
    node.run(
        f"echo nameserver {upstream} >/run/resolv.conf;"
        " test /run/resolv.conf -ef /etc/resolv.conf || mount -B /run/resolv.conf /etc/resolv.conf"
    )
    query = "import socket; print(socket.getaddrinfo('example.test.', 80, socket.AF_INET6))"

    def is_answered() -> bool:
        with suppress(AssertionError):
            return IPV6_GATEWAY in in_task(node, PYTHON, "-ISc", query)
        return False

    node.stop_daemon()
    node.start_daemon()  # makes sure that the previous resolver is forgotten
    with resolver():
        wait_until("the name resolves", is_answered)


def test_restarted_daemon_serves_remote_api_and_metrics(lab: Lab, tmp_path: Path) -> None:
    node = lab["m1"]
    wait_for_replicas(lab["m2"], 3)
    lookup = "import socket; print(*socket.gethostbyname_ex('tasks.web')[2])"
    addresses = in_task(lab["m2"], PYTHON, "-ISc", lookup).split()
    assert len(addresses) == 3
    node.stop_daemon(signal.SIGKILL)
    for address in addresses:  # the VIP avoids m1 as soon as gossip suspects it
        wait_for_replicas(lab["m2"], 1, f"http://{address}")
    node.start_daemon("--api-listen=[::]:2376", "--metrics-listen=[::]:9323")
    wait_for_managers(node)
    wait_for_replicas(lab["m2"], 3)
    url = f"tcp://[{node.address}]:2376"
    printed = node.hivewire(f"user add ada --role admin --output {tmp_path}/ada")
    assert f"DOCKER_HOST='{url}'" in printed
    remote = ("env", f"DOCKER_CERT_PATH={tmp_path}/ada", "DOCKER_TLS_VERIFY=1")
    for client in (HIVEWIRE, "docker"):
        assert "m3" in run(*remote, client, "-H", url, "node", "ls")
    assert b"hivewire_tunnel_nodes" in get(node.address, 9323, "/metrics")
    assert f"--token - '[{node.address}]:2377'" in node.hivewire("swarm join-token worker")


def test_cluster_survives_power_cut_of_a_manager(lab: Lab) -> None:
    lab["m1"].power_off()
    wait_for_replicas(lab["m2"], 2)
    wait_until_writable(lab["m2"].api)
    lab["m1"].power_on()
    wait_for_managers(lab["m1"])
    wait_for_replicas(lab["m2"], 3)
    assert_recovered(lab)


def test_manager_follows_its_new_address(lab: Lab) -> None:
    node, new = lab["m3"], f"{IPV6_PREFIX}99"
    node.run(f"ip address add {new}/64 dev eth0; ip address delete {node.address}/64 dev eth0")
    node.address = new

    def is_known() -> bool:
        listed = json.loads(lab["m1"].api.call("GET", "/nodes"))
        return f"[{new}]:2377" in [it["ManagerStatus"]["Addr"] for it in listed]

    wait_until("the managers know the new address", is_known)
    wait_for_managers(lab["m1"])
    wait_for_replicas(node, 3)
    assert_recovered(lab)


def test_backup_is_restored_at_another_address(lab: Lab, tmp_path: Path) -> None:
    (tmp_path / "key").write_text(lab["m1"].hivewire(f"swarm backup {tmp_path}/backup"))
    former = [it.id for name, it in lab["m1"].api.nodes().items() if name != "m1"]
    lab["m1"].power_off()
    for name in ("m2", "m3"):
        lab[name].hivewire("swarm leave --force")
    node, restore = lab["m2"], f"swarm restore --key-file {tmp_path}/key {tmp_path}/backup"
    assert "omit --no-encrypt" in node.hivewire("swarm init --no-encrypt", status=1)
    assert "address family" in node.hivewire(f"{restore} --advertise-addr 127.0.0.1", status=1)
    node.hivewire(restore)
    token = node.hivewire("swarm join-token -q worker")
    join = f"swarm join --token {token} {node.address}"
    assert "cluster use IPv6" in lab["m3"].hivewire(f"{join} --advertise-addr 192.0.2.1", status=1)
    lab["m3"].hivewire(join)
    assert lab["m3"].address in node.hivewire(
        "node inspect " + lab["m3"].hivewire("info --format {{.Swarm.NodeID}}")
    )
    for node_id in former:  # a restored manager waits minutes for the nodes in its backup
        node.hivewire(f"node update --availability drain {node_id}")
    assert_recovered(lab, without=["m1"])
