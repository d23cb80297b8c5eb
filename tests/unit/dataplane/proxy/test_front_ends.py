"""Requests of listed front ends, through a real proxy process with and without HAProxy."""

import asyncio
import ssl
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from dataplane.access import Access
from dataplane.affinity import Balancing, bucket_of, bucket_table
from dataplane.haproxy.sites import Affinity, RateLimit, Upstream
from dataplane.proxy.client import ProxyClient
from dataplane.proxy.proxy_protocol import LOCAL_HEADER, AddressPair, write_proxy_header
from dataplane.proxy.routes import ProtocolMode, ProxyBackend, ProxyRoute
from tests.support.prerequisites import program, requires
from tests.unit.dataplane.haproxy.node import (
    Node,
    h2_request,
    h2_response,
    read_response,
    request,
    site_of,
)
from tests.unit.dataplane.proxy.authority import authority
from tests.unit.dataplane.proxy.forwarded_chains import CHAINS, TRUSTED
from tests.unit.dataplane.proxy.front_end_site import (
    BALANCER,
    LINKS,
    PAIR,
    UNLISTED,
    Ports,
    ask,
    seen,
)
from tests.unit.dataplane.proxy.site import (
    LOOPBACK,
    answering,
    client_context,
    replica,
)

ONLY_ONE = Access(sources=("192.0.2.1/32", f"{LOOPBACK}/32"))


@pytest.fixture
async def site(tmp_path: Path) -> AsyncGenerator[Ports]:
    running = Ports(ProxyClient.start(tmp_path))
    yield running
    await running.close()
    running.proxy.stop()


@pytest.fixture
async def node(tmp_path: Path, site: Ports) -> AsyncGenerator[Node]:
    running = Node(tmp_path, site)
    yield running
    await running.haproxy.apply(())
    for generation in running.generations():
        generation.kill()


@pytest.fixture
async def app() -> AsyncGenerator[ProxyRoute]:
    async with replica(answering("app")) as backend:
        yield ProxyRoute("app.test", (backend,), ProtocolMode.HTTP, PAIR.digest)


@pytest.mark.parametrize("link", LINKS)
async def test_each_request_has_its_own_visitor_and_hostname(
    site: Ports, app: ProxyRoute, link: str
) -> None:
    async with replica(answering("other")) as other:
        site.apply(app, replace(app, name="other.test", backends=(other,)))
        client = await site.link(link)
        for name, visitor in (("app", "192.0.2.1"), ("app", "2001:db8::2"), ("other", "1.2.3.4")):
            response = await ask(client, visitor, f"{name}.test", [("X-Forwarded-Host", "evil")])
            assert (response.body.partition("\n")[0], seen(response)) == (name, visitor)
            assert seen(response, "x-forwarded-host") == f"{name}.test"
            assert seen(response, "x-forwarded-port") == "443"
            assert seen(response, "x-forwarded-proto") == "https"
            assert "6.6.6.6" not in response.body
        assert seen(await ask(client)) == LOOPBACK
        assert (await ask(client, "192.0.2.1", "unknown.test")).status == 404


async def test_pipelined_requests_get_their_own_responses(site: Ports, app: ProxyRoute) -> None:
    async with replica(answering("other")) as other:
        site.apply(app, replace(app, name="other.test", backends=(other,)))
        reader, writer = await site.link("port 80")
        names = ["app", "other", "other", "app"]
        writer.write(b"".join(request(host=f"{name}.test") for name in names))
        assert [(await read_response(reader)).body.partition("\n")[0] for _ in names] == names


async def test_upload_and_websocket_pass_on_port_80(site: Ports, app: ProxyRoute) -> None:
    body = bytes(range(256)) * 4096

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_upload = (await reader.readuntil(b"\r\n\r\n")).startswith(b"POST")
        status = b"200 OK" if is_upload and await reader.readexactly(len(body)) == body else b"101 "
        writer.write(b"HTTP/1.1 %b\r\nContent-Length: 0\r\n\r\n" % status)
        writer.write(await reader.readline())

    async with replica(serve) as backend:
        site.apply(replace(app, backends=(backend,)))
        reader, writer = client = await site.link("port 80")
        writer.write(b"POST" + request(fields=[("Content-Length", str(len(body)))])[3:] + body)
        assert (await read_response(reader)).status == 200
        assert (await ask(client, "192.0.2.1", more=[("Upgrade", "websocket")])).status == 101
        writer.write(b"frame\n")
        assert await reader.read() == b"frame\n"


