"""A node shares its host with Debian's Docker Engine."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.support.docker_engine import DOCKER_ENGINE, DockerEngine
from tests.support.prerequisites import LEGACY_IPTABLES, requires
from tests.support.recovery import assert_recovered
from tests.support.remedies import remedied, wait_for_remedy, wait_until_ended
from tests.system.applications.lab import Lab, Node, running_lab

pytestmark = requires(DOCKER_ENGINE)
GUIDE = Path(__file__).parents[3] / "docs/guides/attach.md"
HOST_NAMESPACE = "/proc/1/ns/net"
WITH_IPV6 = "--experimental --ip6tables --ipv6 --fixed-cidr-v6 2001:db8:d::/64"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab(workers=1) as made:
        m1 = made["m1"]
        m1.hivewire("network create --attachable --ipv6 shop")
        m1.docker(
            "service create -d --name web --mode global --network shop -p 8080:80 "
            "--hostname {{.Node.Hostname}} --stop-grace-period 0s nginx"
        )
        m1.wait_running("web", 2)
        m1.run("mkdir /run/www; cd /run/www; echo outside >index.html; busybox httpd -p 9000")
        yield made


@pytest.fixture
def engine(lab: Lab) -> Iterator[DockerEngine]:
    """Provide the worker's Engine, which the test starts."""
    made = DockerEngine(lab["w1"].run)
    yield made
    made.stop()


def fetch(node: Node, namespace: str, target: str, timeout_s: int = 60) -> str:
    """Return the page that a client in a network namespace gets, or "" if it cannot connect."""
    curl = f"curl --noproxy '*' --silent --connect-timeout {timeout_s} {target}"
    return node.run(f"nsenter --net={namespace} {curl} || true")


def task_namespace(lab: Lab) -> str:
    (task,) = (it for it in lab["m1"].wait_running("web", 2) if it.node == "w1")
    return lab["w1"].run(f"ls /run/hivewire/netns/t-{task.id}*")


def wait_for_both_replicas(node: Node, namespace: str, target: str) -> None:
    wait_until(
        f"both replicas answer at {target}",
        lambda: {fetch(node, namespace, target, timeout_s=2) for _ in range(4)} == {"m1", "w1"},
    )


def wait_for_traffic(lab: Lab) -> None:
    """Wait until each node serves both replicas, and check the egress of the worker's."""
    m1, w1 = lab.nodes
    for client, entry in ((m1, w1), (w1, m1)):
        wait_for_both_replicas(client, HOST_NAMESPACE, f"{entry.address}:8080")
    assert fetch(w1, task_namespace(lab), f"{m1.address}:9000") == "outside"


@pytest.mark.promise("docker-networks")
@pytest.mark.smoke
def test_tasks_and_containers_reach_only_published_ports_of_each_other(
    lab: Lab, engine: DockerEngine
) -> None:
    m1, w1 = lab.nodes
    engine.start(WITH_IPV6)
    assert "-P FORWARD DROP" in w1.run("iptables-nft -S")
    # If Docker is the first to load br_netfilter, it becomes active in all existing namespaces.
    enable = "sysctl -qe net.bridge.bridge-nf-call-iptables=1"
    w1.run(f"for it in /run/hivewire/netns/n-*; do nsenter --net=$it {enable}; done")
    wait_for_traffic(lab)
    wait_until_ended(w1, "firewall")
    task = task_namespace(lab)
    wait_for_both_replicas(w1, task, vip(m1))
    uplink = w1.run(f"nsenter --net={task} ip -4 -brief address show eth1")
    task_address = uplink.split()[-1].removesuffix("/32")
    assert fetch(w1, HOST_NAMESPACE, task_address) == "w1"

    engine.docker("network create -o com.docker.network.bridge.name=custom named")
    engine.docker("network create --internal internal")
    for network in ("bridge", "named", "internal"):
        name = f"on-{network}"
        engine.serve(name, f"--network {network}")
        fields = f"{{{{.State.Pid}}}} {{{{.NetworkSettings.Networks.{network}.IPAddress}}}}"
        pid, address = engine.docker(f"inspect --format '{fields}' {name}").split()
        container = f"/proc/{pid}/ns/net"
        assert fetch(w1, container, f"--retry 5 --retry-connrefused {address}") == name
        assert fetch(w1, task, address, timeout_s=1) == ""
        assert fetch(w1, container, task_address, timeout_s=1) == ""
        if network == "internal":
            gateway = f"{address.rpartition('.')[0]}.1"
            assert fetch(w1, container, f"{gateway}:8080", timeout_s=1) == ""
        else:
            assert fetch(w1, container, f"{m1.address}:9000") == "outside"

    engine.serve("public", "-p 8081:80")
    wait_until("Docker's port answers", lambda: lab.answers(w1, 8081))
    pid = engine.docker("inspect --format {{.State.Pid}} public")
    wait_for_both_replicas(w1, f"/proc/{pid}/ns/net", f"{w1.address}:8080")
    assert fetch(w1, task, f"{w1.address}:8081") == "public"
    assert_loopback_port_is_closed(w1, engine, task)

    w1.run("iptables-nft -I DOCKER-USER -p tcp --dport 9000 -j REJECT")
    engine.stop()
    engine.start(WITH_IPV6)
    assert fetch(w1, task, f"{m1.address}:9000") == ""
    w1.run("iptables-nft -D DOCKER-USER 1")
    wait_for_traffic(lab)


