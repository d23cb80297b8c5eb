"""`hivewire doctor` explains faults of a host and of its links, and its remedies work."""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.support.clusters.base import HIVEWIRE, run
from tests.support.prerequisites import program, requires
from tests.support.recovery import assert_recovered
from tests.support.remedies import Remedy, remedied, wait_for_remedy
from tests.system.applications.lab import Lab, Node, powered_off_lab, running_lab

RULE = 'iifname != "tailscale0" ip saddr 100.64.0.0/10 drop'
NFT = f"nft 'table inet mine {{ chain input {{ type filter hook input priority 0; {RULE}; }}; }}'"
IPTABLES = """
    iptables -N ts-input; iptables -I INPUT -j ts-input
    iptables -A ts-input -s 100.115.92.0/23 ! -i tailscale0 -j RETURN
    iptables -A ts-input -s 100.64.0.0/10 ! -i tailscale0 -j DROP
    iptables -A FORWARD -s 100.64.0.0/10 -o tailscale0 -j DROP
"""
HOLD_PORTS = """
import socket
held = [socket.create_server(("", port)) for port in (2377, 7946)]
for port in (4789, 7946, 7947):
    held.append(socket.socket(type=socket.SOCK_DGRAM))
    held[-1].bind(("", port))
print()
input()
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    """Return a cluster with the pool of 0.5.0, which is inside Tailscale's range."""
    with running_lab(workers=1, gateway_pool="100.64.0.0/12") as made:
        made["m1"].docker("service create -d --name web --replicas 2 -p 8080:80 nginx")
        made["m1"].wait_running("web", 2)
        yield made


def problems(node: Node) -> list[str]:
    findings = json.loads(node.api.call("GET", "/hivewire/doctor"))
    return [it["Text"] for it in findings if it["Severity"] == "error"]


@pytest.mark.promise("address-pools")
@pytest.mark.remedy("doctor/firewall")
@requires(program("iptables"), program("curl"))
@pytest.mark.parametrize(
    ("install", "table"), [(NFT, "inet mine"), (IPTABLES, "ip filter")], ids=["nft", "iptables"]
)
def test_doctor_names_tailscales_rule_and_a_remedy(lab: Lab, install: str, table: str) -> None:
    w1 = lab["w1"]
    request = f"curl --noproxy '*' --silent --max-time 1 {w1.address}:8080"
    w1.run(install)
    w1.run(request, status=28)
    (problem,) = problems(w1)
    assert RULE in problem
    assert table in problem

    w1.run(problem.partition("as root: ")[2])
    assert problems(w1) == problems(lab["m1"]) == []
    for _ in range(4):
        w1.run(request)
    w1.run(f"nft delete table {table}")


@pytest.mark.remedy("firewall-blocks")
@requires(program("iptables"))
def test_managers_show_tailscales_rule(lab: Lab) -> None:
    w1 = lab["w1"]
    w1.run(f"ip link add tailscale0 type bridge; {IPTABLES}")
    with remedied(lab["m1"], "firewall-blocks", "Run `sudo hivewire doctor` on w1"):
        w1.run(wait_for_remedy(w1, "firewall", RULE).text.partition("as root: ")[2])
    w1.run("ip link del tailscale0; nft delete table ip filter")


@pytest.mark.remedy("doctor/managers", "doctor/gossip", "doctor/data", "doctor/encryption")
@pytest.mark.parametrize(
    ("check", "protocol", "port"),
    [
        ("managers", "tcp", 2377),
        ("gossip", "tcp", 7946),
        ("data", "udp", 4789),
        ("encryption", "udp", 7947),
    ],
)
def test_printed_rule_opens_a_blocked_port(lab: Lab, check: str, protocol: str, port: int) -> None:
    m1, w1 = lab.nodes
    for node in lab.nodes:
        node.run(f"iptables -A INPUT -i eth0 -p {protocol} --dport {port} -j DROP")
    if check == "encryption":
        m1.docker("network create -d overlay --opt encrypted safe")
        m1.docker("service create -d --name safe --mode global --network safe nginx")
    with remedied(w1, check, f"allow {port}/{protocol}") as remedy:
        for node in lab.nodes if "On both hosts" in remedy.text else [m1]:
            node.run(remedy.command("iptables"))
    for node in lab.nodes:
        node.run("iptables -F INPUT")