async def test_connection_that_ends_within_a_head_is_closed(site: Ports, app: ProxyRoute) -> None:
    site.apply(app)
    reader, writer = await site.link("port 80")
    writer.write(b"GET / HT")
    writer.write_eof()
    assert await reader.read() == b""


@pytest.mark.promise("forwarded-headers")
async def test_unlisted_client_cannot_claim_an_address(site: Ports, app: ProxyRoute) -> None:
    site.apply(app, replace(app, name="other.test", access=ONLY_ONE))
    client = await site.link("app.test", UNLISTED)
    assert seen(await ask(client, "192.0.2.1")) == UNLISTED
    assert (await ask(client, "192.0.2.1", "other.test")).status == 421
    client = await site.link("port 80", UNLISTED)
    assert (await ask(client, "192.0.2.1", more=[("X-Forwarded-Proto", "https")])).status == 301
    for link in ("other.test", "no server name"):
        with pytest.raises(ssl.SSLError):
            await site.link(link, UNLISTED)


@pytest.mark.promise("forwarded-headers")
async def test_front_end_is_trusted_only_for_its_declared_header(
    site: Ports, app: ProxyRoute
) -> None:
    site.apply(app)
    header = write_proxy_header(1, AddressPair("192.0.2.7", 1, "192.0.2.8", 443))
    assert (await ask(await site.link("port 80", header=header))).status == 400
    for link in ("app.test", "no server name", "port 80"):
        assert seen(await ask(await site.link(link, BALANCER, header), "192.0.2.1")) == "192.0.2.7"
    header = write_proxy_header(2, AddressPair("192.0.2.7", 1, "192.0.2.8", 80))
    assert (await ask(await site.link("port 80", BALANCER, header))).status == 301
    header = write_proxy_header(2, AddressPair("10.0.5.1", 1, "192.0.2.8", 443))  # a trusted proxy
    assert seen(await ask(await site.link("app.test", BALANCER, header), "1.2.3.4")) == "1.2.3.4"


@pytest.mark.promise("https-clients")
@pytest.mark.parametrize("link", LINKS)
async def test_restriction_admits_only_known_listed_visitors(
    site: Ports, app: ProxyRoute, link: str
) -> None:
    site.apply(replace(app, access=ONLY_ONE))
    for denied in ("192.0.2.2", "unknown", ""):
        client = await site.link(link)
        assert (await ask(client, "192.0.2.1")).status == 200
        response = await ask(client, denied)
        assert (response.status, "no-store" in response.head) == (403, True)
    assert site.failures("app.test") == {"denied": 3}


async def test_new_restriction_closes_only_connections_of_denied_visitors(
    site: Ports, app: ProxyRoute
) -> None:
    site.apply(app)
    admitted, denied = await site.link("port 80"), await site.link("port 80")
    await ask(admitted, "192.0.2.1")
    await ask(denied, "192.0.2.2")
    site.apply(replace(app, access=ONLY_ONE))
    with pytest.raises(ConnectionResetError):
        await denied[0].read()
    assert (await ask(admitted, "192.0.2.1")).status == 200


async def test_restricted_hostname_without_http_denies_a_trusted_proxy(
    site: Ports, app: ProxyRoute
) -> None:
    site.apply(replace(app, mode=ProtocolMode.BYTES, access=ONLY_ONE))
    with pytest.raises(ssl.SSLError, match=r"(?i)access.denied"):
        await site.link("app.test")
    assert (await ask(await site.link("port 80"), "192.0.2.1")).status == 421


@pytest.mark.promise("https-clients")
async def test_client_ca_cannot_be_avoided_by_another_link(site: Ports, app: ProxyRoute) -> None:
    mutual = replace(PAIR, client_ca=authority().pem)
    protected = replace(app, name="other.test", credential=mutual.digest, client_ca_id="ca")
    for credentials in ((PAIR, mutual), (PAIR,)):
        site.apply(app, protected, credentials=credentials)
        for link in LINKS:
            assert (await ask(await site.link(link), "192.0.2.1", "other.test")).status == 403


