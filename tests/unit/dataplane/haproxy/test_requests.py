"""Requests through a real HTTPS proxy and a real HAProxy, in both HTTP versions."""

import asyncio
import gzip
import re
import socket
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network, ip_address
from pathlib import Path

import pytest

from dataplane.access import Access
from dataplane.affinity import bucket_of, bucket_table
from dataplane.haproxy import config, controller
from dataplane.haproxy.controller import HaproxyController
from dataplane.haproxy.program import find_haproxy
from dataplane.haproxy.sites import Affinity, Hsts, PathRule, RateLimit, Site, Upstream
from dataplane.proxy.proxy_protocol import AddressPair, write_proxy_header
from dataplane.proxy.routes import ProxyBackend
from tests.support.prerequisites import HAPROXY, requires
from tests.unit.dataplane.haproxy.node import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    SETTINGS,
    Node,
    frame,
    h2_request,
    h2_response,
    header_block,
    read_response,
    request,
    running_node,
    site_of,
)
from tests.unit.dataplane.proxy.site import LOOPBACK, answering, client_context, replica
from tests.unit.free_port import free_port

pytestmark = [pytest.mark.promise("http-routing"), requires(HAPROXY)]

PATHS = {
    "/": "web /",
    "/apis": "web /apis",
    "/API": "web /API",
    "/.well-known/x;a=b": "web /.well-known/x;a=b",
    "/x/a%2Fb//c": "web /x/a%2Fb//c",
    "/?/api/../": "web /?/api/../",
    "/api": "api /",
    "/api?q=1": "api /?q=1",
    "/api/a%20b?q=%2f": "api /a%20b?q=%2f",
    "/api//evil.test": "api /evil.test",
    "/api/admins": "api /admins",
    "/api/admin/x": "admin /api/admin/x",
}
AMBIGUOUS_PATHS = r"""
    /x/../api /api/.. /api/./admin /api/%2e%2E/ /api/.%2e/x /api/..;/x /api/..%2fx /api/..\x //api
    /api//admin /api%2fx /api%5Cx /api\x /%61pi /api;x/y /;x/api /;%2fx/api /;%2fapi /api/admin%3b
    /api/%zz /api/admin%00
"""
FORGED = [
    *("Forwarded", "X-Forwarded-For", "X-Forwarded-Prefix", "X_Forwarded_Host", "X.Forwarded.For"),
    *("X-Real-IP", "X_Real_IP", "Content_Length", "Transfer_Encoding"),
    *("Proxy", "X-Original-URL", "X_Original_URI", "X-Rewrite-URL", "X-Original-Forwarded-For"),
]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncGenerator[Node]:
    async with running_node(tmp_path) as running:
        yield running


@pytest.fixture
async def replicas() -> AsyncGenerator[tuple[ProxyBackend, ...]]:
    """Three replicas with distinct addresses, which answer `web`, `api` and `admin`."""
    async with AsyncExitStack() as stack:
        yield tuple(
            [
                await stack.enter_async_context(replica(answering(name), host=f"127.0.0.{host}"))
                for host, name in enumerate(("web", "api", "admin"), start=2)
            ]
        )


def unused_backend() -> ProxyBackend:
    return ProxyBackend(IPv4Address(LOOPBACK), free_port())


async def test_requests_follow_the_rules_of_their_own_hostname(
    node: Node, replicas: tuple[ProxyBackend, ...]
) -> None:
    web, api, admin = (Upstream(f"s{n}", (it,)) for n, it in enumerate(replicas))
    rules = PathRule("/", web), PathRule("/api", api, True), PathRule("/api/admin", admin)
    await node.apply(
        Site("app.test", rules),
        Site("other.test", (PathRule("/", web, redirect_to="app.test"),)),
        Site("*.wild.test", (PathRule("/only", api),), Hsts(60, includes_subdomains=True)),
    )
    for ask in (node.http1, node.http2):
        for path, expected in PATHS.items():
            name, _, target, *_ = (await ask(path)).body.split()
            assert f"{name} {target.removeprefix('https://app.test')}" == expected
        for path in AMBIGUOUS_PATHS.split():
            assert (await ask(path)).status == 400, path
        for host in ("APP.test", "app.test.", "app.test:443", "App.Test.:8443"):
            assert (await ask(host=host)).status == 200, host
        for host in ("other.test", "a.wild.test", "app.test..", "app.test:1@x", "x,app.test"):
            assert (await ask(host=host)).status in (0, 400, 421), host
        assert (await ask(host="other.test")).status == 421
        assert (await ask("/only", name="a.wild.test")).status == 200
        assert (await ask("/only", name="a.wild.test", host="b.wild.test")).status == 421
        assert (await ask("/", name="a.wild.test")).status == 404
    for scheme in ("http", "gopher"):
        reader, writer = await node.connect_http2()
        fields = [(":method", "GET"), (":scheme", scheme), (":authority", "app.test")]
        block = header_block([*fields, (":path", "/")])
        writer.write(frame(HEADERS, END_HEADERS | END_STREAM, 1, block))
        assert (await h2_response(reader)).status == 400
    assert (await node.http1("https://other.test/")).status == 421
    assert (await node.http1("https://app.test/api/x")).body.startswith("api")
    assert "other.test" not in (await node.http2(fields=[("host", "other.test")])).body
    assert "x-forwarded-prefix: /api\r" in (await node.http2("/api/x")).body

    redirect = await node.http1("/a?b=c", name="other.test")
    assert redirect.status == 301
    assert "location: https://app.test/a?b=c" in redirect.head.splitlines()
    post = b"POST / HTTP/1.1\r\nHost: other.test\r\nConnection: close\r\n\r\n"
    assert (await node.front.ask(post, "other.test")).startswith(b"HTTP/1.1 308")
    hsts = "strict-transport-security: max-age=60; includesubdomains"
    for path in ("/only", "/missing"):
        assert hsts in (await node.http1(path, name="a.wild.test")).head.splitlines()
    assert "strict-transport" not in (await node.http1()).head


