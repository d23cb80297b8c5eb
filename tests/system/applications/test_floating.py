"""Floating addresses, the address hook and `/ready`, with real daemons and the default timers.

The tests run in order on one cluster. Only the workers receive TLS keys.
"""

import http.client
import json
import signal
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from dataplane.floating.election import LEASE_S
from tests.e2e.lab import wait_until
from tests.support.clusters.base import run
from tests.support.deadlines import PROMPT_S
from tests.support.recovery import assert_recovered
from tests.system.applications.floating import ADDRESS, has_address, responds, wait_for_holder
from tests.system.applications.lab import GATEWAY, IPV6_GATEWAY, IPV6_PREFIX, Lab, Node, running_lab
from tests.system.applications.paths import ServicePath, deploy, wait_until_balanced

pytestmark = pytest.mark.promise("floating-address")

ADDRESS6 = f"{IPV6_PREFIX}50"
ROUTED = "203.0.113.7"
HEALTH_PORT = 9324
NODES = {"m1", "w1", "w2"}
PATHS = [
    ServicePath("published", (ADDRESS, 8080)),
    ServicePath("https", (ADDRESS, 443), uses_tls=True),
]
HOOK = '#!/bin/sh\n[ -e /run/tried ] || { touch /run/tried; exit 3; }\necho "$@" >>/run/hook.log\n'
"""Fails on its first run."""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Generator[Lab]:
    hook = tmp_path_factory.mktemp("floating") / "hook"
    hook.write_text(HOOK)
    hook.chmod(0o755)
    options = [f"--health-listen=0.0.0.0:{HEALTH_PORT}", "--health-stop-delay=2s"]
    with running_lab(workers=2, daemon_options=[*options, f"--address-hook={hook}"]) as made:
        run("ip", "address", "add", f"{IPV6_GATEWAY}/64", "dev", "lan", "nodad")
        for node in made.nodes:
            add_ipv6(node)
        deploy(made)
        made["m1"].hivewire(f"address add {ADDRESS},{ADDRESS6}")
        yield made


def add_ipv6(node: Node) -> None:
    node.run(f"ip address add {IPV6_PREFIX}{node.address.rpartition('.')[2]}/64 dev eth0 nodad")


def states(lab: Lab, address: str = ADDRESS) -> dict[str, tuple[str, str]]:
    found = json.loads(lab["m1"].api.call("GET", f"/hivewire/addresses/{address}"))
    return {it["Name"]: (it["State"], it["Detail"]) for it in found["Nodes"]}


def settled(lab: Lab, address: str = ADDRESS) -> tuple[Node, Node]:
    """Wait until one worker holds the address and the other is a fit standby; return both."""
    expected = {("holder", ""), ("standby", "")}
    wait_until("both workers are fit", lambda: expected <= set(states(lab, address).values()))
    holder = wait_for_holder(lab, address)
    return holder, lab["w2" if holder.name == "w1" else "w1"]


def lifetime_s(holder: Node) -> int:
    listing = holder.run(f"ip -oneline address show to {ADDRESS}")
    return int(listing.partition("valid_lft ")[2].partition("sec")[0])


def ready(node: Node, path: str = "") -> int:
    connection = http.client.HTTPConnection(node.address, HEALTH_PORT, timeout=5)
    try:
        connection.request("GET", f"/ready{path}")
        return connection.getresponse().status
    finally:
        connection.close()


@pytest.mark.smoke
def test_node_with_tls_keys_serves_all_traffic(lab: Lab) -> None:
    (holder, _), (holder6, _) = settled(lab), settled(lab, ADDRESS6)
    wait_until_balanced(PATHS, NODES)
    assert "TLS keys" in states(lab)["m1"][1]
    rows = lab["m1"].hivewire("address ls --format '{{.Address}} {{.Holder}}'").splitlines()
    assert rows == [f"{ADDRESS} {holder.name}", f"{ADDRESS6} {holder6.name}"]
    metric = f'hivewire_floating_address_state{{address="{ADDRESS}",state="holder"}} 1'
    assert metric in holder.api.call("GET", "/metrics").decode()
    # The holder's own connections have the floating address as their source.
    own = ServicePath("own", (ADDRESS, 8080), Path(f"/proc/{holder.pid}/ns/net"))
    own_tls = ServicePath("own", (ADDRESS, 443), own.namespace, uses_tls=True)
    assert own.reached_nodes(9) == own_tls.reached_nodes(9) == NODES


@pytest.mark.smoke
def test_ipv6_address_serves_published_ports_and_hostnames(lab: Lab) -> None:
    settled(lab, ADDRESS6)
    wait_until_balanced([replace(it, address=(ADDRESS6, it.address[1])) for it in PATHS], NODES)


@pytest.mark.smoke
def test_port_bound_to_address_is_served_only_there(lab: Lab) -> None:
    holder, _ = settled(lab)
    lab["m1"].hivewire(f"service update --publish-add {ADDRESS}:8082:80 web")
    wait_until_balanced([ServicePath("bound", (ADDRESS, 8082))], NODES)
    with pytest.raises(ConnectionRefusedError):
        ServicePath("other", (holder.address, 8082)).reached_nodes(1)


@pytest.mark.parametrize(
    ("address", "error"),
    [
        (GATEWAY, "in use by the machine with MAC address 02:00:00:00:77:01"),
        (IPV6_GATEWAY, "in use by the machine with MAC address 02:00:00:00:77:01"),
        ("192.168.77.11", "belongs to node m1"),
        ("192.168.77.255", "reserved in subnet"),
        (ROUTED, "no interface is in the address's subnet"),
        (ADDRESS, "already exists"),
    ],
)
@pytest.mark.smoke
def test_unusable_address_is_rejected(lab: Lab, address: str, error: str) -> None:
    assert error in lab["m1"].hivewire(f"address add {address}", status=1)


