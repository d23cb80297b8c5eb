"""Published ports and HTTPS hostnames admit exactly the clients that their restrictions name.

Each node has a second IPv4 address and two IPv6 addresses. A neighbor on the nodes' link has two
addresses of each family. The tests share one cluster and depend on their order.
"""

import base64
import subprocess
import sys
from collections.abc import Generator, Iterable
from itertools import product

import pytest

from cluster.formats.local_cluster import UNDERLAY_CLIENTS, Layout
from cluster.local import whoami
from deploy.demo.api import Api
from tests.e2e import lab
from tests.e2e.networking.port_clients import (
    PROTOCOLS,
    Request,
    add_addresses,
    expect,
    hivewire_at,
    publish,
)
from tests.support.prerequisites import LOCAL_CLUSTER, program, requires
from tests.unit.dataplane.proxy.authority import authority

pytestmark = [pytest.mark.promise("restricted-ports"), requires(LOCAL_CLUSTER, program("ip"))]
NAME = "app.example.com"
FRIEND, STRANGER = UNDERLAY_CLIENTS[:2]
FRIEND6, STRANGER6 = "2001:db8::a", "2001:db8::b"
SECOND = ("198.51.100.1", "198.51.100.2")
FIRST6, SECOND6 = ("2001:db8::1:1", "2001:db8::1:2"), ("2001:db8::2:1", "2001:db8::2:2")
WHOAMI = ("host", sys.executable, "-I", "-S", whoami.__file__, "80")


def hivewire(layout: Layout, *arguments: str) -> str:
    return hivewire_at(layout.socket(layout.nodes[0]), *arguments)


@pytest.fixture(scope="module")
def layout() -> Generator[Layout]:
    with lab.local_cluster(lab.short_directory(), managers=1, workers=1) as made:
        add_addresses(lab.supervisor_of(made), FRIEND, (FRIEND6, STRANGER6, "198.51.100.9"))
        for node, *addresses in zip(made.nodes, SECOND, FIRST6, SECOND6, strict=True):
            add_addresses(lab.daemon_of(made, node), node.address, addresses)
        pair = authority().issue(NAME)
        secret = {"Name": "site", "Data": base64.b64encode(pair.chain + pair.key).decode()}
        api = Api(made.socket(made.nodes[0]))
        api.call("POST", "/secrets/create", secret)
        hivewire(
            made, "service", "create", "--detach", "--name=web", "--constraint=node.role==worker",
            *publish("8080:80", "127.0.0.1:8081:80", "198.51.100.0/24:8082:80"),
            *publish(f"[{SECOND6[0]}]:8083:80", "8084:80", "8085:80"),
            f"--label=hivewire.port.8084.from={FRIEND}",
            f"--label=hivewire.port.8085.from={FRIEND},{FRIEND6}",
            *(f"--publish=published=8086,target=80,mode=host,protocol={it}" for it in PROTOCOLS),
            f"--publish=target=80,host={NAME},tls=site", *WHOAMI,
        )  # fmt: skip
        lab.wait_until("the task is running", lambda: api.running("web"))
        yield made


def from_the_link(layout: Layout, protocols: Iterable[str], *ports: int) -> list[Request]:
    """Return a request from each of the neighbor's addresses to each address of each node."""
    ipv4 = product((FRIEND, STRANGER), (*(node.address for node in layout.nodes), *SECOND))
    ipv6 = product((FRIEND6, STRANGER6), (*FIRST6, *SECOND6))
    cases = product(protocols, (*ipv4, *ipv6), ports)
    return [(kind, source, destination, port) for kind, (source, destination), port in cases]


def everyone(_source: str, _destination: str, _port: int) -> bool:
    return True