@pytest.mark.remedy("doctor/gossip")
def test_printed_rules_open_the_gossip_port_for_both_protocols(lab: Lab) -> None:
    m1, w1 = lab.nodes
    for node in lab.nodes:
        node.run("for p in tcp udp; do iptables -A INPUT -i eth0 -p $p --dport 7946 -j DROP; done")
    with remedied(m1, "gossip", "On both hosts, allow 7946/udp") as remedy:
        for node in lab.nodes:
            node.run(remedy.command("iptables"))
        w1.run(wait_for_remedy(m1, "gossip", "7946/tcp").command("iptables"))
    for node in lab.nodes:
        node.run("iptables -F INPUT")


@pytest.mark.remedy("doctor/data")
def test_printed_mtu_fits_the_path(lab: Lab) -> None:
    m1, w1 = lab.nodes
    hook = "type filter hook prerouting priority -450"
    rule = "udp dport 4789 ip length > 1400 drop"
    w1.run(f"nft 'table ip narrow {{ chain input {{ {hook}; {rule}; }}; }}'")
    with remedied(m1, "data", "path MTU is 1400") as remedy:
        for node in lab.nodes:
            node.run(remedy.command("ip link"))
    assert "packets of 1400 bytes pass" in m1.hivewire("doctor")
    w1.run("nft delete table ip narrow")
    for node in lab.nodes:
        node.run("ip link set eth0 mtu 1500")


def test_printed_option_gives_a_service_a_name_of_its_host(lab: Lab) -> None:
    m1 = lab["m1"]
    m1.run("(echo 192.0.2.9 nas; cat /etc/hosts) >/run/hosts; mount --bind /run/hosts /etc/hosts")
    m1.run("ip rule add iif lo lookup 7 priority 7")
    found = m1.api.call("GET", "/hivewire/doctor").decode()
    m1.run("umount /etc/hosts; ip rule delete priority 7")
    assert "do not follow rule 7" in found
    assert "such as nas" in found
    m1.docker("service create -d --name named --replicas 0 --constraint node.role==manager nginx")
    values = {"NAME": "nas", "ADDRESS": "192.0.2.9", "SERVICE": "--detach --replicas 1 named"}
    command = Remedy(found).command("hivewire service update --host-add", **values)
    m1.hivewire(command.removeprefix("hivewire "))
    m1.wait_running("named", 1)
    task = m1.docker("ps --quiet --filter name=named").strip()
    assert "192.0.2.9\tnas" in m1.docker(f"exec {task} cat /etc/hosts")
    m1.docker("service rm named")


@pytest.mark.remedy("doctor/images", "doctor/limits")
def test_restart_finds_the_container_runtime_and_cgroups(lab: Lab) -> None:
    m1, w1 = lab.nodes
    crun = w1.run("which crun")
    w1.run(f"mount --bind /dev/null {crun}; mount -t tmpfs -o ro none /sys/fs/cgroup")
    w1.restart_daemon()
    with remedied(w1, "images", "crun missing"), remedied(w1, "limits", "/sys/fs/cgroup"):
        w1.run(f"umount {crun} /sys/fs/cgroup")
        w1.restart_daemon()
    task = {"ContainerSpec": {"Image": "nginx"}, "Resources": {"Limits": {"MemoryBytes": 64 << 20}}}
    spec = {"Name": "limited", "Mode": {"Global": {}}, "TaskTemplate": task}
    wait_until("w1 has reported its cgroups", lambda: m1.api.call("POST", "/services/create", spec))
    m1.wait_running("limited", 2)