@pytest.mark.smoke
def test_holder_cannot_advertise_the_address(lab: Lab) -> None:
    holder, _ = settled(lab)
    command = f"swarm join --advertise-addr {ADDRESS} {lab['m1'].address}"
    assert "is a floating address" in holder.hivewire(command, status=1)


@pytest.mark.smoke
def test_no_address_is_added_if_one_is_rejected(lab: Lab) -> None:
    lab["m1"].hivewire(f"address add 192.168.77.99,{GATEWAY}", status=1)
    assert "192.168.77.99" not in lab["m1"].hivewire("address ls")


@pytest.mark.smoke
def test_ready_reports_services(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    m1.docker(
        "service create -d --name one --constraint node.hostname==w1 -p 8081:80"
        " busybox nc -ll -p 80 -e true"
    )
    wait_until("the replica serves", lambda: ready(m1, "/one") == ready(w1, "/one?local") == 200)
    assert [ready(m1, it) for it in ("", "/one?local", "/missing")] == [200, 503, 503]
    m1.docker("service rm one")
    wait_until("the replica is gone", lambda: ready(m1, "/one") == 503)


@pytest.mark.smoke
def test_drain_hands_over(lab: Lab) -> None:
    holder, standby = settled(lab)
    lab["m1"].docker(f"node update --availability drain {holder.name}")
    assert wait_for_holder(lab, ADDRESS, other_than=holder) is standby
    assert ready(holder) == 503
    lab["m1"].docker(f"node update --availability active {holder.name}")
    assert settled(lab)[0] is standby


def test_planned_stop_hands_over_and_fails_health_checks_first(lab: Lab) -> None:
    holder, standby = settled(lab)
    with ThreadPoolExecutor() as pool:
        stopped = pool.submit(holder.stop_daemon)
        wait_until("the health check fails", lambda: ready(holder) == 503, seconds=PROMPT_S)
        stopped.result()
    assert (has_address(holder, ADDRESS), has_address(standby, ADDRESS)) == (False, True)
    holder.start_daemon()


def test_shutdown_hands_over_and_can_be_canceled(lab: Lab) -> None:
    holder, standby = settled(lab)
    holder.hivewire("node shutdown")
    assert (ready(holder), has_address(standby, ADDRESS)) == (503, True)
    holder.hivewire("node shutdown --cancel")
    wait_until("the node is ready", lambda: ready(holder) == 200)


def test_address_outlasts_daemon_crash(lab: Lab) -> None:
    holder, _ = settled(lab)
    holder.stop_daemon(signal.SIGKILL)
    assert has_address(holder, ADDRESS)
    wait_until("the address responds", lambda: responds(ADDRESS))
    holder.start_daemon()


def test_hung_holder_loses_address(lab: Lab) -> None:
    holder, standby = settled(lab)
    # A standby that has just started reports itself a moment before the holder hears it.
    wait_until("the holder has heard the standby", lambda: lifetime_s(holder) <= LEASE_S, seconds=5)
    with holder.daemon_hung():
        assert wait_for_holder(lab, ADDRESS, other_than=holder) is standby
    assert settled(lab)[0] is standby


def test_two_holders_resolve_after_partition(lab: Lab) -> None:
    holder, standby = settled(lab)
    holder.disconnect()
    wait_until("the standby takes over", lambda: has_address(standby, ADDRESS), seconds=PROMPT_S)
    holder.reconnect()
    settled(lab)


def test_leader_moves_routed_address_with_hook(lab: Lab) -> None:
    m1 = lab["m1"]
    m1.hivewire(f"address add --hook {ROUTED}")
    expected = {("holder", ""), ("standby", "")}
    wait_until("the hook succeeds", lambda: expected <= set(states(lab, ROUTED).values()))
    first, second = sorted(lab.nodes[1:], key=lambda it: not has_address(it, ROUTED))
    assert first.run("cat /run/hook.log") == f"take {ROUTED}"
    run("ip", "route", "add", ROUTED, "via", first.address)
    wait_until_balanced([ServicePath("routed", (ROUTED, 8080))], NODES)
    m1.docker(f"node update --availability drain {first.name}")
    wait_until("the successor's hook succeeds", second.path("/run/hook.log").exists)
    assert has_address(first, ROUTED), "the provider may still route to the former holder"
    m1.docker(f"node update --availability active {first.name}")
    m1.hivewire(f"address rm {ROUTED}")
    wait_until(
        "it is removed",
        lambda: not any(has_address(it, ROUTED) for it in lab.nodes),
        seconds=PROMPT_S,
    )


@pytest.mark.parametrize("address", [ADDRESS, ADDRESS6])
@pytest.mark.smoke
def test_address_moves_after_power_cut_without_manager(lab: Lab, address: str) -> None:
    holder, standby = settled(lab, address)
    lab["m1"].stop_daemon(signal.SIGKILL)
    holder.power_off()
    assert wait_for_holder(lab, address) is standby
    lab["m1"].start_daemon()
    holder.power_on()
    add_ipv6(holder)
    assert settled(lab, address)[0] is standby
    assert_recovered(lab)


def test_leave_hands_over_and_removal_releases(lab: Lab) -> None:
    holder, standby = settled(lab)
    holder.docker("swarm leave")
    assert [has_address(holder, it) for it in (ADDRESS, ADDRESS6)] == [False, False]
    assert has_address(standby, ADDRESS)
    lab["m1"].hivewire(f"address rm {ADDRESS} {ADDRESS6}")
    wait_until("it is released", lambda: not has_address(standby, ADDRESS), seconds=PROMPT_S)