def test_neighbor_reaches_only_the_ports_that_admit_it(layout: Layout) -> None:
    worker = (layout.nodes[1].address, SECOND[1], FIRST6[1], SECOND6[1])

    def is_admitted(source: str, destination: str, port: int) -> bool:
        return {
            8080: True,
            8081: False,
            8082: destination in SECOND,
            8083: destination == SECOND6[0],
            8084: source == FRIEND,
            8085: source in (FRIEND, FRIEND6),
            8086: destination in worker,
        }[port]

    requests = from_the_link(layout, PROTOCOLS, *range(8080, 8087))
    expect(lab.supervisor_of(layout), requests, is_admitted)
    listed = hivewire(layout, "service", "ls", "--format={{.Ports}}")
    assert "127.0.0.1:8081->80/tcp" in listed
    assert "*:8084->80/udp (restricted)" in listed


def test_node_reaches_its_loopback_ports(layout: Layout) -> None:
    addresses = ("127.0.0.1", "127.0.0.2", "::1")
    cases = product(PROTOCOLS, addresses, (8080, 8081, 8084))
    expect(
        lab.daemon_of(layout, layout.nodes[0]),
        [(protocol, "", address, port) for protocol, address, port in cases],
        lambda _, address, port: port == 8080 or (address, port) == ("127.0.0.1", 8081),
    )


def test_host_program_keeps_only_the_addresses_that_it_listens_on(layout: Layout) -> None:
    """The proxy's IPv6 socket on the same port must not hide the program."""
    node = layout.nodes[0]
    program = (
        "import socket, sys; held = [socket.create_server(it) for it in "
        "(('0.0.0.0', 8080), ('127.0.0.53', 8082))]; sys.stdin.read()"
    )
    enter = ["nsenter", f"--target={lab.daemon_of(layout, node)}", *lab.namespaces()]
    with subprocess.Popen([*enter, sys.executable, "-c", program], stdin=subprocess.PIPE):
        warning = "host programs use them: ports=['8080/tcp']"
        lab.wait_until("the node yields one port", lambda: warning in layout.log(node).read_text())
        expect(lab.supervisor_of(layout), [("tcp", FRIEND, SECOND[0], 8082)], everyone)


def test_update_restricts_ports_and_hostnames_without_replacing_tasks(layout: Layout) -> None:
    api, neighbor = Api(layout.socket(layout.nodes[0])), lab.supervisor_of(layout)
    tasks = [task.id for task in api.running("web")]
    expect(neighbor, from_the_link(layout, [NAME], 443), everyone)
    hivewire(
        layout, "service", "update", "--detach", "web",
        f"--label-add=hivewire.port.8086.address={SECOND[1]},{SECOND6[1]}",
        f"--label-add=hivewire.port.8085.from={STRANGER6}",
        f"--label-add=hivewire.https.from={FRIEND},{FRIEND6}",
        "--label-add=hivewire.port.8080.from=0.0.0.0/0,::/0",  # it bypasses the proxy on purpose
    )  # fmt: skip
    expect(
        neighbor,
        from_the_link(layout, PROTOCOLS, 8085, 8086) + from_the_link(layout, [NAME], 443),
        lambda source, destination, port: {
            8085: source == STRANGER6,
            8086: destination in (SECOND[1], SECOND6[1]),
            443: source in (FRIEND, FRIEND6),
        }[port],
    )
    assert [task.id for task in api.running("web")] == tasks

    # A node without keys cannot vouch for a client's address.
    manager = (layout.nodes[0].address, SECOND[0], FIRST6[0], SECOND6[0])
    hivewire(layout, "swarm", "update", "--tls-constraint=node.role==manager")
    expect(
        neighbor,
        from_the_link(layout, [NAME], 443),
        lambda source, destination, _: source in (FRIEND, FRIEND6) and destination in manager,
    )
    hivewire(layout, "swarm", "update", "--tls-constraint=")


def test_ipv6_clients_are_refused_after_the_setting_is_turned_off(layout: Layout) -> None:
    hivewire(layout, "swarm", "update", "--no-ipv6-clients")
    requests = from_the_link(layout, ["udp"], 8080) + from_the_link(layout, [NAME], 443)
    expect(
        lab.supervisor_of(layout),
        requests,
        lambda source, _, port: source == FRIEND or (source, port) == (STRANGER, 8080),
    )
    for node in layout.nodes:
        assert "Traceback" not in layout.log(node).read_text()