@pytest.mark.promise("forwarded-headers")
async def test_forwarded_headers_cannot_be_forged(node: Node) -> None:
    received = bytearray()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        while b"chunked" in head and not received.endswith(b"\r\n\r\n"):
            received.extend(await reader.readexactly(1))
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + head)

    async with replica(serve) as backend:
        await node.apply(site_of(Upstream("web", (backend,))))
        for ask in (node.http1, node.http2):
            body = (await ask(fields=[(name, "forged") for name in FORGED])).body
            assert "forged" not in body
            assert sorted(it for it in body.splitlines() if "forwarded" in it) == [
                'forwarded: for=127.0.0.1;proto=https;host="app.test"',
                "x-forwarded-for: 127.0.0.1",
                "x-forwarded-host: app.test",
                f"x-forwarded-port: {node.front.port}",
                "x-forwarded-proto: https",
            ]
        assert (await node.http1(fields=[("X-Large", "x" * 31_000)])).status == 200
        chunked = request(fields=[("Transfer-Encoding", "chunked"), ("Connection", "close")])
        await node.front.ask(chunked + b"0\r\nX-Forwarded-For: forged\r\nSum: 1\r\n\r\n")
        assert received.lower() == b"0\r\nsum: 1\r\n\r\n"

        received.clear()
        reader, writer = await node.connect_http2()
        writer.write(h2_request(1, "/", has_body=True) + frame(DATA, 0, 1, b"x"))
        trailers = header_block([("x-forwarded-for", "forged")])
        writer.write(frame(HEADERS, END_HEADERS | END_STREAM, 1, trailers))
        assert (await h2_response(reader)).status == 0
        assert b"forged" not in received


async def test_affinity_keeps_a_client_on_one_replica(
    node: Node, replicas: tuple[ProxyBackend, ...]
) -> None:
    by_cookie = Upstream("cookie", replicas[:1], affinity=Affinity.COOKIE)
    by_source = site_of(Upstream("source", replicas, affinity=Affinity.SOURCE), "other.test")
    await node.apply(site_of(by_cookie), by_source)
    await node.apply(site_of(replace(by_cookie, backends=replicas)), by_source)
    table = bucket_table(tuple(it.address for it in replicas))
    for source in (f"127.0.1.{host}" for host in range(1, 9)):
        expected = ("web", "api", "admin")[table[bucket_of(ip_address(source))]]
        assert (await node.http1(name="other.test", source=source)).body.startswith(expected)

    cookies: dict[str, str] = {}
    for _ in replicas:
        response = await node.http1()
        found = re.search(
            r"set-cookie: (\S+=[0-9a-f]{16}); path=/; httponly; secure", response.head
        )
        assert found, response.head
        cookies[response.body.split()[0]] = found[1]
    assert len(set(cookies.values())) == 3
    # Another process, as on another node, knows the replicas from the start and in another order.
    await node.apply(site_of(replace(by_cookie, backends=replicas[::-1])))
    for name, cookie in [*cookies.items()] * 2:
        assert (await node.http2(fields=[("Cookie", cookie)])).body.startswith(name)


