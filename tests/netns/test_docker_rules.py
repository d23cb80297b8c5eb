"""The node's traffic passes Docker's drop policy, and nothing else does.

The rules here imitate those of each Docker version. Node 1's private network plays a bridge with a
custom name. `tests/system/applications/test_docker_engine.py` runs a real Engine.
"""

import subprocess
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from dataplane.kernel import netns
from dataplane.kernel.apply.enforcer import Enforcer
from dataplane.kernel.host import firewalls
from dataplane.kernel.host.docker_rules import DockerRules
from dataplane.plan import NodePlan
from tests.netns import forwarding_site as ipv4
from tests.netns import forwarding_site6 as ipv6
from tests.netns.commands import ip, sysctl
from tests.netns.docker_chains import DOCKER, DOCKER_20
from tests.netns.forwarding_site import DESTINATIONS, HOST, Source, check, join
from tests.netns.lab import Lab
from tests.support.prerequisites import LEGACY_IPTABLES, program, requires

pytestmark = requires(program("iptables-nft"))
site = ipv4.site
site6 = ipv6.site6
BACKENDS = ["nft", pytest.param("legacy", marks=requires(LEGACY_IPTABLES))]
BRIDGE_20 = """
    -I FORWARD 2 -i eth1 -j ACCEPT
    -I FORWARD 2 -o eth1 -j DOCKER
    -I DOCKER-ISOLATION-STAGE-2 -o eth1 -j DROP
"""
DOCKER_29 = f"""{DOCKER}
    -N DOCKER-FORWARD
    -N DOCKER-BRIDGE
    -A FORWARD -j DOCKER-FORWARD
    -A DOCKER-FORWARD -j DOCKER-BRIDGE
"""
BRIDGE_29 = """
    -A DOCKER-FORWARD -i eth1 -j ACCEPT
    -A DOCKER-BRIDGE -o eth1 -j DOCKER
    -A DOCKER ! -i eth1 -o eth1 -j DROP
"""
BESIDE_CONTAINER = {
    "container": replace(DESTINATIONS["node's other network"], allowed=HOST),
    **{it: DESTINATIONS[it] for it in ("LAN", "published port", "remote published port")},
}


def shell(site: Lab, script: str) -> str:
    run = partial(subprocess.check_output, ["sh", "-ec", script], text=True)
    return netns.run_in_namespace(site.nodes[1].namespace, run)


def iptables(site: Lab, lines: str, command: str = "iptables-nft") -> str:
    return shell(site, "\n".join(f"{command} -w {it}" for it in lines.splitlines() if it.strip()))


def conflicts(site: Lab) -> list[str]:
    return netns.run_in_namespace(site.nodes[1].namespace, firewalls.find_conflicts)


def repair(site: Lab) -> None:
    """Do what the driver does periodically."""
    netns.run_in_namespace(site.nodes[1].namespace, lambda: DockerRules().set_versions({4}))


@pytest.mark.parametrize("backend", BACKENDS)
async def test_traffic_passes_dockers_policy_until_the_node_leaves(
    site6: Lab, backend: str
) -> None:
    commands = (f"iptables-{backend}", f"ip6tables-{backend}")
    before = [iptables(site6, f"{DOCKER_20}\n-S", it) for it in commands]
    assert conflicts(site6) == []

    await ipv6.join(site6)
    assert conflicts(site6) == []
    forwarded = ~(HOST | Source.OTHER_NODE)
    check(site6, ipv6.DESTINATIONS, forwarded | Source.OTHER_NODE)
    check(site6, DESTINATIONS, forwarded)

    await site6.nodes[1].kill()
    await site6.nodes[1].start()
    await site6.nodes[1].apply(NodePlan())
    assert [iptables(site6, "-S", it) for it in commands] == before


@pytest.mark.parametrize(
    ("docker", "bridge"), [(DOCKER_20, BRIDGE_20), (DOCKER_29, BRIDGE_29)], ids=["20", "29"]
)
async def test_new_docker_network_is_closed_to_tasks_without_the_daemon(
    site: Lab, docker: str, bridge: str
) -> None:
    iptables(site, docker)
    await join(site)
    await site.nodes[1].kill()
    iptables(site, bridge)
    check(site, BESIDE_CONTAINER)


@pytest.mark.parametrize("backend", BACKENDS)
async def test_containers_port_is_open_only_where_it_is_published(site: Lab, backend: str) -> None:
    container, command = BESIDE_CONTAINER["container"], f"iptables-{backend}"
    publish = "".join(
        f"-A DOCKER -d {container.address} -o eth1 -p {it} --dport {container.port} -j ACCEPT\n"
        f"-t nat -A PREROUTING -p {it} --dport 81 -j DNAT "
        f"--to {container.address}:{container.port}\n"
        for it in ipv4.PROTOCOLS
    )
    before = iptables(site, f"{DOCKER_20}{BRIDGE_20}{publish}-S", command)
    await join(site)
    published = ipv4.Destination(ipv4.NODE, 81, Source.TASK, "private", container.port)
    check(site, {"container": container, "published": published}, Source.TASK)
    await site.nodes[1].apply(NodePlan())
    assert iptables(site, "-S", command) == before


async def test_containers_stay_closed_while_docker_rebuilds_its_chains(site: Lab) -> None:
    iptables(site, DOCKER_29 + BRIDGE_29)
    await join(site)
    await site.nodes[1].kill()
    iptables(site, "-F DOCKER\n-F DOCKER-BRIDGE\n-F DOCKER-FORWARD")
    repair(site)
    check(site, BESIDE_CONTAINER)


