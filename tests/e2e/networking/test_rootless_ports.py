"""The proxy of a rootless node enforces the restrictions of ports in both address families."""

import os
import subprocess
import sys
from collections.abc import Generator
from itertools import product
from pathlib import Path

import pytest

from cluster.local import whoami
from cluster.model.errors import ClusterError
from deploy.demo.api import Api
from tests.e2e import lab
from tests.e2e.networking.port_clients import PROTOCOLS, expect, hivewire_at, publish
from tests.e2e.networking.primaries import PORT, Primaries, answers_on_open_flows, expect_answers
from tests.e2e.networking.rootless_host import IPV4, IPV6, PREREQUISITES, running
from tests.support.prerequisites import program, requires
from tests.unit.dataplane.proxy.authority import authority

pytestmark = [
    requires(*PREREQUISITES),
    pytest.mark.slow,
]


@pytest.fixture
def node() -> Generator[tuple[int, Path]]:
    with running() as found:
        yield found


def test_rootless_node_admits_only_the_listed_clients(node: tuple[int, Path]) -> None:
    host, socket = node
    hivewire_at(socket, "swarm", "init", "--advertise-addr", IPV4[0])
    command = [str(Path(sys.executable).resolve()), "-c", Path(whoami.__file__).read_text(), "80"]
    hivewire_at(
        socket, "service", "create", "--detach", "--name=web",
        *publish("8080:80", "127.0.0.1:8081:80", "192.0.2.0/24:8082:80", "8083:80"),
        f"--label=hivewire.port.8083.from={IPV4[1]},{IPV6[1]}",
        # A host task sees neither the checkout nor a Python that is installed in a home directory.
        f"--mount=type=bind,src={sys.base_prefix},dst={sys.base_prefix},readonly",
        "host", *command,
    )  # fmt: skip
    bindings = {f"80/{it}": [{"HostIp": "127.0.0.1", "HostPort": "8084"}] for it in ("tcp", "udp")}
    host_config = {"PortBindings": bindings, "Binds": [f"{sys.base_prefix}:{sys.base_prefix}:ro"]}
    container = {"Image": "host", "Cmd": command, "HostConfig": host_config}
    Api(socket).call("POST", "/containers/create?name=box", container)
    Api(socket).call("POST", "/containers/box/start")
    hivewire_at(socket, "network", "create", "--attachable", "shop")
    for kind in ("host", "tap"):
        body = {"Name": "guest", "Network": "shop", "Kind": kind}
        with pytest.raises(ClusterError, match=f"--{kind} requires root"):
            Api(socket).call("POST", "/hivewire/attachments", body)
    ends = (*product(IPV4, IPV4), *product(IPV6, IPV6), ("", "127.0.0.1"), ("", "::1"))
    cases = product(PROTOCOLS, ends, range(8080, 8085))
    expect(
        host,
        [(protocol, *pair, port) for protocol, pair, port in cases],
        lambda source, destination, port: {
            8080: True,
            8081: destination == "127.0.0.1",
            8082: destination in IPV4,
            8083: source in (IPV4[1], IPV6[1]),
            8084: destination == "127.0.0.1",
        }[port],
    )


@requires(program("haproxy"), program("curl"))
def test_rootless_node_routes_paths(node: tuple[int, Path], tmp_path: Path) -> None:
    host, socket = node
    pair = authority().issue("a.test")
    (tmp_path / "pair").write_bytes(pair.chain + pair.key)
    inside = ["nsenter", f"--target={host}", "--net"]
    inside += ["--user", "--preserve-credentials"] if os.geteuid() else []
    allow_low_ports = "echo 80 >/proc/sys/net/ipv4/ip_unprivileged_port_start"
    subprocess.run([*inside, "sh", "-c", allow_low_ports], check=True)
    hivewire_at(socket, "swarm", "init", "--advertise-addr", IPV4[0])
    hivewire_at(socket, "secret", "create", "pair", str(tmp_path / "pair"))
    hivewire_at(
        socket, "service", "create", "--detach", "--name=api",
        "--publish=target=80,tls=pair,host=a.test/api",
        f"--mount=type=bind,src={sys.base_prefix},dst={sys.base_prefix},readonly",
        "host", str(Path(sys.executable).resolve()), "-c", Path(whoami.__file__).read_text(), "80",
    )  # fmt: skip

    def status(path: str) -> str:
        command = [
            *inside, "curl", "-skm5", "--noproxy", "*", "--resolve", f"a.test:443:{IPV4[0]}",
            "-o", os.devnull, "-w", "%{http_version} %{http_code}", f"https://a.test{path}",
        ]  # fmt: skip
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    lab.wait_until("the path is served", lambda: status("/api/x") == "2 200")
    assert list(socket.parent.rglob("proxy-1.sock")), "no worker process runs"
    # Consecutive connections go to different processes.
    assert [status(it) for it in ("/api", "/api", "/x", "/x")] == ["2 200"] * 2 + ["2 404"] * 2


def test_rootless_node_follows_the_primary(node: tuple[int, Path]) -> None:
    host, socket = node
    hivewire_at(socket, "swarm", "init", "--advertise-addr", IPV4[0])
    db = Primaries()
    hivewire_at(socket, "service", "create", *db.create_arguments())
    db.wait_until_checked(socket)

    def switch_to(primary: str) -> None:
        db.promote(primary)
        expect_answers(host, [(it, "", IPV4[0], PORT) for it in PROTOCOLS], primary)

    switch_to("db-1")
    flows = answers_on_open_flows(host, IPV4[0], lambda: switch_to("db-2"))
    assert flows == ["db-1", "db-2", "db-1"]
    switch_to("")
