"""A task can reach and resolve only its own networks.

Two networks each have one service, and the second one spreads its tasks over two subnets. A probe
task on each network tries the names, VIPs and task addresses of both services.
"""

import json
import shlex
import subprocess
import sys
import urllib.parse
from functools import partial
from ipaddress import ip_interface
from pathlib import Path

import pytest

from cluster.formats.local_cluster import Layout
from deploy.demo.api import Api
from tests.e2e import lab
from tests.e2e.networking.guests import attach, new_namespace
from tests.support.deadlines import PROMPT_S
from tests.support.prerequisites import LOCAL_CLUSTER, requires

pytestmark = [pytest.mark.promise("network-isolation"), requires(LOCAL_CLUSTER)]
NETWORKS = ("red", "blue")
FIRST_NAME_S_MAX = 4.0
"""Limit for the first lookup of an unknown name. The cluster's gateway refuses the query."""
NAMES_S_MAX = 1.5
"""Limit for each later lookup."""

PROBE = """
import json, socket, sys, time
names, addresses = sys.argv[1].split(), sys.argv[2].split()
found, reached, took = {}, {}, {}
for name in names:
    begun = time.monotonic()
    try:
        got = {i[4][0] for i in socket.getaddrinfo(name, 80, type=socket.SOCK_STREAM)}
        found[name] = sorted(got)
    except socket.gaierror as error:
        found[name] = []
    took[name] = time.monotonic() - begun
until = time.monotonic() + float(sys.argv[3])
for address in addresses:
    while not reached.get(address):
        try:
            socket.create_connection((address, 80), 1.0).close()
            reached[address] = True
        except OSError:
            reached[address] = False
            if time.monotonic() >= until:
                break
            time.sleep(0.05)
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, 2) as udp:
        udp.settimeout(0.3)
        try:
            udp.sendto(b"who?", (address, 80))
            udp.recv(4096)
            reached[address] = True
        except OSError:
            pass
print("SEEN" + json.dumps([found, reached, took]), flush=True)
"""


@pytest.fixture(scope="module")
def addresses(layout: Layout) -> dict[str, list[str]]:
    """Return, for each network, the VIP of its service followed by the two task addresses."""
    api = Api(layout.socket(layout.nodes[0]))
    found: dict[str, list[str]] = {}
    subnets = [{"Subnet": "10.71.0.0/24", "IPRange": "10.71.0.2/31"}, {"Subnet": "10.72.0.0/24"}]
    api.call("POST", "/networks/create", {"Name": "blue", "IPAM": {"Config": subnets}})
    for network in NETWORKS:
        lab.create_web(api, replicas=2, port=0, name=f"web-{network}", network=network)
        service = json.loads(api.call("GET", f"/services/web-{network}"))
        vips = [vip["Addr"] for vip in service["Endpoint"]["VirtualIPs"]]
        filters = urllib.parse.quote(json.dumps({"service": [f"web-{network}"]}))
        tasks = json.loads(api.call("GET", f"/tasks?filters={filters}"))
        own = [a for task in tasks for n in task["NetworksAttachments"] for a in n["Addresses"]]
        found[network] = [address.partition("/")[0] for address in (*vips, *own)]
        # Wait until the tasks listen, so that a later failure to connect proves isolation.
        _, reached, _ = probe(layout, f"ready-{network}", (network,), [], found[network], wait_s=20)
        assert all(reached.values()), reached
    return found


def probe(
    layout: Layout,
    name: str,
    networks: tuple[str, ...],
    names: list[str],
    addresses: list[str],
    *,
    wait_s: int = 0,
) -> tuple[dict[str, list[str]], dict[str, bool], dict[str, float]]:
    """Run a probe task on `networks`.

    Returns:
        The addresses of each name, whether each address is reachable, and the duration of each
        lookup in seconds.
    """
    api = Api(layout.socket(layout.nodes[0]))
    arguments = [" ".join(names), " ".join(addresses), str(wait_s)]
    command = [sys.executable, "-I", "-S", "-c", PROBE, *arguments]
    api.call(
        "POST",
        "/services/create",
        {
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": {"Image": "host", "Command": command},
                "RestartPolicy": {"Condition": "none"},
                "Networks": [{"Target": network} for network in networks],
            },
        },
    )
    path = f"/services/{name}/logs?stdout=1&stderr=1"

    def seen() -> str:
        return api.call("GET", path).decode(errors="replace").partition("SEEN")[2]

    output = json.loads(lab.wait_until("the probe has logged its result", seen))
    return output[0], output[1], output[2]


