"""A flooding member consumes only bounded resources, and does not affect other members."""

import pytest

from gossip.messages import (
    LOG_BYTES_MAX,
    NODES,
    RECORDS_PER_LOG_MAX,
    SCOPES_PER_OWNER_MAX,
    Delta,
    Digest,
    DigestStage,
    Hello,
    Ping,
    PingRequest,
    Record,
    Stamp,
    Suspect,
    Update,
)
from gossip.queues import QUEUE_MAX
from gossip.record_log import RecordLog
from gossip.signatures import head_of
from tests.simulation.protocols.gossip_simulator.protocol import SimProtocol
from tests.unit.gossip.insider import Insider
from tests.unit.gossip.pair import exchange, listed, make_protocol, meet, run

_ALL = Digest("net", DigestStage.COMPARE, 2**64 - 1)
"""A digest that requests all records of the scope."""
_STAMP = Stamp(50, 0)


@pytest.fixture
def a() -> SimProtocol:
    """Return a node with 1,000 records."""
    protocol = make_protocol("a", "z")
    protocol.attach("net", now=0.0)
    for number in range(1000):
        protocol.publish("net", f"k{number}", b"v" * 200, now=0.0)
    protocol.handle_timer(now=1.0)
    return protocol


@pytest.fixture
def z(a: SimProtocol) -> Insider:
    insider = Insider()
    insider.meet(a)
    return insider


def _bytes_out(protocol: SimProtocol) -> int:
    return sum(len(data) for data, _ in protocol.datagrams_to_send())


def test_responses_are_rate_limited_for_many_digests_in_one_packet(
    a: SimProtocol, z: Insider
) -> None:
    for _ in range(12):
        z.send(a, *[_ALL] * 100)

    assert _bytes_out(a) < 3_000_000
    assert a.counters.responses_deferred > 500


@pytest.mark.promise("daemon-shares")
def test_digest_flood_does_not_block_responses_to_other_members(a: SimProtocol, z: Insider) -> None:
    b = make_protocol("b")
    b.attach("net", now=0.0)
    meet(a, b, also="z", now=1.0)
    for _ in range(12):
        z.send(a, *[_ALL] * 100)
    a.datagrams_to_send()
    a.streams_to_send()
    assert a.counters.responses_deferred > 500
    run(a, b, start=1.0, end=4.0)

    assert "b" in [push.node_id for push in a.streams_to_send()]


@pytest.mark.promise("daemon-shares")
def test_streams_are_rate_limited_per_member(a: SimProtocol, z: Insider) -> None:
    pushed = 0
    for _ in range(100):
        z.send(a, _ALL)
        for push in a.streams_to_send():
            a.stream_done(push.node_id, is_sent=True, now=1.0)
            pushed += 1

    assert 0 < pushed <= 8


def test_hello_responses_are_rate_limited(a: SimProtocol, z: Insider) -> None:
    for _ in range(3000):
        z.send(a, z.hello(challenge=1))
        a.datagrams_to_send()

    assert 900 < a.counters.datagrams_out < 1100


def test_requests_in_stream_frames_are_ignored(a: SimProtocol, z: Insider) -> None:
    a.datagrams_to_send()
    assert z.send_frame(a, *[_ALL] * 1000, Ping(1))

    assert a.datagrams_to_send() == []


def test_frame_with_too_many_deltas_is_rejected_before_processing(
    a: SimProtocol, z: Insider
) -> None:
    delta = Delta(NODES, "z", _STAMP, 0, 9, 0, (Record("s", 5, 0, b"", b"x" * 64),))

    assert not z.send_frame(a, *[delta] * 32_000)
    assert a.counters.malformed == 1
    assert a.counters.deltas_in == 0


def _forged(number: int) -> Delta:
    record = Record(f"s{number}", number, 0, b"", b"x" * 64)
    return Delta(NODES, "z", _STAMP, number - 1, number, 0, (record,))


@pytest.mark.promise("daemon-shares")
def test_signature_checks_are_limited_per_frame_and_per_second(a: SimProtocol, z: Insider) -> None:
    before = a.counters.checked

    assert z.send_frame(a, *map(_forged, range(1, 2001)))
    assert a.counters.checked - before == 1000
    assert a.counters.checks_deferred == 1000
    assert z.send_frame(a, _forged(1))
    assert a.counters.checked - before == 1001  # each frame has its own budget
    for _ in range(10):
        z.send_frame(a, *map(_forged, range(1, 1001)))
    assert a.counters.checked - before == 8000 - 1000 - 1 + 1001  # the sender's burst limit


