"""A TURN server's 16,384 ports work in both modes and with both clients, and print as one range."""

import json
import logging
import sys
from collections.abc import Generator
from pathlib import Path

import psutil
import pytest

from cluster.formats.local_cluster import UNDERLAY_CLIENTS, Layout
from tests.e2e import lab
from tests.e2e.docker_cli import FAST, Docker
from tests.e2e.networking.port_clients import run_in
from tests.support.prerequisites import DOCKER, LOCAL_CLUSTER, requires
from tests.system.limits import relay_server

logger = logging.getLogger(__name__)
pytestmark = [requires(LOCAL_CLUSTER, DOCKER), pytest.mark.timeout(300)]
RANGE = "49152-65535"
PROBED = ("3478", "49152", "57000", "65535")
SERVER = [sys.executable, "-I", "-S", relay_server.__file__, *PROBED]
ASK = """
import socket, sys
for port in sys.argv[3:]:
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(0.5)
        client.bind((sys.argv[1], 0))
        client.sendto(b"?", (sys.argv[2], int(port)))
        try:
            print(client.recv(100).decode())
        except OSError:
            pass
"""


@pytest.fixture(scope="module")
def layout() -> Generator[Layout]:
    with lab.local_cluster(lab.short_directory(), managers=1, workers=1) as made:
        yield made


@pytest.fixture
def docker(layout: Layout, tmp_path: Path) -> Generator[Docker]:
    daemons = [psutil.Process(lab.daemon_of(layout, node)) for node in layout.nodes]
    before = [sum(it.cpu_times()[:4]) for it in daemons]
    made = Docker(layout, 0, tmp_path)
    yield made
    for daemon, cpu_s in zip(daemons, before, strict=True):
        used_s, memory_mib = sum(daemon.cpu_times()[:4]) - cpu_s, daemon.memory_info().rss >> 20
        logger.info("daemon: cpu_s=%.1f memory_mib=%d", used_s, memory_mib)
    made("service", "rm", *made("service", "ls", "-q").split())
    lab.wait_until("the rules are gone", lambda: RANGE not in rules(layout, 1))


def rules(layout: Layout, node: int) -> str:
    return run_in(lab.daemon_of(layout, layout.nodes[node]), "nft", "list", "ruleset")


def expect(layout: Layout, node: int, ports: tuple[str, ...], client: int = 0) -> None:
    """Wait until exactly these of the probed ports answer, and see the client's own address."""
    source = UNDERLAY_CLIENTS[client]
    command = [sys.executable, "-I", "-S", "-c", ASK, source, layout.nodes[node].address, *PROBED]
    expected = [f"{port} {source}" for port in ports]
    supervisor = lab.supervisor_of(layout)
    lab.wait_until(f"{ports} answer", lambda: run_in(supervisor, *command).splitlines() == expected)


def stack_file(directory: Path, mode: str) -> Path:
    ports = [
        {"published": it, "target": it, "protocol": "udp", "mode": mode} for it in ("3478", RANGE)
    ]
    deploy = {"placement": {"constraints": ["node.role==worker"]}}
    turn = {"image": "host", "command": SERVER, "ports": ports, "deploy": deploy}
    path = directory / "stack.yml"
    path.write_text(json.dumps({"services": {"turn": turn}}))
    return path


@pytest.mark.parametrize("mode", ["ingress", "host"])
def test_stack_serves_and_prints_a_range(layout: Layout, docker: Docker, tmp_path: Path, mode: str):
    deploy = ("stack", "deploy", "-c", stack_file(tmp_path, mode), "rtc")
    output = docker.hivewire(*deploy)
    assert f":{RANGE}/udp" in output
    expect(layout, 1, PROBED)
    expect(layout, 0, PROBED if mode == "ingress" else ())
    tasks = docker("service", "ps", "-q", "rtc_turn")
    listing = ("service", "ls") if mode == "ingress" else ("service", "ps", "rtc_turn")
    listed = docker.hivewire(*listing, "--format={{.Ports}}")
    assert listed.strip() == f"*:3478->3478/udp, *:{RANGE}->{RANGE}/udp"
    again = docker.hivewire(*deploy)
    assert "unchanged" in again
    assert docker("service", "ps", "-q", "rtc_turn") == tasks
    assert max(map(len, (output, again, docker.hivewire("doctor")))) < 4000
    assert len(rules(layout, 1)) < 40_000


def test_docker_creates_updates_and_restricts_a_range(layout: Layout, docker: Docker) -> None:
    publish = ("-p", "3478:3478/udp", "-p", f"{RANGE}:{RANGE}/udp")
    docker("service", "create", *FAST, "--name=turn", "--replicas=2", *publish, "host", *SERVER)
    for node in (0, 1):
        expect(layout, node, PROBED)
    assert f"*:{RANGE}->{RANGE}/udp" in docker("service", "ls", "--format={{.Ports}}")
    (service,) = json.loads(docker("service", "inspect", "turn"))
    for ports in (service["Spec"]["EndpointSpec"]["Ports"], service["Endpoint"]["Ports"]):
        assert sorted(it["PublishedPort"] for it in ports) == [3478, *range(49152, 65536)]
    refusal = docker("service", "create", *FAST, "-p", "60000:53/udp", "host", "true", code=1)
    assert "port '60000' is already in use by service 'turn'" in refusal

    label = f"hivewire.port.57000.from={UNDERLAY_CLIENTS[0]}"
    docker("service", "update", *FAST, "--label-add", label, "turn")
    expect(layout, 0, ("3478", "49152", "65535"), client=1)
    expect(layout, 0, PROBED)
    docker.hivewire("service", "update", "--detach", "--publish-rm=57000-65535/udp", "turn")
    expect(layout, 0, ("3478", "49152"))


def test_range_at_an_address_has_one_label_and_survives_a_rollback(
    layout: Layout, docker: Docker, tmp_path: Path
) -> None:
    address, label = layout.nodes[0].address, f"hivewire.port.{RANGE}"

    def deploy(*ports: str, **labels: str) -> str:
        turn = {"image": "host", "command": SERVER, "ports": ports, "deploy": {"labels": labels}}
        (tmp_path / "stack.yml").write_text(json.dumps({"services": {"turn": turn}}))
        return docker.hivewire("stack", "deploy", "-c", tmp_path / "stack.yml", "bound")

    bound, sources = f"{address}:{RANGE}:{RANGE}/udp", {f"{label}.from": UNDERLAY_CLIENTS[0]}
    deploy(bound, **sources)
    (service,) = json.loads(docker("service", "inspect", "bound_turn"))
    assert [it for it in sorted(service["Spec"]["Labels"]) if it.startswith("hivewire.port")] == [
        f"{label}.address",
        f"{label}.from",
    ]
    deploy("3478:3478/udp", bound, **sources)
    expect(layout, 0, PROBED)
    expect(layout, 1, ("3478",))
    expect(layout, 0, ("3478",), client=1)
    docker.hivewire("stack", "rollback", "--yes", "bound")
    expect(layout, 0, PROBED[1:])
    docker.hivewire("service", "update", "--detach", "--publish-rm=49152-60000/udp", "bound_turn")
    expect(layout, 0, ("65535",))
    expect(layout, 0, (), client=1)