async def test_front_end_with_a_client_certificate_is_served(
    site: Ports, app: ProxyRoute, tmp_path: Path
) -> None:
    mutual = replace(PAIR, client_ca=authority().pem)
    site.apply(replace(app, credential=mutual.digest, client_ca_id="ca"), credentials=(mutual,))
    (tmp_path / "client").write_bytes(PAIR.chain + PAIR.key)
    context = client_context()
    context.load_cert_chain(tmp_path / "client")
    assert seen(await ask(await site.connect(context=context), "192.0.2.1")) == "192.0.2.1"


@pytest.mark.parametrize("link", LINKS)
async def test_only_a_visitor_without_tls_is_redirected(
    site: Ports, app: ProxyRoute, link: str
) -> None:
    site.apply(app)
    client = await site.link(link)
    assert (await ask(client, "192.0.2.1", more=[("X-Forwarded-Proto", "https")])).status == 200
    response = await ask(client, "192.0.2.1", more=[("X-Forwarded-Proto", "http")], path="/a?b")
    assert (response.status, "location: https://app.test/a?b" in response.head) == (301, True)


@pytest.mark.parametrize("link", ["port 80", "no server name"])
async def test_health_check_without_a_hostname_passes(
    site: Ports, app: ProxyRoute, link: str
) -> None:
    site.apply(replace(app, backends=(), access=ONLY_ONE))
    for source, header in ((LOOPBACK, b""), (BALANCER, LOCAL_HEADER)):
        for check in (
            request(host="10.0.0.1:80"),
            request(host="[::1]"),
            b"GET / HTTP/1.0\r\n\r\n",
        ):
            reader, writer = await site.link(link, source, header)
            writer.write(check)
            assert (await read_response(reader)).status == 200
    assert (await ask(await site.link(link), "192.0.2.1", "10.0.0.1")).status == 404
    assert (await ask(await site.link(link), "192.0.2.1")).status == 503


@pytest.mark.parametrize("link", LINKS)
async def test_acme_challenge_is_answered_on_every_link(
    site: Ports, app: ProxyRoute, link: str
) -> None:
    site.apply(replace(app, access=ONLY_ONE))
    for host, scheme in (("app.test", "https"), ("new.test", "http")):
        fields, path = [("X-Forwarded-Proto", scheme)], "/.well-known/acme-challenge/token"
        response = await ask(await site.link(link), "192.0.2.2", host, fields, path)
        assert response.body == "token.proof"


async def test_each_visitor_keeps_its_replica(site: Ports, app: ProxyRoute) -> None:
    hosts = tuple(IPv4Address(f"127.0.0.{number}") for number in (11, 12, 13))
    async with AsyncExitStack() as stack:
        found = [
            await stack.enter_async_context(replica(answering(it), host=it))
            for it in map(str, hosts)
        ]
        site.apply(replace(app, backends=tuple(found), balancing=Balancing(is_sticky=True)))
        client = await site.link("port 80")
        for visitor in [IPv4Address(f"192.0.2.{number}") for number in range(1, 12)] * 2:
            expected = hosts[bucket_table(hosts)[bucket_of(visitor)]]
            assert (await ask(client, str(visitor))).body.startswith(f"{expected}\n")


async def test_replica_gets_each_visitor_in_a_proxy_header(site: Ports, app: ProxyRoute) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await answering((await reader.readline()).decode())(reader, writer)

    async with replica(serve) as backend:
        site.apply(replace(app, backends=(backend,), proxy_protocol=1))
        client = await site.link("port 80")
        for visitor in ("192.0.2.1", "2001:db8::2"):
            assert (await ask(client, visitor)).body.split()[2] == visitor


async def test_open_connection_follows_the_list(site: Ports, app: ProxyRoute) -> None:
    site.trusted = ()
    site.apply(app)
    client = await site.link("app.test")
    for trusted, expected in (((), LOOPBACK), (TRUSTED, "192.0.2.1"), ((), LOOPBACK)):
        site.trusted = trusted
        site.apply(app)
        assert seen(await ask(client, "192.0.2.1")) == expected


