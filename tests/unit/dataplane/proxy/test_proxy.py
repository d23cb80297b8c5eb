"""A real proxy process with real TLS clients: routing, handover and error responses."""

import asyncio
import socket
import ssl
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import ExitStack
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.proxy.acceptor import ADDRESS_HANDSHAKES_MAX
from dataplane.proxy.client import LOG, ProxyClient
from dataplane.proxy.responses import CHALLENGE_PATH
from dataplane.proxy.routes import Credential, ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from tests.unit.dataplane.proxy.authority import authority
from tests.unit.dataplane.proxy.site import (
    LOOPBACK,
    Site,
    Streams,
    answering,
    client_context,
    replica,
    running_site,
)

GET = b"GET / HTTP/1.1\r\nHost: app.test\r\n\r\n"
APP = authority().issue("app.test")
CLOSED_PORT = ProxyBackend(IPv4Address(LOOPBACK), 1)
"""A backend that refuses connections."""


@pytest.fixture
async def site(tmp_path: Path) -> AsyncGenerator[Site]:
    async with running_site(tmp_path) as running:
        yield running
    assert not (tmp_path / LOG).read_text()


async def ask(client: Streams, request: bytes = GET) -> bytes:
    """Send a request and return the response body."""
    reader, writer = client
    writer.write(request)
    head = await reader.readuntil(b"\r\n\r\n")
    return await reader.readexactly(int(head.split(b"Content-Length: ")[1].split(b"\r\n")[0]))


def get(host: str, target: str = "/") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()


def web(*backends: ProxyBackend, name: str = "app.test") -> ProxyRoute:
    return ProxyRoute(name, tuple(sorted(backends)), ProtocolMode.HTTP, APP.digest)


async def test_replicas_are_balanced_and_see_client_address(site: Site) -> None:
    async with replica(answering("one")) as one, replica(answering("two")) as two:
        site.apply(web(one, two), credentials=(APP,))
        bodies = [await ask(await site.connect()) for _ in range(6)]
        assert Counter(body.split(b"\n")[0] for body in bodies) == {b"one": 3, b"two": 3}
        assert b"\r\nX-Forwarded-For: 127.0.0.1\r\n" in bodies[0]
        client = await site.connect()
        assert len({(await ask(client)).split(b"\n")[0] for _ in range(3)}) == 2
    (counted,) = site.proxy.stats()
    assert (counted.connections, counted.requests, counted.failures) == (7, 9, {})


async def test_processes_do_not_all_start_at_the_same_replica(tmp_path: Path) -> None:
    firsts: set[bytes] = set()
    async with replica(answering("one")) as one, replica(answering("two")) as two:
        for _ in range(30):  # all agree by chance with a probability of 2e-9
            async with running_site(tmp_path) as site:
                site.apply(web(one, two), credentials=(APP,))
                firsts.add((await ask(await site.connect())).split()[0])
            if len(firsts) > 1:
                break
    assert len(firsts) > 1


async def test_proxy_keeps_serving_after_daemon_disconnects(site: Site, tmp_path: Path) -> None:
    async with replica(answering("one")) as one:
        site.apply(web(one), credentials=(APP,))
        client = await site.connect()
        site.proxy.close()
        found = ProxyClient.find(tmp_path)
        assert found is not None
        site.proxy = found
        assert found.ports() == {site.port}
        assert await ask(client)
        found.apply((), (), {})
        assert not found.ports()
        with pytest.raises(ConnectionError):
            await site.connect()
        assert await client[0].read() == b""  # its replica may belong to another service by now


async def test_new_proxy_takes_over_listeners_without_refusing_a_client(
    site: Site, tmp_path: Path
) -> None:
    async with replica(answering("one")) as one:
        site.apply(web(one), credentials=(APP,))
        old = await site.connect()
        assert site.proxy.is_current()
        listeners = site.proxy.retire()
        async with asyncio.TaskGroup() as group:
            waiting = group.create_task(site.connect())
            await asyncio.sleep(0.01)
            site.proxy = ProxyClient.start(tmp_path)
            with listeners[site.port]:
                site.proxy.apply((ProxyPort(site.port, (web(one),)),), (APP,), listeners)
        assert await ask(waiting.result())
        assert await ask(old)


async def test_retired_proxy_serves_client_that_has_not_sent_its_hello(
    site: Site, tmp_path: Path
) -> None:
    async with replica(answering("one")) as one:
        site.apply(web(one), credentials=(APP,))
        reader, writer = await site.connect_plain()
        assert await ask(await site.connect())  # so the earlier connection was accepted too
        site.proxy.retire()[site.port].close()
        await writer.start_tls(client_context(), server_hostname="app.test")
        assert await ask((reader, writer))
    # The fixture stops this proxy. On a busy host, its start can take longer than `HELLO_S_MAX`.
    site.proxy = ProxyClient.start(tmp_path)


