"""The DNS server on loopback sockets: local records, UDP, TCP and forwarding."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from random import Random
from typing import cast

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import pytest

from dataplane.dns.codec import Rcode, decode_query_untrusted
from dataplane.dns.forwarder import QUERY_BYTES_MAX, STAGGER_S, TIMEOUT_S, Forwarder
from dataplane.dns.server import DnsServer, open_listening_sockets
from tests.support.deadlines import DEADLINE_S
from tests.unit.dataplane.dns.loopback_server import LOOPBACK, MANY, fixed, serve, with_rcode
from tests.unit.dataplane.dns.names import names_of, received
from tests.unit.dataplane.dns.sample_plan import PLAN
from tests.unit.free_port import free_port
from tests.unit.virtual_time import virtual

WIRE = dns.message.make_query("example.com", "AAAA").to_wire()
QUERY = decode_query_untrusted(WIRE)


class Upstream(asyncio.DatagramProtocol):
    """A fake resolver whose responses come from a callback."""

    def __init__(self, answer: Callable[[dns.message.Message], bytes | None]) -> None:
        self.answer = answer
        self.questions: list[str] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        message = dns.message.from_wire(data)
        self.questions.append(message.question[0].name.to_text())
        response = self.answer(message)
        if response is not None:
            self.transport.sendto(response, addr)


def silence(_: dns.message.Message) -> None:
    return None


class Upstreams:
    """Starts fake resolvers on the loopback interface."""

    def __init__(self) -> None:
        self._started: list[Upstream] = []

    async def start(
        self, answer: Callable[[dns.message.Message], bytes | None]
    ) -> tuple[Upstream, tuple[str, int]]:
        _, protocol = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: Upstream(answer), local_addr=LOOPBACK
        )
        self._started.append(protocol)
        return protocol, protocol.transport.get_extra_info("sockname")

    def close(self) -> None:
        for protocol in self._started:
            protocol.transport.close()


@pytest.fixture
async def upstreams() -> AsyncIterator[Upstreams]:
    upstreams = Upstreams()
    yield upstreams
    upstreams.close()
    await asyncio.sleep(0)  # a transport closes its socket in the next loop iteration


@pytest.fixture
async def server() -> AsyncIterator[DnsServer]:
    server = DnsServer(fixed(), Random(1))
    yield server
    server.close()


async def udp(port: int, name: str, type_: str = "A") -> dns.message.Message:
    query = dns.message.make_query(name, type_)
    return await dns.asyncquery.udp(
        query, "127.0.0.1", port=port, timeout=DEADLINE_S, raise_on_truncation=False
    )


async def tcp(port: int, name: str) -> dns.message.Message:
    query = dns.message.make_query(name, "A")
    return await dns.asyncquery.tcp(query, "127.0.0.1", port=port, timeout=DEADLINE_S)


def count(message: dns.message.Message) -> int:
    return sum(len(rrset) for rrset in message.answer)


async def test_sandboxes_are_answered_from_the_plan(server: DnsServer) -> None:
    ports = await serve(server, PLAN)
    assert "10.0.0.2" in (await udp(ports["in-red"], "WEB")).answer[0].to_text()
    assert "10.0.0.102" in (await udp(ports["in-both"], "web")).answer[0].to_text()
    assert (await udp(ports["alone"], "web")).rcode() is dns.rcode.NXDOMAIN
    assert server.stats().sandboxes == 3
    assert server.stats().answered == 3


async def test_set_names_replaces_records_and_closes_removed_sandboxes(server: DnsServer) -> None:
    ports = await serve(server, PLAN)
    fewer = replace(MANY, sandboxes=(PLAN.sandboxes[0], PLAN.sandboxes[2]))
    server.set_names(names_of(fewer))
    assert set(server.sandboxes) == {"in-red", "alone"}
    assert (await udp(ports["in-red"], "web")).rcode() is dns.rcode.NXDOMAIN
    with pytest.raises(ConnectionRefusedError):
        await tcp(ports["in-both"], "web")


async def test_large_response_is_truncated_over_udp_and_complete_over_tcp(
    server: DnsServer,
) -> None:
    ports = await serve(server, MANY)
    cut = await udp(ports["in-red"], "tasks.web")
    assert cut.flags & dns.flags.TC
    assert 0 < count(cut) < 100
    assert count(await tcp(ports["in-red"], "tasks.web")) == 100


async def test_malformed_query_is_counted_and_closes_tcp_connection(server: DnsServer) -> None:
    ports = await serve(server, PLAN)
    port = ports["in-red"]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.sendto(b"junk", ("127.0.0.1", port))
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"\0\4junk")
    assert await reader.read() == b""
    writer.close()
    assert count(await udp(port, "web")) == 1
    assert server.stats().malformed == 2


@pytest.mark.parametrize("questions", [0, 2])
@pytest.mark.parametrize(("opcode", "rcode"), [(0, Rcode.FORMERR), (15, Rcode.NOTIMP)])
async def test_query_without_exactly_one_question_gets_an_error(
    server: DnsServer, questions: int, opcode: int, rcode: Rcode
) -> None:
    port = (await serve(server, PLAN))["in-red"]
    query = dns.message.make_query("web", "A", use_edns=0, flags=opcode << 11)
    query.question = query.question * questions
    for send in (dns.asyncquery.tcp, dns.asyncquery.udp):
        response = await send(query, "127.0.0.1", port=port)
        assert (int(response.rcode()), response.question, response.edns) == (rcode, [], 0)


async def test_unknown_name_gets_first_usable_upstream_response(
    upstreams: Upstreams, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dataplane.dns.forwarder.STAGGER_S", DEADLINE_S)
    refusing, first = await upstreams.start(with_rcode(dns.rcode.REFUSED))
    knowing, second = await upstreams.start(with_rcode(dns.rcode.NXDOMAIN))
    idle, third = await upstreams.start(silence)
    server = DnsServer(fixed(first, second, third), Random(1))
    ports = await serve(server, PLAN)
    assert (await udp(ports["in-red"], "Example.com")).rcode() is dns.rcode.NXDOMAIN
    assert refusing.questions == knowing.questions == ["Example.com."]
    assert idle.questions == []
    stats = server.stats()
    assert (stats.forwarded, stats.upstream_failures, stats.in_flight) == (1, 1, 0)
    server.close()


@pytest.mark.promise("service-names")
@pytest.mark.parametrize(("own", "domain"), [((), "corp.test"), (("a.b", "Own.test."), "own.test")])
async def test_search_for_a_cluster_name_is_not_forwarded(
    upstreams: Upstreams, own: tuple[str, ...], domain: str
) -> None:
    upstream, at = await upstreams.start(with_rcode(dns.rcode.NXDOMAIN))
    server = DnsServer(fixed(at), Random(1))
    server.host_search = ("corp.test",)
    plan = replace(PLAN, sandboxes=tuple(replace(it, search=own) for it in PLAN.sandboxes))
    ports = await serve(server, plan)
    server.set_names(received(names_of(plan)))
    for name, type_ in (("empty", "A"), ("empty.redNet", "A"), ("web", "AAAA")):
        for asked in (name, f"{name}.{domain}"):
            response = await udp(ports["in-red"], asked, type_)
            assert (response.rcode(), count(response)) == (dns.rcode.NOERROR, 0)
    assert upstream.questions == []
    others = [("in-red", f"web.{domain}."), ("in-red", "empty.org."), ("alone", f"empty.{domain}.")]
    for sandbox, name in others:
        await udp(ports[sandbox], name)
    assert upstream.questions == [name for _, name in others]
    server.close()


async def test_sandbox_uses_its_custom_resolvers(upstreams: Upstreams) -> None:
    machines, first = await upstreams.start(with_rcode(dns.rcode.NXDOMAIN))
    own, second = await upstreams.start(with_rcode(dns.rcode.NOERROR))
    server = DnsServer(fixed(first), Random(1))
    ports = await serve(server, PLAN)
    names = names_of(PLAN)
    views = {**names.views, "alone": replace(names.views["alone"], upstreams=(second,))}
    server.set_names(replace(names, views=views))
    assert (await udp(ports["alone"], "example.com")).rcode() is dns.rcode.NOERROR
    assert (await udp(ports["in-red"], "example.com")).rcode() is dns.rcode.NXDOMAIN
    server.set_names(names)
    assert (await udp(ports["alone"], "example.com")).rcode() is dns.rcode.NXDOMAIN
    assert (len(own.questions), len(machines.questions)) == (1, 2)
    server.close()


async def test_last_error_is_returned_when_every_upstream_refuses(
    upstreams: Upstreams,
) -> None:
    _, refusing = await upstreams.start(with_rcode(dns.rcode.REFUSED))
    _, failing = await upstreams.start(with_rcode(dns.rcode.SERVFAIL))
    server = DnsServer(fixed(failing, refusing), Random(1))
    ports = await serve(server, PLAN)
    assert (await udp(ports["in-red"], "example.com")).rcode() is dns.rcode.REFUSED
    server.close()


async def forward(
    forwarder: Forwarder, data: bytes = WIRE, *, is_tcp: bool = False
) -> tuple[bytes | Rcode, float]:
    """Return the result of a query, and its duration in seconds."""
    clock = asyncio.get_running_loop().time
    answers, begun = asyncio.Queue[bytes | Rcode](), clock()
    forwarder.forward(QUERY, data, answers.put_nowait, is_tcp=is_tcp)
    return await answers.get(), round(clock() - begun, 3)


@pytest.mark.parametrize(("rcode", "held_s"), [(dns.rcode.NOERROR, 0), (dns.rcode.NXDOMAIN, 10)])
@virtual
async def test_unresponsive_and_unreachable_upstreams_are_skipped(
    rcode: dns.rcode.Rcode, held_s: int
) -> None:
    with contextlib.closing(Upstreams()) as upstreams:
        _, silent = await upstreams.start(silence)
        _, knowing = await upstreams.start(with_rcode(rcode))
        nobody = ("127.0.0.1", 1)
        forwarder = Forwarder(fixed(nobody, silent, knowing), Random(1))
        expected = with_rcode(rcode)(dns.message.from_wire(WIRE))
        assert await forward(forwarder) == (expected, STAGGER_S + held_s)
        assert (forwarder.failures, forwarder.in_flight) == (2, 0)
        assert await forward(Forwarder(fixed(nobody), Random(1))) == (Rcode.SERVFAIL, 0)
    await asyncio.sleep(0)


@virtual
async def test_every_query_gets_the_whole_timeout_unless_it_is_oversized() -> None:
    datagrams, connections = open_listening_sockets(("127.0.0.1", free_port()))
    with datagrams, connections:
        forwarder = Forwarder(fixed(datagrams.getsockname()), Random(1))
        for is_tcp in (False, False, True):
            assert await forward(forwarder, is_tcp=is_tcp) == (Rcode.SERVFAIL, TIMEOUT_S)
        assert await forward(forwarder, WIRE + bytes(QUERY_BYTES_MAX)) == (Rcode.REFUSED, 0)
    assert forwarder.in_flight == 0


@pytest.mark.parametrize("extra", [-1, 0, 1])
@virtual
async def test_tcp_response_may_arrive_in_pieces_but_must_have_its_length(extra: int) -> None:
    with socket.create_server(LOOPBACK) as resolver:
        answers: list[bytes | Rcode] = []
        forwarder = Forwarder(fixed(resolver.getsockname()), Random(1))
        forwarder.forward(QUERY, WIRE, answers.append, is_tcp=True)
        await asyncio.sleep(1)
        with resolver.accept()[0] as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            data = with_rcode(dns.rcode.NOERROR)(dns.message.from_wire(connection.recv(512)[2:]))
            for piece in (b"\0", bytes([len(data) + extra]), data[:15], data[15:]):
                connection.send(piece)
                await asyncio.sleep(1)
        await asyncio.sleep(1)
    assert answers == [Rcode.SERVFAIL if extra else WIRE[:2] + data[2:]]


@pytest.mark.promise("node-shares")
@virtual
async def test_tcp_query_leaves_no_port_of_the_host_in_time_wait() -> None:
    with socket.create_server(LOOPBACK) as resolver:
        await forward(Forwarder(fixed(resolver.getsockname()), Random(1)), is_tcp=True)
        connection, _ = resolver.accept()
        with connection, connection.makefile("rb") as stream, pytest.raises(ConnectionResetError):
            stream.read()


@pytest.mark.parametrize("rcode", [dns.rcode.REFUSED, dns.rcode.NXDOMAIN])
@virtual
async def test_only_the_code_of_a_large_error_is_kept_while_waiting(rcode: dns.rcode.Rcode) -> None:
    with contextlib.closing(Upstreams()) as upstreams:
        _, silent = await upstreams.start(silence)
        _, hostile = await upstreams.start(lambda it: with_rcode(rcode)(it) + bytes(60_000))
        response, _ = await forward(Forwarder(fixed(silent, hostile), Random(1)))
        assert isinstance(response, bytes)
        assert len(response) == len(WIRE)
        assert dns.message.from_wire(response).rcode() is rcode
    await asyncio.sleep(0)


async def test_oldest_query_fails_when_too_many_are_in_flight(upstreams: Upstreams) -> None:
    _, silent = await upstreams.start(silence)
    answers: list[tuple[int, object]] = []

    def ask(number: int) -> None:
        query = bytes([0, number]) + b"\1" + b"\0" * 20
        forwarder.forward(QUERY, query, lambda answer: answers.append((number, answer)))

    forwarder = Forwarder(fixed(silent), Random(1), exchanges_max=2)
    for number in range(4):
        ask(number)
        assert forwarder.in_flight <= 2
    assert answers == [(0, Rcode.SERVFAIL), (1, Rcode.SERVFAIL)]
    forwarder.close()
    assert forwarder.in_flight == 0


async def test_tcp_query_is_forwarded_over_tcp() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        data = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        response = with_rcode(dns.rcode.NXDOMAIN)(dns.message.from_wire(data))
        writer.write(len(response).to_bytes(2) + response)
        writer.close()

    async with await asyncio.start_server(answer, *LOOPBACK) as resolver:
        server = DnsServer(fixed(resolver.sockets[0].getsockname()), Random(1))
        ports = await serve(server, PLAN)
        assert (await tcp(ports["in-red"], "x.org")).rcode() is dns.rcode.NXDOMAIN
    server.close()
