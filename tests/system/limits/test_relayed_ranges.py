"""A TURN server's 16,384 ports work where each takes a socket, or the node names the remedy."""

import json
import logging
import resource
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

from cluster.cli.root import main
from cluster.formats.local_cluster import UNDERLAY_CLIENTS, Layout
from tests.e2e import lab
from tests.e2e.networking import rootless_host
from tests.e2e.networking.port_clients import PROTOCOLS, add_addresses, hivewire_at, run_in
from tests.support.prerequisites import LOCAL_CLUSTER, requires
from tests.system.limits import relay_server

logger = logging.getLogger(__name__)
pytestmark = [requires(LOCAL_CLUSTER), pytest.mark.timeout(300)]
RANGE = "49152-65535"
PROBED = ["49152", "57001", "65535"]
FILES = 20_000
"""An open file limit that suffices for the range once, but not twice."""
NODES6 = ("2001:db8::1:1", "2001:db8::1:2")
ASK = """
import socket, sys
protocol, address, *ports = sys.argv[1:]
kind = socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM
for port in ports:
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind) as client:
        client.settimeout(1)
        try:
            client.connect((address, int(port)))
            client.send(b"?")
            print(*client.recv(100).decode().split()[:1])
        except OSError:
            pass
"""


def deploy(socket: Path, protocol: str, mode: str, *ports: str, **settings: object) -> None:
    source = Path(relay_server.__file__).read_text()
    turn = {
        "image": "host",
        "command": [str(Path(sys.executable).resolve()), "-c", source, "3478", *PROBED],
        "ports": [
            {"published": it, "target": it, "protocol": protocol, "mode": mode} for it in ports
        ],
        # A rootless host task sees neither the checkout nor a Python in a home directory.
        "volumes": [f"{sys.base_prefix}:{sys.base_prefix}:ro"],
        "deploy": settings,
    }
    path = socket.with_name("stack.yml")
    path.write_text(json.dumps({"services": {"turn": turn}}))
    hivewire_at(socket, "stack", "deploy", "--detach", "-c", str(path), "rtc")


def expect(pid: int | None, protocol: str, address: str, ports: list[str]) -> None:
    """Wait until exactly these ports reach the same port of the task, from a process's network."""
    enter = [] if pid is None else ["nsenter", f"--target={pid}", *lab.namespaces()]
    command = [*enter, sys.executable, "-I", "-S", "-c", ASK, protocol, address, "3478", *PROBED]
    lab.wait_until(
        f"{ports} of {address} answer",
        lambda: subprocess.check_output(command, text=True).split() == ports,
    )


def log_usage(name: str, pid: int) -> None:
    it = psutil.Process(pid)
    usage = (sum(it.cpu_times()[:2]), it.memory_info().rss >> 20, it.num_fds())
    logger.info("%s: cpu_s=%.1f memory_mib=%d files=%d", name, *usage)


def forwarder_of(layout: Layout) -> int:
    directory = str(layout.directory).encode()
    return lab.process_of(lambda it: b"cluster.local.forward" in it and directory in it)


@pytest.fixture(scope="module")
def cluster() -> Generator[Layout]:
    with lab.local_cluster(lab.short_directory(), managers=1, workers=1) as made:
        add_addresses(lab.supervisor_of(made), UNDERLAY_CLIENTS[0], ["2001:db8::a"])
        for node, address in zip(made.nodes, NODES6, strict=True):
            add_addresses(lab.daemon_of(made, node), node.address, [address])
        resource.prlimit(forwarder_of(made), resource.RLIMIT_NOFILE, (FILES, FILES))
        yield made