@pytest.mark.parametrize(("own", "other"), [NETWORKS, NETWORKS[::-1]])
def test_networks_do_not_reach_each_other(
    layout: Layout, addresses: dict[str, list[str]], own: str, other: str
) -> None:
    names = [f"{prefix}web-{network}{suffix}"
             for network in NETWORKS for prefix in ("", "tasks.")
             for suffix in ("", f".{network}")]  # fmt: skip
    everything = addresses["red"] + addresses["blue"]
    found, reached, _ = probe(layout, f"probe-{own}", (own,), names, everything)

    assert {a for a, is_reached in reached.items() if is_reached} == set(addresses[own])
    vip, *tasks = addresses[own]
    for name in names:
        expected = [] if other in name else sorted(tasks) if name.startswith("tasks") else [vip]
        assert found[name] == expected, name


def test_task_on_both_networks_reaches_both(
    layout: Layout, addresses: dict[str, list[str]]
) -> None:
    everything = addresses["red"] + addresses["blue"]
    names = ["web-red", "web-blue"]
    found, reached, _ = probe(layout, "probe-both", NETWORKS, names, everything, wait_s=5)
    assert all(reached.values())
    assert found == {f"web-{network}": [addresses[network][0]] for network in NETWORKS}


def test_lookups_of_unknown_names_fail_quickly(
    layout: Layout, addresses: dict[str, list[str]]
) -> None:
    del addresses
    names = ["nowhere", "nowhere.example.com", "a.b.c.example.org"]
    found, _, took = probe(layout, "probe-names", ("red",), names, [])
    assert found == {name: [] for name in names}
    first, *later = (took[name] for name in names)
    assert first < FIRST_NAME_S_MAX, took
    assert max(later) < NAMES_S_MAX, took
    logs = "".join(layout.log(node).read_text() for node in layout.nodes)
    assert "Traceback" not in logs


@pytest.mark.promise("access-policy")
def test_policy_admits_only_listed_services(layout: Layout) -> None:
    api = Api(layout.socket(layout.nodes[0]))
    lab.create_web(api, replicas=2, port=0, name="db", network="green")
    found, _, _ = probe(layout, "before", ("green",), ["db", "tasks.db"], [])
    targets = [*found["db"], *found["tasks.db"]]

    def set_label(label: dict[str, str]) -> None:
        service = json.loads(api.call("GET", "/services/db"))
        path = f"/services/db/update?version={service['Version']['Index']}"
        api.call("POST", path, {**service["Spec"], "Labels": label})
        lab.wait_until(
            "the nodes have applied the label",
            lambda: restricted() == 2 * len(label),
            seconds=PROMPT_S,
        )

    def restricted() -> float:
        pages = (Api(layout.socket(node)).call("GET", "/metrics") for node in layout.nodes)
        lines = (line for page in pages for line in page.splitlines())
        return sum(float(it.split()[1]) for it in lines if it.startswith(b"hivewire_policy_tasks "))

    set_label({"hivewire.allow": "api"})
    # The probes try each address once, as soon as they start.
    for caller, is_admitted in (("api", True), ("stranger", False)):
        _, reached, _ = probe(layout, caller, ("green",), [], targets)
        assert reached == dict.fromkeys(targets, is_admitted), caller
    policy = json.loads(api.call("GET", "/services/db"))["AccessPolicy"]
    assert policy == {"Services": ["api", "db"], "Attachments": []}
    set_label({})
    _, reached, _ = probe(layout, "after", ("green",), [], targets, wait_s=5)
    assert all(reached.values())


LISTENER = """
import socket, time
server = socket.create_server(("::", 80), family=socket.AF_INET6, dualstack_ipv6=True)
time.sleep(600)
"""