async def test_connections_survive_change_of_certificate_and_replicas(site: Site) -> None:
    async with replica(answering("one")) as one, replica(answering("two")) as two:
        site.apply(web(one), credentials=(APP,))
        old = await site.connect()
        renewed = authority().issue("app.test")
        route = ProxyRoute("app.test", (two,), ProtocolMode.HTTP, renewed.digest)
        site.apply(route, credentials=(renewed,))
        new = await site.connect()
        assert (await ask(old)).startswith(b"two")
        assert (await ask(new)).startswith(b"two")
        assert _serial(old) != _serial(new)


def _serial(client: Streams) -> object:
    return client[1].get_extra_info("peercert")["serialNumber"]


async def test_client_gets_503_or_reset_without_replica(site: Site) -> None:
    site.apply(
        web(CLOSED_PORT),
        ProxyRoute("*.test", (), ProtocolMode.BYTES, APP.digest),
        credentials=(APP,),
    )
    answer = await site.ask(GET)
    assert answer.startswith(b"HTTP/1.1 503 ")
    assert b"\r\nProxy-Status: hivewire; error=connection_refused\r\n" in answer
    context = client_context()
    context.check_hostname = False
    reader, _ = await site.connect("b.test", context)
    with pytest.raises(ConnectionResetError):
        await reader.read()
    assert site.failures("app.test") == {"passed_over": 1, "connection_refused": 1}
    assert site.failures("*.test") == {"no_replica": 1}


async def test_server_name_selects_certificate_and_route(site: Site) -> None:
    any_name = authority().issue("*.app.test", "other.test")
    async with replica(answering("one")) as one, replica(answering("two")) as two:
        wild = ProxyRoute("*.app.test", (two,), ProtocolMode.HTTP, any_name.digest)
        site.apply(web(one), wild, credentials=(APP, any_name))
        assert (await ask(await site.connect("app.test"))).startswith(b"one")
        assert (await ask(await site.connect("b.app.test"), get("b.app.test"))).startswith(b"two")
        with pytest.raises(ssl.SSLError, match=r"(?i)unrecognized.name"):
            await site.connect("other.test")
    assert site.failures() == {"unknown_name": 1}


async def test_client_certificate_is_required_when_client_ca_is_set(
    site: Site, tmp_path: Path
) -> None:
    closed = authority().issue("closed.test", client_ca=authority("staff").pem)
    async with replica(answering("one")) as one:
        route = ProxyRoute("closed.test", (one,), ProtocolMode.HTTP, closed.digest)
        site.apply(web(one), route, credentials=(APP, closed))
        assert await ask(await site.connect())
        for context in (client_context(), _with_certificate("test", tmp_path)):
            with pytest.raises((ssl.SSLError, ConnectionError)):
                await ask(await site.connect("closed.test", context))
        staff = await site.connect("closed.test", _with_certificate("staff", tmp_path))
        assert await ask(staff, get("closed.test"))
    assert site.failures("closed.test") == {"handshake": 2}


@pytest.mark.parametrize(
    ("before", "after", "survives"),
    [("", "staff", False), ("staff", "test", False), ("staff", "test staff", True)],
)
async def test_connection_is_closed_unless_new_client_ca_verified_it(
    site: Site, tmp_path: Path, before: str, after: str, *, survives: bool
) -> None:
    def require(issuers: str) -> None:
        bundle = b"".join(authority(name).pem for name in issuers.split())
        pair = authority().issue("app.test", client_ca=bundle)
        site.apply(
            ProxyRoute("app.test", (one,), ProtocolMode.HTTP, pair.digest), credentials=(pair,)
        )

    async with replica(answering("one")) as one:
        require(before)
        client = await site.connect(context=_with_certificate("staff", tmp_path))
        assert await ask(client)
        require(after)
        if survives:
            assert await ask(client)
        else:
            with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
                await ask(client)


def _with_certificate(issuer: str, directory: Path) -> ssl.SSLContext:
    credential = authority(issuer).issue("me")
    file = directory / issuer
    file.write_bytes(credential.key + credential.chain)
    context = client_context()
    context.load_cert_chain(file)
    return context


async def test_tls_passthrough_is_routed_by_server_name(site: Site, tmp_path: Path) -> None:
    file = tmp_path / "own"
    own = authority().issue("own.test")
    file.write_bytes(own.key + own.chain)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    async with replica(answering("own"), context) as backend:
        site.apply(ProxyRoute("own.test", (backend,), ProtocolMode.BYTES))
        body = await ask(await site.connect("own.test"))
    assert body == b"own\n" + GET