def errors_without_daemon(node: Node, check: str, wrapper: str = "") -> str:
    """Return the errors of one check, from a client that finds no daemon."""
    doctor = f"{wrapper} {HIVEWIRE} -H unix:///run/none doctor --format json"
    rows = [json.loads(line) for line in node.run(f"{doctor} 2>/dev/null || true").splitlines()]
    assert rows
    return "\n".join(it["Text"] for it in rows if (it["Check"], it["Severity"]) == (check, "error"))


@pytest.mark.remedy("doctor/kernel")
def test_named_capabilities_or_a_user_namespace_suffice(lab: Lab) -> None:
    w1 = lab["w1"]
    restricted = "setpriv --bounding-set=-all"
    error = errors_without_daemon(w1, "kernel", restricted)
    assert "with CAP_NET_ADMIN and CAP_SYS_ADMIN, or inside a user namespace" in error
    assert not errors_without_daemon(w1, "kernel", f"{restricted},+net_admin,+sys_admin")
    assert not errors_without_daemon(w1, "kernel", "unshare --map-root-user --net --mount")


@pytest.mark.remedy("doctor/kernel")
@pytest.mark.parametrize("package", ["libseccomp2", "libnftables1"])
def test_named_package_has_the_missing_library(lab: Lab, package: str) -> None:
    w1 = lab["w1"]
    library = w1.run(f"realpath $(dpkg --listfiles {package} | grep -F .so.) | sort --unique")
    nft = w1.run("which nft")
    w1.run(f"mount --bind /dev/null {library}; mount --bind /dev/null {nft}")
    error = errors_without_daemon(w1, "kernel")
    w1.run(f"umount {library}")
    remaining = errors_without_daemon(w1, "kernel")
    w1.run(f"umount {nft}")
    assert package in error
    assert not remaining


@pytest.mark.remedy("doctor/kernel")
def test_printed_setting_enables_user_namespaces() -> None:
    """The limit belongs to a user namespace, so the host's remains as it is."""
    script = "from dataplane.kernel import preflight; print(preflight.user_namespace_error())"

    def error_after(command: str) -> str:
        disable = "echo 0 >/proc/sys/user/max_user_namespaces"
        steps = f"{disable}; {command} >/dev/null; {sys.executable} -c '{script}'"
        return run("unshare", "--map-root-user", "sh", "-ec", steps)

    assert error_after(Remedy(error_after("true")).command("sysctl -w user.")) == ""


@pytest.mark.remedy("doctor/cluster")
def test_daemon_of_a_member_is_started(lab: Lab) -> None:
    w1 = lab["w1"]
    w1.stop_daemon()
    w1.run(f"mount -t tmpfs none /var/lib; ln -s {w1.data_root} /var/lib/hivewire")
    assert "systemctl start hivewire" in errors_without_daemon(w1, "cluster")
    w1.run("umount /var/lib")
    w1.start_daemon()
    wait_until("doctor finds no error", lambda: not problems(w1))
    assert_recovered(lab)


@pytest.mark.remedy("doctor/ports")
def test_named_options_avoid_the_ports_of_another_program(tmp_path: Path) -> None:
    with powered_off_lab(managers=1, workers=0) as lab:
        m1 = lab["m1"]
        m1.power_on()
        with m1.spawn(sys.executable, "-uc", HOLD_PORTS) as holder:
            assert holder.stdout
            assert holder.stdout.readline()

            def option(port: int) -> str:
                text = wait_for_remedy(m1, "ports", f"port {port}/").text
                printed: list[str] = re.findall(r"--\S+ \S*PORT|[\w-]+ = PORT", text)
                return printed[0].replace("PORT", str(port + 100))

            (tmp_path / "config.toml").write_text(option(7946))
            m1.restart_daemon(f"--config={tmp_path}/config.toml")
            m1.hivewire(f"swarm init {option(2377)} {option(4789)} {option(7947)}")
            m1.hivewire("network create --opt encrypted safe")
            assert_recovered(lab, network="safe")
            assert problems(m1) == []