def test_dual_stack_networks_are_isolated_and_restricted_in_both_families(layout: Layout) -> None:
    api = Api(layout.socket(layout.nodes[0]))
    for network in ("six", "other-six"):
        api.call("POST", "/networks/create", {"Name": network, "EnableIPv6": True})
    lab.create_web(api, replicas=1, port=0, name="ipv4-only", network="six")
    container = {"Image": "host", "Command": [sys.executable, "-I", "-S", "-c", LISTENER]}
    spec: dict[str, object] = {
        "Name": "both",
        "Labels": {"hivewire.allow": "friend"},
        "TaskTemplate": {"ContainerSpec": container, "Networks": [{"Target": "six"}]},
        "Mode": {"Global": {}},
    }
    api.call("POST", "/services/create", spec)
    lab.wait_until("replicas run", lambda: len(api.running("both")) == 2)
    vips = json.loads(api.call("GET", "/services/both"))["Endpoint"]["VirtualIPs"]
    filters = urllib.parse.quote(json.dumps({"service": ["both"]}))
    tasks = json.loads(api.call("GET", f"/tasks?filters={filters}"))
    own = [a for task in tasks for n in task["NetworksAttachments"] for a in n["Addresses"]]
    targets = [address.partition("/")[0] for address in (*(it["Addr"] for it in vips), *own)]
    assert sum(":" in address for address in targets) == 3

    _, reached, _ = probe(layout, "friend", ("six",), [], targets, wait_s=20)
    assert reached == dict.fromkeys(targets, True)
    names = ["both", "tasks.both", "ipv4-only"]
    found, reached, _ = probe(layout, "denied", ("six",), names, targets[:2])
    assert not any(reached.values())
    assert {*found["both"], *found["tasks.both"]} == set(targets)
    assert [":" in address for address in found["ipv4-only"]] == [False]
    _, reached, _ = probe(layout, "foreign", ("other-six",), [], targets[1::2])
    assert not any(reached.values())


@pytest.mark.promise("guests")
def test_guest_reaches_only_its_own_network(
    layout: Layout, addresses: dict[str, list[str]]
) -> None:
    api, node = Api(layout.socket(layout.nodes[0])), layout.nodes[1].name
    api.call("POST", "/networks/create", {"Name": "open", "EnableIPv6": True, "Attachable": True})
    container = {"Image": "host", "Command": [sys.executable, "-I", "-S", "-c", LISTENER]}
    template = {"ContainerSpec": container, "Networks": [{"Target": "open"}]}
    api.call("POST", "/services/create", {"Name": "own", "TaskTemplate": template})
    lab.wait_until("the replica runs", lambda: api.running("own"))
    guest = new_namespace(layout, node, "visitor")
    address = attach(layout, node, "open", "visitor", "--netns", str(guest.namespace))
    gateway = json.loads(api.call("GET", "/hivewire/attachments/visitor"))["Gateway"]
    vips = json.loads(api.call("GET", "/services/own"))["Endpoint"]["VirtualIPs"]
    vip, vip6 = (ip_interface(it["Addr"]) for it in vips)

    def reached(targets: list[str], wait_s: int = 0) -> dict[str, bool]:
        words = (sys.executable, "-I", "-S", "-c", PROBE, "", " ".join(targets), str(wait_s))
        return dict(json.loads(guest.run(shlex.join(words)).partition("SEEN")[2])[1])

    assert reached([str(vip.ip)], wait_s=20) == {str(vip.ip): True}
    assert guest.resolve("own", gateway) == [str(vip.ip)]
    assert guest.resolve("own", gateway, "AAAA") == guest.resolve("web-red", gateway) == []
    guest.run(
        "echo 0 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6;"
        f"ip address add {vip6.network[99]}/{vip6.network.prefixlen} dev eth0 nodad"
    )
    assert not any(reached([str(vip6.ip), *addresses["red"][:2]]).values())
    with guest.serving("visitor"):
        found, seen, _ = probe(layout, "member", ("open",), ["visitor"], [address], wait_s=20)
        assert (found, seen) == ({"visitor": [address]}, {address: True})
        assert probe(layout, "outsider", ("red",), [], [address])[1] == {address: False}


NEIGHBOR_PROBE = """
import socket, sys
for port in sys.argv[2:]:
    try:
        socket.create_connection((sys.argv[1], port), 1.0).close()
        print(port)
    except OSError:
        pass
"""