@pytest.mark.parametrize(
    ("request_", "status", "location"),
    [
        (b"GET /a?b HTTP/1.1\r\nHost: App.test:80\r\n\r\n", 301, b"https://app.test/a?b"),
        (
            b"POST / HTTP/1.1\r\nHost: app.test\r\nContent-Length: 9\r\n\r\n",
            308,
            b"https://app.test/",
        ),
        (b"GET / HTTP/1.1\r\nHost: other.test\r\n\r\n", 404, None),
        (b"GET / HTTP/1.1\r\n\r\n", 400, None),
    ],
)
async def test_plain_http_request_is_redirected_to_https(
    site: Site, request_: bytes, status: int, location: bytes | None
) -> None:
    site.apply(ProxyRoute("app.test", (), ProtocolMode.REDIRECT))
    reader, writer = await site.connect_plain()
    writer.write(request_[:20])
    await asyncio.sleep(0.01)
    writer.write(request_[20:])
    answer = await reader.read()
    assert answer.startswith(b"HTTP/1.1 %d " % status)
    assert location is None or b"\r\nLocation: " + location + b"\r\n" in answer


async def test_http01_challenge_is_answered_over_plain_http(site: Site) -> None:
    site.key_authorizations = ("token.print",)
    site.apply(ProxyRoute("", (), ProtocolMode.REDIRECT))
    for token, expected in (("token", b"\r\n\r\ntoken.print"), ("other", b" 301 ")):
        reader, writer = await site.connect_plain()
        path = f"{CHALLENGE_PATH}{token}"
        writer.write(f"GET {path} HTTP/1.1\r\nHost: a.test\r\n\r\n".encode())
        assert expected in await reader.read()


async def test_malformed_request_gets_400(site: Site) -> None:
    async with replica(answering("one")) as one:
        site.apply(web(one), credentials=(APP,))
        assert (await site.ask(b"GET / HTTP/1.1\nHost: a\r\n\r\n")).startswith(b"HTTP/1.1 400 ")
        assert await ask(await site.connect())
    assert site.failures("app.test") == {"malformed_request": 1}


async def test_request_is_rejected_when_host_differs_from_the_server_name(site: Site) -> None:
    async with replica(answering("one")) as one:
        other = web(CLOSED_PORT, name="other.app.test")
        site.apply(web(one), web(one, name="*.app.test"), other, credentials=(APP,))
        for request, status in (
            (get("APP.test.:8443"), 200),
            (get("www.app.test"), 421),
            (get("app.test", "https://app.test/x"), 200),
            (get("evil.example"), 421),
            (get("other.app.test"), 421),
            (get("app.test", "HTTP://evil.example/"), 421),
            (get("app.test", "https://app.test@evil.example/"), 400),
            (get("app.test", "ftp://evil.example/"), 400),
            (get("app.test:evil.example"), 400),
            (get("evil#.app.test"), 400),
        ):
            reader, writer = client = await site.connect()
            assert await ask(client)
            writer.write(request)
            assert (await reader.readline()).startswith(b"HTTP/1.1 %d " % status), request
    assert site.failures("app.test") == {"misdirected_request": 4, "malformed_request": 4}


async def test_key_and_certificate_are_accepted_in_one_pem_file(site: Site) -> None:
    both = APP.key + APP.chain
    credential = Credential(both, both)
    async with replica(answering("one")) as one:
        route = ProxyRoute("app.test", (one,), ProtocolMode.HTTP, credential.digest)
        site.apply(route, credentials=(credential,))
        assert await ask(await site.connect())


async def test_invalid_credential_affects_only_its_hostname(site: Site) -> None:
    broken = authority().issue("broken.test")
    mixed = Credential(broken.chain, APP.key)
    async with replica(answering("one")) as one:
        route = ProxyRoute("broken.test", (one,), ProtocolMode.HTTP, mixed.digest)
        site.apply(web(one), route, credentials=(APP, mixed))
        for _ in range(2):
            with pytest.raises(ssl.SSLError, match=r"(?i)internal.error"):
                await site.connect("broken.test")
        assert await ask(await site.connect())
    assert site.failures("broken.test") == {"credential": 2}


@pytest.mark.promise("node-shares")
async def test_one_address_cannot_use_all_handshake_slots(site: Site) -> None:
    async with replica(answering("one")) as one:
        site.apply(web(one), credentials=(APP,))
        with ExitStack() as silent:
            for _ in range(ADDRESS_HANDSHAKES_MAX):
                silent.enter_context(socket.create_connection((LOOPBACK, site.port)))
            with pytest.raises(ConnectionError):
                await site.connect()
            assert site.failures() == {"too_many_of_address": 1}
            assert await ask(await site.connect(source="127.0.0.2"))
        assert await ask(await site.connect())
