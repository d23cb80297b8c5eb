"""One more service costs the daemon and a sidecar only a scan of the existing ones."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from cluster.agent.plan.https_routes import HttpsRoutes
from cluster.model.assignment import FileContent
from cluster.model.ids import FileId
from cluster.node.member.https_proxy import HttpsProxy
from dataplane.dns.server import Sockets
from dataplane.dns.sidecar.controller import DnsController
from dataplane.dns.sidecar.process import DnsSidecar
from dataplane.plan import Name, Network, NodePlan, Pointer, VirtualService
from dataplane.proxy.client import ProxyClient
from dataplane.proxy.process import ProxyProcess
from dataplane.proxy.proxy import Proxy
from dataplane.proxy.routes import ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from dataplane.proxy.workers.pool import Pool
from dataplane.sidecar.ipc import as_sockets
from dataplane.sidecar.server import RequestHandler
from tests.support.operations import count_calls
from tests.unit.dataplane.dns.sample_plan import PLAN, RED
from tests.unit.dataplane.proxy.authority import authority

SMALL, LARGE = 10, 50
PAIR = authority().issue("app.test")


@dataclass
class Cost:
    size_bytes: int = 0
    calls: int = 0


class Wire:
    """Runs a controller and its sidecar in this thread, and measures both."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._handler: RequestHandler | None = None
        self._reply, self._size_bytes = b"", 0
        for module in ("dns.sidecar", "proxy"):
            patch.setattr(f"dataplane.{module}.process.ControlServer", self._serve)
        patch.setattr("dataplane.sidecar.client.connect", self._connect)
        patch.setattr("dataplane.sidecar.client.send", self._send)
        patch.setattr("dataplane.sidecar.client.receive", self._receive)
        patch.setattr("dataplane.proxy.controller.listen", self._listen)
        patch.setattr("cluster.node.member.https_proxy.prepare_for_proxy", lambda: None)
        patch.setattr(asyncio, "to_thread", self._call)

    async def cost(self, update: Awaitable[object]) -> Cost:
        self._size_bytes = 0
        with count_calls() as calls:
            await update
        return Cost(self._size_bytes, calls.total)

    def _serve(self, _: object, handler: RequestHandler) -> None:
        self._handler = handler

    def _connect(self, path: Path) -> socket.socket:
        if not path.name.startswith(("dns", "proxy")):
            raise FileNotFoundError(path)
        ours, theirs = socket.socketpair()
        theirs.close()
        return ours

    def _listen(self, _port: ProxyPort, _offset: int) -> socket.socket:
        return socket.create_server(("127.0.0.1", 0))

    def _send(self, _: object, request: bytes, descriptors: Sequence[int]) -> None:
        assert self._handler is not None
        self._reply, _ = self._handler(request, as_sockets(list(map(os.dup, descriptors))))
        self._size_bytes += len(request) + len(self._reply)

    def _receive(self, *_: object) -> tuple[bytes, list[int]]:
        return self._reply, []

    async def _call(self, function: Callable[[], object]) -> object:
        return function()


def growth(small: Cost, large: Cost) -> Cost:
    """Return the cost of each existing service."""
    added = LARGE - SMALL
    return Cost(
        (large.size_bytes - small.size_bytes) // added, (large.calls - small.calls) // added
    )


def no_sockets(sandbox: str) -> Sockets:
    raise FileNotFoundError(sandbox)


@pytest.mark.parametrize(("is_shared", "calls_max"), [(True, 5), (False, 0)])
async def test_dns_update_does_not_encode_existing_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_shared: bool, calls_max: int
) -> None:
    wire = Wire(monkeypatch)
    vips = [IPv4Address("10.0.0.100") + n for n in range(LARGE + 1)]
    names = tuple(Name(f"s{n}", (vip,)) for n, vip in enumerate(vips))
    pointers = tuple(Pointer(vip, "name") for vip in vips)
    services = tuple(VirtualService(vip, ()) for vip in vips)

    def network(id_: str, part: slice) -> Network:
        return replace(
            RED, id=id_, names=names[part], pointers=pointers[part], services=services[part]
        )

    separate = tuple(network(str(n), slice(n, n + 1)) for n in range(LARGE + 1))

    def plan(count: int) -> NodePlan:
        networks = (network("red", slice(count)),) if is_shared else (RED, *separate[:count])
        return NodePlan(networks=networks, sandboxes=PLAN.sandboxes[:1])

    with socket.socket() as unused:
        DnsSidecar(unused)
    controller, costs = DnsController(tmp_path, no_sockets), list[Cost]()
    for count in (SMALL, LARGE):
        await controller.apply(plan(count))
        costs.append(await wire.cost(controller.apply(plan(count + 1))))
    assert growth(*costs).size_bytes == 0
    assert growth(*costs).calls <= calls_max


@pytest.mark.parametrize(("has_tls", "calls_max"), [(True, 22), (False, 8)])
async def test_proxy_update_does_not_encode_existing_routes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_tls: bool, calls_max: int
) -> None:
    wire, numbers = Wire(monkeypatch), range(LARGE + 1)
    backends = (ProxyBackend(IPv4Address("10.0.0.1"), 80),)
    sites = tuple(ProxyRoute(f"{n:03}.test", backends, ProtocolMode.HTTP, str(n)) for n in numbers)
    plain = (ProxyRoute(":80/tcp", backends, ProtocolMode.PLAIN),)
    ports = tuple(ProxyPort(1000 + n, plain) for n in numbers)
    contents = {FileId(str(n)): FileContent(PAIR.chain + PAIR.key + b"\n" * n) for n in numbers}

    def routes(count: int) -> HttpsRoutes:
        return HttpsRoutes((ProxyPort(443, sites[:count]),) if has_tls else ports[:count])

    daemon, costs = HttpsProxy(tmp_path), list[Cost]()
    with contextlib.closing(Proxy()) as proxy, socket.socket() as unused:
        ProxyProcess(unused, proxy, Pool(proxy), ProxyClient.version())
        for count in (SMALL, LARGE):
            await daemon.apply(routes(count), contents)
            costs.append(await wire.cost(daemon.apply(routes(count + 1), contents)))
        assert len(proxy.stats()) == LARGE + 1
    assert growth(*costs).size_bytes <= 30, "only replies grow, by the list of port numbers"
    assert growth(*costs).calls <= calls_max