def test_floating_address_exposes_only_published_ports(
    layout: Layout, addresses: dict[str, list[str]]
) -> None:
    del addresses  # their tasks listen on port 80, which is not published
    api, floating = Api(layout.socket(layout.nodes[0])), ["198.18.0.150", "2001:db8:f::150"]

    def run(pid: int, *command: str) -> str:
        enter = ["nsenter", f"--target={pid}", *lab.namespaces()]
        return subprocess.check_output([*enter, *command], text=True)

    neighbor = lab.supervisor_of(layout)
    hosts = [(neighbor, "underlay"), *((lab.daemon_of(layout, it), "eth0") for it in layout.nodes)]
    for number, (pid, device) in enumerate(hosts, 1):
        run(pid, "ip", "address", "add", f"2001:db8:f::{number}/64", "dev", device, "nodad")
    lab.create_web(api, replicas=1, port=8150, name="front", network="front")
    for address in floating:
        api.call("POST", "/hivewire/addresses/create", {"Address": address})
    for address in floating:
        command = [sys.executable, "-I", "-S", "-c", NEIGHBOR_PROBE, address, "8150", "80"]
        reached = lab.wait_until("the address is served", partial(run, neighbor, *command))
        assert reached.split() == ["8150"]
    assert not any(probe(layout, "probe-floating", ("red",), [], floating)[1].values())
    for address in floating:
        api.call("DELETE", f"/hivewire/addresses/{address}")


SELF_CHECK = """
import socket, sys
with socket.create_connection((sys.argv[1], 80), 5) as made:
    is_own = made.getpeername()[0] == made.getsockname()[0]
sys.exit(not is_own)
"""


@pytest.mark.promise("own-name")
@pytest.mark.parametrize(("mode", "host"), [("vip", "self-vip"), ("dnsrr", "nickname")])
def test_health_check_reaches_its_own_task_by_name(layout: Layout, mode: str, host: str) -> None:
    api, name = Api(layout.socket(layout.nodes[0])), f"self-{mode}"
    api.call("POST", "/networks/create", {"Name": name, "EnableIPv6": True})
    python = [sys.executable, "-I", "-S", "-c"]
    check = {"Test": ["CMD", *python, SELF_CHECK, host]}
    template = {
        "ContainerSpec": {"Image": "host", "Command": [*python, LISTENER], "Healthcheck": check},
        "Networks": [{"Target": name, "Aliases": ["nickname"]}],
    }
    settings = {"EndpointSpec": {"Mode": mode}, "UpdateConfig": {"Order": "start-first"}}
    # An only replica would always resolve the name to itself.
    spec = {"Name": name, "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 2}}}
    api.call("POST", "/services/create", {**spec, **settings})
    lab.wait_until("the tasks are healthy", lambda: len(api.running(name)) == 2)
    old = {it.id for it in api.running(name)}
    api.update("services", name, TaskTemplate={**template, "ForceUpdate": 1})
    lab.wait_until(
        "their successors are healthy", lambda: len({it.id for it in api.running(name)} - old) == 2
    )

    def resolve_in_task() -> str:
        command = [sys.executable, "-m", "cluster.cli.main", "-H", api.address, "exec", name, "--"]
        script = f"import socket; print(socket.gethostbyname({host!r}))"
        return subprocess.run(
            [*command, *python, script],
            capture_output=True,
            text=True,
            check=False,
            stdin=subprocess.DEVNULL,
        ).stdout.strip()

    if mode == "vip":
        vips = json.loads(api.call("GET", f"/services/{name}"))["Endpoint"]["VirtualIPs"]
        vip = str(ip_interface(vips[0]["Addr"]).ip)
        lab.wait_until("the name leads to the VIP", lambda: resolve_in_task() == vip)
    api.call("DELETE", f"/services/{name}")


def test_daemon_loads_no_native_http_parser(layout: Layout) -> None:
    maps = Path(f"/proc/{lab.daemon_of(layout, layout.nodes[0])}/maps").read_text()
    assert "/msgspec/" in maps
    assert "/aiohttp/_http_parser" not in maps
    assert "/aiohttp/_websocket/" not in maps