async def test_calls_on_one_connection_are_balanced_over_h2_replicas(
    node: Node, tmp_path: Path
) -> None:
    program = find_haproxy()
    assert program
    with socket.create_server((LOOPBACK, 0)) as one, socket.create_server((LOOPBACK, 0)) as other:
        descriptors = one.fileno(), other.fileno()
        limit = max(descriptors) + 10  # HAProxy sizes its descriptor table by `maxconn`
        (tmp_path / "h2c").write_text(
            f"global\n maxconn {limit}\nfrontend h2c\n mode http\n timeout client 9s\n"
            f" bind fd@{one.fileno()} proto h2\n bind fd@{other.fileno()} proto h2\n"
            " http-request return content-type application/grpc lf-string %[dst_port]\n"
        )
        server = await asyncio.create_subprocess_exec(
            program.path, "-db", "-f", tmp_path / "h2c", pass_fds=descriptors
        )
        ports = [it.getsockname()[1] for it in (one, other)]
    try:
        backends = tuple(ProxyBackend(IPv4Address(LOOPBACK), port) for port in ports)
        for count in (1, 2):
            await node.apply(site_of(Upstream("grpc", backends[:count], is_h2=True)))
        reader, writer = await node.connect_http2()
        answers = Counter[str]()
        for stream in range(1, 20, 2):
            writer.write(h2_request(stream, "/t.T/Call", [("te", "trailers")]))
            answers[(await h2_response(reader)).body] += 1
        assert answers == {str(port): 5 for port in ports}
    finally:
        server.kill()
        await server.wait()


async def test_text_is_compressed_and_events_are_not_delayed(node: Node) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if b"/events" in await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n")
            writer.write(b"Transfer-Encoding: chunked\r\n\r\n9\r\ndata: 1\n\n\r\n")
            await reader.read()
        else:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/html; charset=utf-8\r\n")
            writer.write(b"Connection: close\r\nContent-Length: 5000\r\n\r\n" + b"x" * 5000)

    async with replica(serve) as backend:
        await node.apply(site_of(Upstream("web", (backend,), compresses=True)))
        accepts = [("Accept-Encoding", "gzip")]
        compressed = (await node.http2(fields=accepts)).body.encode("latin-1")
        assert gzip.decompress(compressed).decode() == (await node.http2()).body == "x" * 5000
        reader, writer = await node.front.connect()
        writer.write(request("/events", accepts))
        await reader.readuntil(b"data: 1\n\n")


async def test_failed_replicas_are_skipped_and_reported(
    node: Node, replicas: tuple[ProxyBackend, ...]
) -> None:
    await node.apply(site_of(Upstream("web", (unused_backend(), replicas[0]))))
    assert {(await node.http2()).status for _ in range(4)} == {200}
    refusing = (unused_backend(), unused_backend())
    for backends, error in ((refusing, "connection_refused"), ((), "destination_unavailable")):
        await node.apply(site_of(Upstream("web", backends)))
        response = await node.http1()
        assert response.status == 503
        assert f"proxy-status: hivewire; error={error}" in response.head.splitlines()
    node.front.proxy.set_handover(None)
    assert "destination_unavailable" in (await node.http1()).head


async def test_reloads_do_not_all_start_at_the_same_replica(
    node: Node, replicas: tuple[ProxyBackend, ...]
) -> None:
    firsts: set[str] = set()
    for number in range(20):  # all agree by chance with a probability of 1e-9
        await node.apply(site_of(Upstream(f"web{number}", replicas)))
        firsts.add((await node.http1()).body.split()[0])
        if len(firsts) > 1:
            break
    assert len(firsts) > 1


async def test_rate_limit_applies_per_client_and_survives_a_reload(
    node: Node, replicas: tuple[ProxyBackend, ...]
) -> None:
    async def ask(client: str) -> tuple[int, str]:
        reader, writer = await node.front.connect_plain()
        writer.write(write_proxy_header(2, AddressPair(client, 1, client, 443)))
        await writer.start_tls(client_context(), server_hostname="app.test")
        writer.write(request())
        response = await read_response(reader)
        return response.status, response.body

    node.front.balancers = (IPv4Network(LOOPBACK),)
    limited = site_of(Upstream("web", replicas, rate_limit=RateLimit(2, 3600)))
    await node.apply(limited)
    assert 'for="[2001:db8::1]";' in (await ask("2001:db8::1"))[1]
    clients = ["2001:db8::2", "2001:db8::3", "2001:db8:0:1::1", *["192.0.2.1"] * 3, "192.0.2.2"]
    assert [(await ask(it))[0] for it in clients] == [200, 429, 200, 200, 200, 429, 200]
    await node.apply(replace(limited, hsts=Hsts(1)))
    clients = ["2001:db8::4", "192.0.2.1", "192.0.2.2", "192.0.2.2"]
    assert [(await ask(it))[0] for it in clients] == [429, 429, 200, 429]


async def test_new_restriction_closes_routed_connections(
    node: Node, replicas: tuple[ProxyBackend, ...]
) -> None:
    site = site_of(Upstream("web", replicas))
    for restrict in ("sources", "client CA"):
        await node.apply(site)
        reader, writer = await node.connect_http2()
        writer.write(h2_request(1, "/"))
        assert (await h2_response(reader)).status == 200
        if restrict == "sources":
            await node.apply(site, access=Access(sources=("192.0.2.0/24",)))
        else:
            node.credential = replace(node.credential, client_ca=node.credential.chain)
            await node.apply(site)
        writer.write(h2_request(3, "/"))
        assert (await h2_response(reader)).status == 0


