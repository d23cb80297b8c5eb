"""The ports of a range share a route, and each leads to its own port of the replica."""

import socket
from collections.abc import AsyncGenerator
from contextlib import ExitStack
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from cluster.agent.plan.plain_ports import plain_ports
from dataplane import listener_budget
from dataplane.access import OPEN, Access
from dataplane.listener_budget import ListenerBudget, Shortage
from dataplane.memo import Memo
from dataplane.plan import IngressBackend, Protocol, PublishedPort
from dataplane.proxy.controller import ProxyController
from dataplane.proxy.routes import UDP, ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from tests.support.deadlines import DEADLINE_S
from tests.unit.dataplane.proxy.echo_connections import FRIENDS, STRANGER
from tests.unit.free_port import free_range

FRONT, BACK = "127.0.0.1", "127.0.0.9"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncGenerator[ProxyController]:
    made = ProxyController(tmp_path)
    yield made
    await made.apply((), {}, None)


@pytest.fixture
def first() -> int:
    return free_range(3)


def ports(first: int, count: int, flag: int = 0, access: Access = OPEN) -> ProxyPort:
    backends = (ProxyBackend(IPv4Address(BACK), first),)
    route = ProxyRoute(f":{first}", backends, ProtocolMode.PLAIN, access=access)
    return ProxyPort(first + flag, (route,), address=FRONT, count=count)


def test_planned_range_is_split_where_a_port_differs() -> None:
    def published(port: int) -> PublishedPort:
        backends = (IngressBackend(1, IPv4Address(BACK), 80 if port == 65535 else port),)
        return PublishedPort(
            Protocol.UDP, port, backends, access=FRIENDS if port == 57000 else OPEN
        )

    planned = plain_ports(Memo(), [published(it) for it in range(49152, 65536)], [4])
    assert [(it.port - UDP, it.count, it.routes[0].name) for it in planned] == [
        (49152, 7848, ":49152-56999/udp"),
        (57000, 1, ":57000/udp"),
        (57001, 8534, ":57001-65534/udp"),
        (65535, 1, ":65535/udp"),
    ]


async def test_connection_follows_its_own_port_when_a_range_is_split(controller, first: int):
    await controller.apply([ports(first, 3)], {}, None)
    with ExitStack() as stack:
        ends = []
        for port in (first + 1, first + 2):
            server = stack.enter_context(socket.create_server((BACK, port)))
            server.settimeout(DEADLINE_S)
            client = socket.create_connection((FRONT, port), DEADLINE_S, (STRANGER, 0))
            ends.append((stack.enter_context(client), stack.enter_context(server.accept()[0])))
        (denied, _), (kept, replica) = ends
        assert [it.connections for it in await controller.stats()] == [2]
        split = [ports(first, 1), ports(first + 1, 1, access=FRIENDS), ports(first + 2, 1)]
        await controller.apply(split, {}, None)
        with pytest.raises(ConnectionResetError):
            denied.recv(1)
        replica.send(b"!")
        assert kept.recv(1) == b"!"


async def test_flow_keeps_its_source_port_when_a_range_is_split(controller, first: int) -> None:
    with (
        socket.socket(type=socket.SOCK_DGRAM) as server,
        socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        server.bind((BACK, first + 2))
        server.settimeout(DEADLINE_S)
        sources = set()
        for desired in (ports(first, 3, UDP), ports(first + 1, 2, UDP), ports(first + 2, 1, UDP)):
            assert await controller.apply([desired], {}, None) == set(desired.numbers)
            client.sendto(b"?", (FRONT, first + 2))
            sources.add(server.recvfrom(1)[1])
    assert len(sources) == 1


async def test_range_that_is_served_is_not_displaced_by_a_new_one(
    controller, first: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener_budget, "files_max", lambda: 5)
    served, new, single = ports(first, 3), ports(first, 2, UDP), ports(first + 2, 1, UDP)
    await controller.apply([served], {}, None)
    held = await controller.apply([new, served, single], {}, None)
    assert held == {*served.numbers, single.port}
    assert controller.refused == {f"{first}-{first + 1}/udp": Shortage.FILES}
    await controller.apply([new], {}, None)
    assert not controller.refused


def test_budget_leaves_ephemeral_ports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "range").write_text("32768\t60999\n")
    monkeypatch.setattr(listener_budget, "_EPHEMERAL_PORTS", tmp_path / "range")
    monkeypatch.setattr(listener_budget, "files_max", lambda: 524_288)
    budget = ListenerBudget()
    assert budget.take("tcp", 1024, 64_512) is Shortage.EPHEMERAL_PORTS
    for protocol in ("tcp", "udp", "udp"):  # a second address family takes the same ports
        assert budget.take(protocol, 49152, 16_384) is None
    assert budget.take("udp", 32768, 16_384) is Shortage.EPHEMERAL_PORTS
