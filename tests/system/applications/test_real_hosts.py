"""Settings and software that real hosts have."""

import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import pytest

from tests.e2e.lab import wait_until
from tests.support.clusters.base import run
from tests.support.deadlines import PROMPT_S
from tests.support.recovery import assert_recovered
from tests.support.remedies import remedied, wait_for_remedy, wait_until_ended
from tests.system.applications.lab import GATEWAY, IPV6_GATEWAY, IPV6_PREFIX, Lab, running_lab

ON_W1 = "service create -d --constraint node.hostname==w1 --stop-grace-period 0s"
FIREWALL = """nft -f - <<END
table inet host {
    chain input {
        type filter hook input priority 0; policy drop
        ct state established,related accept; iif lo accept; meta l4proto { icmp, icmpv6 } accept
        th dport { 2377, 4789, 7946 } accept
    }
}
END"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Lab]:
    with running_lab(workers=1) as made:
        yield made


@pytest.fixture
def lab(cluster: Lab) -> Iterator[Lab]:
    """Provide the cluster, and remove the test's services afterward."""
    yield cluster
    if services := cluster["m1"].docker("service ls -q").split():
        cluster["m1"].docker(f"service rm {' '.join(services)}")


def answer(address: str, port: int) -> bytes:
    """Return the start of the HTTP response at an address, or nothing."""
    with suppress(OSError), socket.create_connection((address, port), 1) as connection:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return connection.recv(4)
    return b""


def wait_until_closed(address: str, port: int) -> None:
    wait_until(f"port {port} is closed", lambda: not answer(address, port))


@pytest.mark.promise("host-firewall")
@pytest.mark.remedy("port-closed")
def test_firewall_closes_a_published_port_until_it_is_allowed(lab: Lab) -> None:
    m1, w1, address6 = lab["m1"], lab["w1"], f"{IPV6_PREFIX}12"
    run("ip", "address", "add", f"{IPV6_GATEWAY}/64", "dev", "lan", "nodad")
    w1.run(f"ip address add {address6}/64 dev eth0 nodad")
    m1.docker(f"{ON_W1} --name web -p 8012:80 nginx")
    wait_until("IPv6 clients are served", lambda: answer(address6, 8012))

    w1.run(FIREWALL)
    wait_until_closed(w1.address, 8012)
    assert (answer(m1.address, 8012), answer(address6, 8012)) == (b"HTTP", b"")
    with remedied(m1, "port-closed", "port 8012/tcp, whose clients the firewall of w1") as remedy:
        command = remedy.command("nft insert")
        assert command in wait_for_remedy(w1, "port-closed").text
        assert command in m1.docker("service update -d --label-add a=b web")
        w1.run(command)
        assert (answer(w1.address, 8012), answer(address6, 8012)) == (b"HTTP", b"HTTP")
    w1.run("nft add rule inet host input tcp dport 30000-32767 accept")
    assert_recovered(lab)
    w1.run(f"nft delete table inet host; ip address del {address6}/64 dev eth0")