async def test_node_without_keys_forwards_every_link(
    site: Ports, app: ProxyRoute, tmp_path: Path
) -> None:
    (tmp_path / "next").mkdir()
    following = Ports(ProxyClient.start(tmp_path / "next"))
    try:
        following.balancers = (IPv4Network(LOOPBACK),)  # stands for the ingress tunnel
        following.trusted = site.trusted = (f"{UNLISTED}/32",)
        following.apply(replace(app, access=ONLY_ONE))
        backend = ProxyBackend(IPv4Address(LOOPBACK), following.port)
        site.apply(ProxyRoute("app.test", (backend,), ProtocolMode.FORWARD, "", 2, access=ONLY_ONE))
        for link in LINKS:
            client = await site.link(link, UNLISTED)
            assert [seen(await ask(client, "192.0.2.1")) for _ in range(2)] == ["192.0.2.1"] * 2
            assert (await ask(client, "192.0.2.2")).status == 403
    finally:
        following.proxy.stop()


async def route(node: Node, upstream: Upstream, access: Access = Access()) -> None:  # noqa: B008
    await node.apply(replace(site_of(upstream), trusted_proxies=TRUSTED), access=access)


@requires(program("haproxy"))
async def test_haproxy_finds_the_same_visitor_in_http2(node: Node, app: ProxyRoute) -> None:
    await route(node, Upstream("web", app.backends))
    for lines, visitor in CHAINS.items():
        response = await node.http2(fields=[("x-forwarded-for", line) for line in lines])
        assert seen(response) == (visitor or LOOPBACK), lines
        quoted = f'"[{visitor}]"' if ":" in visitor else visitor or LOOPBACK
        assert seen(response, "forwarded").startswith(f"for={quoted};")
    assert (await node.http2(fields=[("x-forwarded-proto", "http")])).status == 301
    assert (await node.http2(fields=[("x-forwarded-proto", "https, http")])).status == 200
    reader, writer = await node.connect_http2(source=UNLISTED)
    writer.write(
        h2_request(1, "/", [("x-forwarded-for", "6.6.6.6"), ("x-forwarded-proto", "http")])
    )
    assert seen(await h2_response(reader)) == UNLISTED


@requires(program("haproxy"))
async def test_haproxy_limits_and_places_each_visitor(node: Node, site: Ports) -> None:
    async with (
        replica(answering("one"), host="127.0.0.11") as one,
        replica(answering("two")) as two,
    ):
        limit = RateLimit(2, 60)
        await route(node, Upstream("web", (one, two), affinity=Affinity.SOURCE, rate_limit=limit))
        client, chosen = await site.link("port 80"), set[str]()
        for visitor in (f"192.0.2.{number}" for number in range(1, 21)):
            first = await ask(client, visitor)
            second = await node.http2(fields=[("x-forwarded-for", visitor)])
            assert (seen(first), seen(first, "x-forwarded-port")) == (visitor, "443")
            assert first.body[:3] == second.body[:3]
            chosen.add(first.body[:3])
        assert chosen == {"one", "two"}
        assert (await ask(client, "192.0.2.1")).status == 429


@requires(program("haproxy"))
async def test_restricted_hostname_offers_a_trusted_proxy_no_http2(
    node: Node, site: Ports, app: ProxyRoute
) -> None:
    await route(node, Upstream("web", app.backends))
    reader, writer = await node.connect_http2()
    writer.write(h2_request(1, "/"))
    assert (await h2_response(reader)).status == 200
    await route(node, Upstream("web", app.backends), ONLY_ONE)
    assert (await h2_response(reader)).status == 0
    assert (await node.http2(fields=[("x-forwarded-for", "192.0.2.2")])).status == 0
    client = await site.link("app.test")
    assert [(await ask(client, f"192.0.2.{n}")).status for n in (1, 2)] == [200, 403]


@requires(program("haproxy"))
async def test_trusted_proxy_that_offers_both_gets_http2_only_for_grpc(
    node: Node, site: Ports, app: ProxyRoute
) -> None:
    await route(node, Upstream("web", app.backends))
    for is_h2, link, protocol in (
        (False, "app.test", "http/1.1"),
        (True, "app.test", "h2"),
        (True, "no server name", "http/1.1"),
    ):
        site.apply(replace(app, mode=ProtocolMode.ROUTED, has_h2_replicas=is_h2))
        _, writer = await site.link(link)
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == protocol
