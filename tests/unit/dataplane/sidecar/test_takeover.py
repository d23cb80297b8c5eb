"""The daemon takes over from running sidecars of the previous release."""

import asyncio
import socket
import subprocess
import sys
from collections.abc import Generator
from ipaddress import IPv4Address
from pathlib import Path

import dns.asyncquery
import dns.message
import pytest

from dataplane.access import OPEN, Access
from dataplane.dns.server import Sockets, open_listening_sockets
from dataplane.dns.sidecar.client import DnsClient, socket_path
from dataplane.dns.sidecar.controller import DnsController
from dataplane.proxy.client import ProxyClient
from dataplane.proxy.controller import ProxyController
from dataplane.proxy.routes import ProcessLimits, ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from dataplane.sidecar.spawn import kill, process_id
from dataplane.wireguard.client import WireGuardClient
from dataplane.wireguard.messages import WireGuardPeer
from tests.support import previous_release
from tests.unit.dataplane.dns.sample_plan import PLAN
from tests.unit.dataplane.proxy.authority import authority
from tests.unit.dataplane.proxy.echo_connections import FRIENDS, STRANGER
from tests.unit.dataplane.proxy.site import LOOPBACK, Site, answering, replica
from tests.unit.free_port import free_port, free_range
from tests.unit.polling import wait_until

TIMEOUT_S = 30.0
# These scripts run in the previous release, so they use its module and class names.
PROLOGUE = """
import importlib, random, socket, sys
from pathlib import Path
directory, descriptors = Path(sys.argv[1]), [int(number) for number in sys.argv[2:]]
def module(name):
    return importlib.import_module(f"dataplane.{name}")
"""
START_DNS = """
from tests.unit.dataplane.dns.names import names_of
from tests.unit.dataplane.dns.test_zone import PLAN
client, messages = module("dns.sidecar.client"), module("dns.sidecar.messages")
with client.DnsClient.start_at(client.socket_path(directory, "old")) as sidecar:
    names = module("sidecar.sync").Sender(messages.NO_NAMES, messages.encode_names, random.Random())
    names.set(names_of(PLAN))
    sidecar.set_names(names)
    sidecar.serve("in-red", [socket.socket(fileno=it) for it in descriptors])
"""
START_PROXY = """
module("proxy.client").ProxyClient.start(directory)
"""
START_WIREGUARD = """
module("wireguard.client").WireGuardClient.start(directory, *descriptors)
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return previous_release.unpack(tmp_path_factory.mktemp("release") / "code")


@pytest.fixture
def directory(tmp_path: Path) -> Generator[Path]:
    """Yield a run directory, and kill its sidecars afterwards."""
    yield tmp_path
    for path in tmp_path.glob("*.sock"):
        kill(path)


def run_in(release: Path, script: str, directory: Path, *sockets: socket.socket) -> None:
    descriptors = [sock.fileno() for sock in sockets]
    script = f"import sys; sys.path[0] = {str(release)!r}{PROLOGUE}{script}"
    command = [sys.executable, "-c", script, str(directory), *map(str, descriptors)]
    subprocess.run(command, pass_fds=descriptors, check=True, timeout=TIMEOUT_S)


async def test_dns_sidecar_is_replaced_without_losing_a_query(
    release: Path, directory: Path
) -> None:
    udp, tcp = open_listening_sockets((LOOPBACK, free_port()))
    with udp, tcp:
        port = udp.getsockname()[1]
        run_in(release, START_DNS, directory, udp, tcp)
    opened: list[str] = []

    def open_sockets(sandbox_id: str) -> Sockets:
        opened.append(sandbox_id)
        return open_listening_sockets((LOOPBACK, free_port()))

    async def resolve() -> None:
        query = dns.message.make_query("web", "A")  # one datagram, so a lost query times out
        response = await dns.asyncquery.udp(query, LOOPBACK, port=port, timeout=TIMEOUT_S)
        assert response.answer[0].to_text().endswith(" 10.0.0.2")

    controller = DnsController(directory, open_sockets, version="new")
    await resolve()
    async with asyncio.TaskGroup() as group:
        takeover = group.create_task(controller.apply(PLAN))
        while not takeover.done():
            await resolve()
    assert not socket_path(directory, "old").exists()
    assert "in-red" not in opened
    with DnsClient(socket_path(directory, "new")) as sidecar:
        before = sidecar.status().dns["answered"]
        await resolve()
        assert sidecar.status().dns["answered"] == before + 1


async def test_proxy_is_replaced_without_closing_a_connection(
    release: Path, directory: Path
) -> None:
    run_in(release, START_PROXY, directory)
    credential, path = authority().issue("app.test"), directory / ProxyClient.socket_name
    old_pid = process_id(path)
    async with replica(answering("one")) as backend, asyncio.timeout(TIMEOUT_S):
        route = ProxyRoute("app.test", (backend,), ProtocolMode.HTTP, credential.digest)
        with ProxyClient(path) as old:
            site = Site(old)
            site.apply(route, credentials=(credential,))
        established = await site.connect()
        ports = (ProxyPort(site.port, (route,)),)
        controller = ProxyController(directory, limits=ProcessLimits(2, 2))
        await controller.apply(ports, {credential.digest: credential}, None)
        assert process_id(path) != old_pid
        for reader, writer in (established, await site.connect()):
            writer.write(b"GET / HTTP/1.1\r\nHost: app.test\r\n\r\n")
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        with ProxyClient(path) as new:
            assert new.is_current()
            await wait_until(lambda: new.stats()[0].connections == 1)
        await site.close()


async def test_old_proxy_serves_and_restricts_every_port_of_a_range(
    release: Path, directory: Path
) -> None:
    def ports(access: Access) -> list[ProxyPort]:
        backends = (ProxyBackend(IPv4Address("127.0.0.9"), first),)
        route = ProxyRoute(":range", backends, ProtocolMode.PLAIN, access=access)
        return [ProxyPort(first, (route,), address=LOOPBACK, count=2)]

    run_in(release, START_PROXY, directory)
    first, path = free_range(2), directory / ProxyClient.socket_name
    old_pid = process_id(path)
    controller = ProxyController(directory)
    assert await controller.apply(ports(OPEN), {}, None, keeps_hostnames=True) == {first, first + 1}
    assert process_id(path) == old_pid
    with (
        socket.create_server(("127.0.0.9", first + 1)) as server,
        socket.create_connection((LOOPBACK, first + 1), TIMEOUT_S, (STRANGER, 0)) as client,
    ):
        server.settimeout(TIMEOUT_S)
        with server.accept()[0] as accepted:
            await controller.apply(ports(OPEN), {}, None)
            assert process_id(path) != old_pid
            accepted.send(b"!")
            assert client.recv(1) == b"!"
            await controller.apply(ports(FRIENDS), {}, None)
            with pytest.raises(ConnectionResetError):
                client.recv(1)


def test_wireguard_sidecar_accepts_requests_of_this_release(release: Path, directory: Path) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as tun, socket.socket(type=socket.SOCK_DGRAM) as udp:
        run_in(release, START_WIREGUARD, directory, tun, udp)
    peer = WireGuardPeer(bytes(range(32)), IPv4Address("198.18.0.2"))
    sidecar = WireGuardClient(directory / WireGuardClient.socket_name)
    assert len(sidecar.public_key()) == 32
    sidecar.set_peers([peer])
    assert [state.key for state in sidecar.peers()] == [peer.key]
    sidecar.stop()
    assert WireGuardClient.find(directory) is None