@pytest.mark.remedy("port-closed")
def test_firewall_closes_host_mode_ports_and_those_of_containers(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    w1.run(FIREWALL)
    m1.docker(f"{ON_W1} --name web -p published=8014,target=80,mode=host nginx")
    m1.wait_running("web", 1)
    wait_for_remedy(m1, "port-closed", "8014/tcp")
    assert "tcp dport 8015 accept" in w1.docker("run -d --name solo -p 8015:80 nginx")
    for port in (8014, 8015):
        wait_until("its node can connect", partial(w1.run, f"busybox wget -qO- 127.0.0.1:{port}"))
        assert not answer(w1.address, port)
        w1.run(wait_for_remedy(m1, "port-closed", f"{port}/tcp").command("nft insert"))
        assert answer(w1.address, port) == b"HTTP"
    wait_until_ended(m1, "port-closed")
    w1.docker("rm -f solo")
    w1.run("nft delete table inet host")


@pytest.mark.remedy("port-closed")
def test_managers_show_input_rules_that_block_https(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    labels = "-l hivewire.https=shop.test -l hivewire.https.tls=passthrough"
    m1.docker(f"{ON_W1} --name shop {labels} -l hivewire.https.port=80 nginx")
    wait_until("the proxy answers", lambda: answer(w1.address, 80))
    w1.run(FIREWALL)
    assert not answer(w1.address, 80)
    with remedied(m1, "port-closed", "port 443/tcp") as remedy:
        w1.run(remedy.command("nft insert"))
        w1.run(wait_for_remedy(m1, "port-closed", "port 80/tcp").command("nft insert"))
    assert answer(w1.address, 80)
    w1.run("nft delete table inet host")


def test_published_port_leaves_a_loopback_listener_alone(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    w1.run("mkdir /run/a; cd /run/a; echo stub >index.html; busybox httpd -p 127.0.0.53:53")
    w1.stop_daemon()
    w1.start_daemon()  # so that the managers know of the listener
    assert "in use" not in m1.docker(f"{ON_W1} --name dns -p 53:80 --hostname task nginx")
    wait_until("the port is served", lambda: answer(w1.address, 53))
    fetch = "busybox wget -Y off -qO- http://{}:53".format
    assert [w1.run(fetch(it)) for it in ("127.0.0.53", w1.address)] == ["stub", "task"]
    assert [task.error for task in m1.wait_running("dns", 1)] == [""]


def test_tasks_follow_the_hosts_resolv_conf(lab: Lab) -> None:
    """Service names must still resolve if the search domain cannot be queried."""
    m1, w1 = lab["m1"], lab["w1"]
    w1.run(
        "echo search corp.test >/run/resolv.conf;"
        " test /run/resolv.conf -ef /etc/resolv.conf || mount -B /run/resolv.conf /etc/resolv.conf"
    )
    m1.docker("network create -d overlay corp")
    m1.docker(f"{ON_W1} --name nas --network corp nginx")
    (task,) = m1.wait_running("nas", 1)
    assert "search corp.test\n" in m1.hivewire(f"exec {task.id} cat /etc/resolv.conf")
    m1.hivewire(f"exec {task.id} sh -c 'until wget -qO- http://nas; do sleep 1; done'")
    w1.run("echo search vpn.test >/run/resolv.conf")
    wait_until(
        "the running task has the new domain",
        lambda: "search vpn.test\n" in m1.hivewire(f"exec {task.id} cat /etc/resolv.conf"),
    )


def test_terminal_logs_and_executable_tmpfs_work_with_both_clients(lab: Lab) -> None:
    m1 = lab["m1"]
    m1.docker(f"{ON_W1} --name tty -t busybox sh -c 'echo out; sleep 999'")
    assert wait_until("it has logged", lambda: m1.docker("service logs --raw tty")) == "out"
    assert m1.hivewire("service logs tty").endswith("@w1 | out")
    script = "sh -c 'cp /bin/busybox /run/echo; /run/echo ran'"
    assert m1.docker(f"run -q --rm --read-only --tmpfs /run:exec busybox {script}") == "ran"
    assert "denied" in m1.docker(f"run --rm --read-only --tmpfs /run busybox {script}", status=126)


@pytest.mark.parametrize(
    "script",
    [
        pytest.param("nft flush ruleset", id="firewall reload"),
        pytest.param(
            "cd /proc/sys/net/ipv4; for it in conf/*; do"
            " echo 0 >$it/forwarding; echo 1 >$it/rp_filter; done",
            id="sysctl reload",
        ),
        pytest.param(
            "ip rule flush; ip rule add priority 32766 table main; ip link set eth0 down;"
            f" ip link set eth0 up; ip route add default via {GATEWAY}",
            id="network restart",
        ),
    ],
)
def test_node_recovers_from_a_reload(lab: Lab, script: str) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    m1.docker(f"{ON_W1} --name old -p 8014:80 nginx")
    wait_until("the port is served", lambda: answer(m1.address, 8014))
    w1.run(script)
    wait_until(
        "it is served again",
        lambda: all(answer(it.address, 8014) for it in lab.nodes),
        seconds=PROMPT_S,
    )
    assert_recovered(lab)


def test_node_recovers_when_its_link_comes_up_late_with_a_single_address(lab: Lab) -> None:
    """Some clouds assign a /32, and route everything else through the gateway."""
    w1 = lab["w1"]
    w1.stop_daemon()
    w1.run("ip address flush dev eth0; ip link set eth0 down")
    w1.start_daemon()
    w1.run(f"ip link set eth0 up; ip address add {w1.address}/32 dev eth0")
    w1.run(f"ip route add default via {GATEWAY} dev eth0 onlink")
    run("sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv4.conf.lan.send_redirects=0")
    assert_recovered(lab)


def test_stored_image_starts_while_the_registry_is_silent(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    w1.docker("pull nginx:7")
    with lab.registry_down("drop"):
        assert "could not be accessed" in m1.docker(f"{ON_W1} --name stored nginx:7")
        m1.wait_running("stored", 1)
    assert "using the stored image: image=nginx:7" in w1.log.read_text()
    assert_recovered(lab)


def test_cluster_and_tasks_ignore_the_daemons_proxy(lab: Lab) -> None:
    proxy = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"), "http://127.0.0.1:1")
    for node in lab.nodes:
        node.stop_daemon()
        node.environment = {**proxy, "NO_PROXY": GATEWAY}
        node.start_daemon()
    assert_recovered(lab)
    assert "PROXY" not in lab["w1"].docker("run --rm busybox env")