def test_head_verification_is_charged_by_size_of_stored_log(a: SimProtocol, z: Insider) -> None:
    """Each head claims that a stored log of 4,096 records contains only one."""
    records = [Record(f"s{n}", n, 0, None) for n in range(1, 4097)]
    head = z.signatures.sign_head(NODES, _STAMP, head_of(records, maximum=4096, gc=0, hlc=1))
    assert z.send_frame(a, Delta(NODES, "z", _STAMP, 0, 4096, 0, tuple(records), head))
    assert [e.maximum for e in a.positions(NODES) if e.owner == "z"] == [4096]
    batch: list[Delta] = []
    for version in range(5000, 6000):
        other = head_of(records[:1], maximum=version, gc=0, hlc=2)
        other = z.signatures.sign_head(NODES, _STAMP, other)
        batch.append(Delta(NODES, "z", _STAMP, version, version, 0, (), other))
    before = a.counters.checked

    assert z.send_frame(a, *batch)
    assert 0 < a.counters.checked - before < 150


def test_bucket_comparison_is_charged_by_number_of_members() -> None:
    names = [chr(number) for number in range(1000, 1500)]
    a, z = make_protocol("a"), Insider()
    a.set_members([*listed(names), *listed("z")], now=0.0)
    z.meet(a)
    for _ in range(100):
        z.send(a, *[Digest(NODES, DigestStage.COMPARE, 0, b"x" * 512)] * 10)

    assert a.counters.responses_deferred > 500


@pytest.mark.promise("daemon-shares")
def test_storage_per_member_is_bounded(a: SimProtocol, z: Insider) -> None:
    """The limits cover record count, total size, attached scopes and queued updates."""
    z.attach(a)
    for number in range(2, SCOPES_PER_OWNER_MAX + 100):
        z.send(a, z.write(f"s{number}", number, b"", scope=NODES), now=1.0 + number)
    for number in range(1, 3000):
        z.send(a, z.write(f"k{number}", number, b"v" * 1024), now=500.0 + number)
    held = {log.scope: log for log in a.logs() if log.owner == "z"}

    assert held[NODES].records == SCOPES_PER_OWNER_MAX
    assert held["net"].records < RECORDS_PER_LOG_MAX
    assert LOG_BYTES_MAX - 2000 < held["net"].size_bytes <= LOG_BYTES_MAX
    assert a.counters.refused_quota >= 1000
    assert a.stats().queued <= QUEUE_MAX


def test_history_of_busy_log_is_bounded() -> None:
    log = RecordLog(_STAMP)
    for version in range(1, 5000):
        log.set(Record("k", version, 0, b""))
        log.note(2 * version)

    assert len(log.past) == 1024
    assert len(log.ahead) <= 1024


@pytest.mark.promise("daemon-shares")
def test_relayed_updates_do_not_displace_own_updates(a: SimProtocol, z: Insider) -> None:
    b = make_protocol("b")
    meet(a, b, also="z", now=1.0)
    z.attach(a)
    b.attach("net", now=1.0)
    run(a, b, start=1.0, end=5.0)
    a.publish("net", "own", b"1", now=5.0)
    for number in range(1, 5000):
        update: Update = z.write(f"k{number % 4000}", number, b"%d" % number)
        z.send(a, update, now=5.0 + number / 1e6)
    for step in range(4):
        a.handle_timer(now=5.02 + step / 100)
        exchange(a, b, now=5.02 + step / 100)

    assert a.stats().queued <= QUEUE_MAX
    assert b.holds("net", "a", "own")


def test_relayed_packets_are_limited_per_requester(a: SimProtocol, z: Insider) -> None:
    meet(a, make_protocol("b"), also="z", now=1.0)
    a.datagrams_to_send()
    for number in range(100):
        z.send(a, *[PingRequest(number, "b", b"junk")] * 20)

    assert sum(data == b"junk" for data, _ in a.datagrams_to_send()) == 64


def test_record_flood_leaves_space_in_the_broadcast_queue(a: SimProtocol, z: Insider) -> None:
    z.attach(a)
    before = a.stats().queued
    for number in range(1, 1500):
        z.send(a, z.write(f"k{number}", number))

    assert a.stats().queued - before <= QUEUE_MAX // 4


def _with_two_insiders() -> tuple[SimProtocol, Insider, Insider]:
    a, y, z = make_protocol("a"), Insider("y"), Insider("z")
    a.set_members(listed("yz"), now=0.0)
    y.meet(a)
    z.meet(a)
    return a, y, z


@pytest.mark.promise("daemon-shares")
def test_suspect_flood_does_not_block_reports_of_other_members() -> None:
    a, y, z = _with_two_insiders()
    for first in range(0, 1000, 50):
        z.send(a, *(Suspect("y", y.incarnation, "z", first + it) for it in range(50)))
    before = a.counters.suspicions
    y.send(a, Suspect("z", z.incarnation, "y", 0))

    assert a.counters.suspicions == before + 1


@pytest.mark.promise("daemon-shares")
def test_hello_flood_does_not_block_address_changes_of_other_members() -> None:
    a, y, z = _with_two_insiders()
    for _ in range(60):
        z.send(a, *[z.hello(home=("192.0.2.1", 1))] * 20)
    a.datagrams_to_send()
    y.send(a, y.hello(home=("192.0.2.2", 1)))

    assert ("192.0.2.2", 1) in [to for it, to in y.received(a) if isinstance(it, Hello)]