@pytest.mark.promise("http-counters")
async def test_requests_are_counted_and_logged_without_secrets(
    node: Node, replicas: tuple[ProxyBackend, ...]
) -> None:
    logged = Upstream("logged", replicas[:1], has_access_log=True)
    await node.apply(site_of(logged), site_of(Upstream("quiet"), "other.test"))
    secrets = [("Cookie", "a=secret"), ("Authorization", "secret"), ("Referer", "/?secret")]
    await node.http1('/a"%0a;id=secret?' + "secret" * 500, secrets)
    await node.http2("/b/..?secret", secrets)
    await node.http2(name="other.test")
    while sum(sum(it.latency_counts) for it in await node.haproxy.traffic()) < 3:
        await asyncio.sleep(0.01)
    statuses = {it.service: it.statuses for it in await node.haproxy.traffic()}
    assert statuses == {"logged": {200: 1, 400: 1}, "quiet": {503: 1}}
    page = await node.haproxy.access_log("logged")
    backend = f"{replicas[0].address}:{replicas[0].port}"
    assert [(it.protocol, it.path, it.status, it.backend) for it in page.entries] == [
        ("HTTP/1.1", '/a"%0a', 200, backend),
        ("HTTP/2.0", "/b/..", 400, ""),
    ]
    assert {(it.client, it.method, it.host) for it in page.entries} == {
        (LOOPBACK, "GET", "app.test")
    }
    assert not (await node.haproxy.access_log("logged", page.cursor)).entries
    assert not (await node.haproxy.access_log("quiet")).entries


@pytest.mark.promise("node-shares")
async def test_client_with_many_open_requests_is_limited_while_its_service_is_busy(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "BUSY_REQUESTS", 4)
    monkeypatch.setattr(config, "CLIENT_REQUESTS_MAX", 2)
    arrived = asyncio.Semaphore(0)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if b"/slow" in await reader.readuntil(b"\r\n\r\n"):
            arrived.release()
            await reader.read()
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")

    async with replica(serve) as backend:
        await node.apply(site_of(Upstream("web", (backend,))))
        _, writer = await node.connect_http2()
        for stream in range(1, 13, 2):
            writer.write(h2_request(stream, "/slow"))
            await arrived.acquire()
        assert (await node.http2()).status == 429
        reader, other = await node.connect_http2(source="127.0.0.9")
        other.write(h2_request(1, "/"))
        assert (await h2_response(reader)).status == 200
        writer.close()
        while (await node.http2()).status == 429:
            await asyncio.sleep(0.01)


@pytest.mark.promise("https-clients")
async def test_service_is_not_served_before_the_proxy_has_its_restrictions(
    node: Node, replicas: tuple[ProxyBackend, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    web = PathRule("/", Upstream("web", replicas[:1]))
    admin = PathRule("/admin", Upstream("admin", replicas[2:]))
    public, private = Site("app.test", (web,)), Site("app.test", (web, admin), admission="staff")
    await node.apply(public)
    node.haproxy.close()
    node.haproxy = HaproxyController(node.directory)  # the change happens while the daemon is down
    async with node.haproxy.applying([private]):
        assert [(await node.http2(it)).status for it in ("/", "/admin")] == [200, 503]
    assert (await node.http2("/admin")).status == 200
    node.haproxy.close()
    node.haproxy = HaproxyController(node.directory)
    async with node.haproxy.applying([private]):
        assert (await node.http2("/admin")).status == 200

    def fail(*_: object) -> None:
        raise OSError("out of memory")

    monkeypatch.setattr(controller, "start_generation", fail)
    for _ in range(2):
        with pytest.raises(OSError, match="out of memory"):
            async with node.haproxy.applying([public]):
                pytest.fail("the proxy would admit everyone while HAProxy still serves /admin")


async def test_websockets_over_http2_are_neither_offered_nor_accepted(node: Node) -> None:
    await node.apply(site_of(Upstream("web")))
    reader, writer = await node.connect_http2()
    head = await reader.readexactly(9)
    assert head[3] == SETTINGS
    identifiers = (await reader.readexactly(head[2]))[1::6]
    assert 8 not in identifiers  # SETTINGS_ENABLE_CONNECT_PROTOCOL
    fields = [(":method", "CONNECT"), (":protocol", "websocket"), (":scheme", "https")]
    block = header_block([*fields, (":authority", "app.test"), (":path", "/")])
    writer.write(frame(HEADERS, END_HEADERS, 1, block))
    assert (await h2_response(reader)).status == 400