def assert_loopback_port_is_closed(node: Node, engine: DockerEngine, task: str) -> None:
    engine.serve("local", "-p 127.0.0.1:8082:80")
    wait_until("the host reaches it", lambda: fetch(node, HOST_NAMESPACE, "127.0.0.1:8082"))
    address = engine.docker("inspect -f {{.NetworkSettings.Networks.bridge.IPAddress}} local")
    wait_until("the task does not", lambda: not fetch(node, task, address, timeout_s=1))


def vip(manager: Node) -> str:
    network = manager.docker("network inspect --format {{.ID}} shop")
    found = manager.get("/services/web").items("Endpoint.VirtualIPs")
    return next(it.text("Addr") for it in found if it.text("NetworkID") == network).split("/")[0]


def test_container_joins_a_network_as_the_guide_says(lab: Lab, engine: DockerEngine) -> None:
    w1 = lab["w1"]
    section = GUIDE.read_text().partition("## Attach Docker containers")[2]
    first, again = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[:2]
    engine.start()
    engine.serve("imports-the-image")
    server = "--stop-signal KILL busybox /busybox sh -c 'echo db >index.html; /busybox httpd -f'"
    gateway = lab["m1"].docker("network inspect -f '{{(index .IPAM.Config 0).Gateway}}' shop")
    request = "docker exec db /busybox wget -Y off -qO- http://web/ || true"
    local = "unset DOCKER_HOST HIVEWIRE_HOST; export DOCKER_CONFIG=/run/docker-config"
    for script in (first.replace("redis", server).replace("10.113.1.1", gateway), again):
        w1.run(f"{local}; {script}")
        wait_until("it reaches the service", lambda: w1.run(f"{local}; {request}") == "m1")
        address = w1.hivewire("network attachments --format {{.Address}}")
        assert fetch(w1, task_namespace(lab), f"--retry 5 --retry-connrefused {address}") == "db"
    w1.hivewire("network detach db")


@pytest.mark.remedy("firewall-blocks")
def test_managers_show_a_drop_by_interface(lab: Lab, engine: DockerEngine) -> None:
    m1, w1 = lab.nodes
    engine.start()
    wait_for_traffic(lab)
    wait_until_ended(m1, "firewall-blocks")
    w1.run("iptables-nft -I DOCKER-USER -i eth0 ! -s 198.51.100.7 -j DROP")
    assert not lab.answers(w1, 8080)
    with remedied(m1, "firewall-blocks", "Run `sudo hivewire doctor` on w1"):
        remedy = wait_for_remedy(w1, "firewall", "clients of 8080/tcp")
        w1.run(remedy.text.partition("As root: ")[2])
    wait_for_traffic(lab)
    w1.run("iptables-nft -F DOCKER-USER")


@pytest.mark.remedy("firewall-blocks")
def test_managers_show_a_drop_of_all_packets(lab: Lab, engine: DockerEngine) -> None:
    m1, w1 = lab.nodes
    engine.start()
    w1.run("iptables-nft -I DOCKER-USER -j REJECT")
    with remedied(m1, "firewall-blocks", "Run `sudo hivewire doctor` on w1"):
        assert "firewall" in m1.hivewire("service ls")
        assert "firewall" in m1.hivewire("node ls")
        w1.run(wait_for_remedy(w1, "firewall").text.partition("As root: ")[2])
    wait_for_traffic(lab)


@requires(LEGACY_IPTABLES)
def test_node_works_if_docker_boots_first_and_leaves_no_rules(
    lab: Lab, engine: DockerEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    w1 = lab["w1"]
    with monkeypatch.context() as patched:
        patched.setattr(w1, "start_daemon", lambda: engine.start(WITH_IPV6, backend="legacy"))
        w1.reboot()
    list_rules = "iptables-legacy -w -S; ip6tables-legacy -w -S"
    before = w1.run(list_rules)
    assert before.count("-P FORWARD DROP") == 2
    w1.start_daemon()
    wait_for_traffic(lab)
    wait_until_ended(w1, "firewall")
    assert_recovered(lab)

    w1.hivewire("swarm leave")
    wait_until("only Docker's rules remain", lambda: w1.run(list_rules) == before)