async def test_ports_stay_open_after_a_reload_that_briefly_lifts_the_policy(site: Lab) -> None:
    """`ufw reload` does that."""
    iptables(site, DOCKER_29 + BRIDGE_29)
    await join(site)
    await site.nodes[1].kill()
    iptables(site, "-P FORWARD ACCEPT")
    repair(site)
    iptables(site, "-P FORWARD DROP")
    check(site, BESIDE_CONTAINER)


@pytest.mark.promise("docker-networks")
@pytest.mark.parametrize("chain", ["DOCKER-USER", "FORWARD"])
async def test_operators_later_drop_applies_to_tasks(site: Lab, chain: str) -> None:
    iptables(site, DOCKER_29)
    await join(site)
    await site.nodes[1].kill()
    iptables(site, f"-A {chain} -d {ipv4.PRIVATE_HOST} -j DROP")
    if chain == "FORWARD":
        repair(site)
    check(site, BESIDE_CONTAINER)


async def test_dockers_policy_still_applies_to_interfaces_named_like_ours(site: Lab) -> None:
    iptables(site, DOCKER_20)
    sysctl(site.nodes[1].namespace, "ip_forward", 1)
    shell(site, "ip link set eth0 down; ip link set eth0 name hvlan; ip link set hvlan up")
    await join(site)
    ipv4.check_transit(site, is_routed=False)


@pytest.mark.parametrize("backend", BACKENDS)
async def test_intact_rules_are_not_rewritten(
    site: Lab, backend: str, caplog: pytest.LogCaptureFixture
) -> None:
    iptables(site, DOCKER_20 + BRIDGE_20, f"iptables-{backend}")
    caplog.set_level("INFO", DockerRules.__module__)
    repair(site)
    repair(site)
    assert [it.levelname for it in caplog.records if it.name == DockerRules.__module__] == ["INFO"]


@pytest.mark.parametrize("backend", BACKENDS)
async def test_harmless_firewall_is_read_again_only_after_a_change(
    site: Lab, backend: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = f"iptables-{backend}"
    iptables(site, "-A FORWARD -i eth1 -j DROP", command)
    find_conflicts = Mock(wraps=firewalls.find_conflicts)
    monkeypatch.setattr(firewalls, "find_conflicts", find_conflicts)
    enforcer = Enforcer(tmp_path)
    enforcer.enforced = Mock()

    def is_blocking() -> bool:
        netns.run_in_namespace(site.nodes[1].namespace, enforcer.check_firewalls)
        return enforcer.is_firewall_blocking

    assert not any(is_blocking() for _ in range(3))
    assert find_conflicts.call_count == 1
    iptables(site, "-P FORWARD DROP", command)
    assert is_blocking()
    iptables(site, "-P FORWARD ACCEPT", command)
    assert not is_blocking()


async def test_missing_exception_is_reported(site: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    await join(site)
    await site.nodes[1].kill()
    iptables(site, DOCKER_20)
    with monkeypatch.context() as patched:
        patched.setenv("PATH", "/nonexistent")
        repair(site)
    (advice,) = conflicts(site)
    assert "apt install iptables" in advice
    repair(site)
    assert conflicts(site) == []


@pytest.mark.remedy("doctor/firewall")
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize(
    "rule",
    [
        "-P FORWARD ACCEPT\n-A FORWARD -m comment --comment 'the rest' -j REJECT",
        "-A DOCKER-USER -j DROP",
    ],
    ids=["FORWARD", "DOCKER-USER"],
)
async def test_remedy_for_a_final_drop_keeps_containers_closed(
    site: Lab, rule: str, backend: str
) -> None:
    iptables(site, DOCKER_20 + BRIDGE_20 + rule, f"iptables-{backend}")
    (advice,) = conflicts(site)
    shell(site, advice.partition("As root: ")[2])
    await join(site)
    assert conflicts(site) == []
    check(site, BESIDE_CONTAINER)


@requires(LEGACY_IPTABLES)
async def test_dockers_unreadable_legacy_rules_are_reported(
    site: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A Docker Engine from a snap brings its own iptables."""
    iptables(site, DOCKER_20, "iptables-legacy")
    shell(site, "ip link add docker0 type bridge")
    with monkeypatch.context() as patched:
        patched.setenv("PATH", "/nonexistent")
        (advice,) = conflicts(site)
    assert "apt install iptables" in advice
    assert conflicts(site) == []


@pytest.mark.remedy("doctor/firewall")
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize(
    "docker",
    [
        DOCKER_20 + BRIDGE_20,
        f"{DOCKER_29}{BRIDGE_29} -P FORWARD ACCEPT\n-A DOCKER-USER -j RETURN",
    ],
    ids=["20", "28"],
)
async def test_uplink_that_docker_manages_is_reported(site: Lab, docker: str, backend: str) -> None:
    ip(
        site.nodes[1].namespace,
        "address flush dev eth1",
        "link add br0 up type bridge",
        "link set eth1 master br0",
        "address add 192.0.2.1/24 dev br0",
        f"route replace default via {ipv4.PRIVATE_HOST}",
    )
    drops = (f"-I DOCKER-USER -p {it} --dport {ipv4.LISTED} -j DROP" for it in ipv4.PROTOCOLS)
    iptables(site, "\n".join([docker.replace("eth1", "br0"), *drops]), f"iptables-{backend}")
    await join(site)
    await site.nodes[1].kill()
    check(site, BESIDE_CONTAINER)

    (advice,) = conflicts(site)
    shell(site, advice.partition("As root: ")[2])
    repair(site)
    assert conflicts(site) == []
    dropped = replace(DESTINATIONS["listed destination"], allowed=HOST)
    check(site, {"uplink": DESTINATIONS["node's other network"], "dropped": dropped})