@pytest.fixture
def layout(cluster: Layout) -> Generator[Layout]:
    yield cluster
    log_usage("forwarder", forwarder_of(cluster))
    hivewire_at(cluster.socket(cluster.nodes[0]), "service", "rm", "rtc_turn")
    forwarder = psutil.Process(forwarder_of(cluster))
    lab.wait_until("the host's ports are closed", lambda: forwarder.num_fds() < 100)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_range_serves_ipv6_clients_and_the_host_of_a_local_cluster(layout: Layout, protocol: str):
    manager, worker = layout.nodes
    placement = {"constraints": ["node.role==worker"]}
    deploy(layout.socket(manager), protocol, "host", RANGE, placement=placement)
    expect(lab.supervisor_of(layout), protocol, NODES6[1], PROBED)
    expect(None, protocol, worker.host_address, PROBED)


def test_local_cluster_names_the_address_that_exceeds_its_file_limit(layout: Layout) -> None:
    manager, worker = layout.nodes
    deploy(layout.socket(manager), "udp", "ingress", "3478", RANGE)
    for address in NODES6:
        expect(lab.supervisor_of(layout), "udp", address, ["3478", *PROBED])
    expect(None, "udp", manager.host_address, ["3478", *PROBED])
    expect(None, "udp", worker.host_address, ["3478"])
    warning = f"port {RANGE}/udp of {worker.host_address}: too few open files are allowed: raise"
    status = ["local", "status", "--dir", str(layout.directory)]
    lab.wait_until("the status warns", lambda: warning in CliRunner().invoke(main, status).output)

    label = "--label-add=hivewire.port.57001.from=2001:db8::b"
    hivewire_at(layout.socket(manager), "service", "update", "--detach", label, "rtc_turn")
    expect(lab.supervisor_of(layout), "udp", NODES6[0], ["3478", "49152", "65535"])


def problems(socket: Path) -> str:
    return CliRunner().invoke(main, ["--host", f"unix://{socket}", "doctor"]).output


@pytest.mark.remedy("ports-exceed-file-limit")
@requires(*rootless_host.PREREQUISITES)
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_rootless_node_serves_a_range_once_its_file_limit_is_raised(protocol: str) -> None:
    twice = f'prlimit --nofile=4096 "$@" || true; exec prlimit --nofile={FILES} "$@"'
    address = rootless_host.IPV4[0]
    with rootless_host.running("sh", "-c", twice, "sh") as (host, socket):
        hivewire_at(socket, "swarm", "init", "--advertise-addr", address)
        hivewire_at(socket, "swarm", "update", "--no-ipv6-clients")
        deploy(socket, protocol, "ingress", "3478", RANGE)
        expect(host, protocol, address, ["3478"])
        lab.wait_until("the problem shows", lambda: f"relay {RANGE}/{protocol}" in problems(socket))
        assert "LimitNOFILE" in problems(socket)

        pythons = (it for it in psutil.Process(host).children(True) if "python" in it.name())
        next(it for it in pythons if "cluster.cli.main" in it.cmdline()).kill()
        expect(host, protocol, address, ["3478", *PROBED])
        lab.wait_until("the problem is gone", lambda: f"relay {RANGE}" not in problems(socket))


@pytest.mark.remedy("ports-exceed-ephemeral-range")
@requires(*rootless_host.PREREQUISITES)
def test_range_never_takes_all_ephemeral_ports_of_a_node() -> None:
    with rootless_host.running() as (host, socket):
        set_range = "echo {} >/proc/sys/net/ipv4/ip_local_port_range"
        run_in(host, "sh", "-c", set_range.format("49000 49999"))
        hivewire_at(socket, "swarm", "init", "--advertise-addr", rootless_host.IPV4[0])
        deploy(socket, "udp", "ingress", "3478", "49000-49999")
        lab.wait_until("the problem shows", lambda: "ip_local_port_range" in problems(socket))
        expect(host, "udp", rootless_host.IPV4[0], ["3478"])
        run_in(host, "sh", "-c", set_range.format("32768 60999"))
        for address in (rootless_host.IPV4[0], rootless_host.IPV6[0]):
            expect(host, "udp", address, ["3478", "49152"])
        lab.wait_until("the problem is gone", lambda: "cannot relay" not in problems(socket))
