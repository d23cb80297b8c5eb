"""Counting the status codes and latency of responses, without affecting them."""

import socket
import sys
from collections.abc import Generator
from contextlib import ExitStack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dataplane.http_traffic import LATENCY_BOUNDS_MS, STATUSES, UNKNOWN_STATUS, ServiceTraffic
from dataplane.proxy.routes import ProtocolMode
from dataplane.sidecar.privileges import reset_connection
from tests.unit.dataplane.proxy.stepped import SteppedProxy

GET = b"GET / HTTP/1.1\r\nHost: app.test\r\n\r\n"
HEAD = b"HEAD" + GET[3:]
PUT = b"PUT / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
UPGRADE = GET[:-2] + b"Upgrade: websocket\r\n\r\n"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: <HTTP/1.1 500>\r\n\r\n"
SWITCHING = b"HTTP/1.1 101 Switching Protocols\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\n"
ERROR = b"HTTP/1.0 500 Oops\r\nContent-Length: 0\r\n\r\n"
FRAGMENTS = st.binary(min_size=1, max_size=20) | st.sampled_from(
    [CONTINUE, HINTS, HINTS * 99, SWITCHING, OK, ERROR, b"HTTP/1.1 ", b"999", b"1", b"\r\n"]
)


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Generator[SteppedProxy]:
    with ExitStack() as stack:
        made = SteppedProxy(stack)
        monkeypatch.setattr(sys.modules["dataplane.proxy.scheduler"], "monotonic", made.clock)
        made.serve(ProtocolMode.HTTP)
        yield made


def traffic(rig: SteppedProxy) -> ServiceTraffic:
    (route,) = rig.proxy.stats()
    return route.traffic or ServiceTraffic("")


def relay(rig: SteppedProxy, sender: socket.socket, receiver: socket.socket, data: bytes) -> None:
    """Send data through the proxy, and check that it arrives unchanged."""
    sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sender.send(data)
    received = b""
    while len(received) < len(data):
        received += (part := rig.receive(receiver))
        assert part
    assert received == data


def test_final_status_and_latency_are_counted_once_per_request(rig: SteppedProxy) -> None:
    client, server = rig.connect()
    for request, parts in (
        (GET, [OK, b"HTTP/1.1 500"]),
        (HEAD, [OK]),
        (GET, [HINTS, HINTS + ERROR]),
        (PUT + b"hi", [CONTINUE, b"HTTP/1.1 2", b"04 No Content\r\n\r\n"]),
    ):
        rig.transfer(client, server, request)
        rig.now += 0.25
        for part in parts:
            relay(rig, server, client, part)
    found = traffic(rig)
    assert (found.statuses, found.latency_sum_ms) == ({200: 2, 500: 1, 204: 1}, 1000)
    assert found.latency_counts[LATENCY_BOUNDS_MS.index(250)] == 4

    rig.proxy.add_stats(rig.proxy.take_stats())  # as from a worker to the main process
    assert traffic(rig) == found


def test_upgraded_connection_counts_as_one_response(rig: SteppedProxy) -> None:
    client, server = rig.connect()
    rig.transfer(client, server, UPGRADE)
    relay(rig, server, client, SWITCHING)
    relay(rig, client, server, GET)
    relay(rig, server, client, ERROR)
    assert traffic(rig).statuses == {101: 1}


@pytest.mark.parametrize("is_reset", [False, True])
@pytest.mark.parametrize(
    ("sent", "is_client", "status"), [(GET, False, 502), (GET, True, 499), (PUT, False, 499)]
)
def test_unanswered_request_is_a_server_error_only_if_the_replica_is_at_fault(
    rig: SteppedProxy, sent: bytes, is_client: bool, status: int, is_reset: bool
) -> None:
    client, server = rig.connect()
    rig.transfer(client, server, sent)
    closing, other = (client, server) if is_client else (server, client)
    if is_reset:
        reset_connection(closing)
    closing.close()
    assert not rig.receive(other)
    assert traffic(rig).statuses == {status: 1}


def test_replica_may_close_a_reused_connection(rig: SteppedProxy) -> None:
    client, server = rig.connect()
    rig.transfer(client, server, HEAD)
    relay(rig, server, client, OK)
    rig.transfer(client, server, GET)
    server.close()
    assert not rig.receive(client)
    assert traffic(rig).statuses == {200: 1, UNKNOWN_STATUS: 1}


@pytest.mark.promise("http-counters")
@pytest.mark.parametrize("is_reset", [False, True])
@pytest.mark.parametrize(
    ("first", "last", "wait_s", "count"),
    [(b"", GET, 3, 1), (b"", GET, 1, 0), (PUT, b"h", 3, 0), (PUT, b"hi", 1, 0), (GET, GET, 3, 0)],
)
def test_client_gives_up_only_after_waiting_for_a_response_that_is_due(
    rig: SteppedProxy, *, first: bytes, last: bytes, wait_s: int, count: int, is_reset: bool
) -> None:
    client, server = rig.connect()
    for data in filter(None, (first, last)):
        rig.now += 3
        rig.transfer(client, server, data)
    rig.now += wait_s
    if is_reset:
        reset_connection(client)
    client.close()
    assert not rig.receive(server)
    assert traffic(rig).statuses.get(460, 0) == count


def test_replica_stalls_until_it_answers_also_across_a_workers_reports(rig: SteppedProxy) -> None:
    for _ in range(3):
        client, server = rig.connect()
        rig.transfer(client, server, GET)
        rig.now += 3
        client.close()
        assert not rig.receive(server)
        rig.proxy.add_stats(rig.proxy.take_stats())
    client, server = rig.connect()
    for _ in range(2):
        rig.transfer(client, server, HEAD)
        relay(rig, server, client, OK)
    assert (traffic(rig).stalls, traffic(rig).recoveries) == (2, 1)


def test_own_responses_are_counted(rig: SteppedProxy) -> None:
    client, _ = rig.connect()
    client.send(GET.replace(b"app", b"other"))
    assert b" 421 " in rig.receive(client)
    assert traffic(rig).statuses == {421: 1}


def test_unparsed_protocol_has_no_counts() -> None:
    with ExitStack() as stack:
        rig = SteppedProxy(stack)
        rig.serve(ProtocolMode.BYTES)
        client, server = rig.connect()
        relay(rig, client, server, GET)
        relay(rig, server, client, ERROR)
        assert [it.traffic for it in rig.proxy.stats()] == [None]


@pytest.mark.promise("http-counters")
@given(st.lists(st.tuples(st.sampled_from([GET, HEAD, GET * 3]), st.lists(FRAGMENTS)), max_size=6))
def test_any_response_passes_unchanged_and_counts_at_most_once(
    exchanges: list[tuple[bytes, list[bytes]]],
) -> None:
    with ExitStack() as stack:
        rig = SteppedProxy(stack)
        rig.serve(ProtocolMode.HTTP)
        client, server = rig.connect()
        for requests, parts in exchanges:
            rig.transfer(client, server, requests)
            for part in parts:
                relay(rig, server, client, part)
        statuses = traffic(rig).statuses
    assert sum(statuses.values()) <= len(exchanges)
    assert statuses.keys() <= {UNKNOWN_STATUS, *STATUSES}
