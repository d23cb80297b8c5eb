"""WireGuard devices in virtual time, on networks that lose, delay and replay datagrams."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dataplane.wireguard.macs import HANDSHAKES_PER_S
from dataplane.wireguard.messages import WireGuardPeer
from dataplane.wireguard.noise import INITIATION, RESPONSE
from dataplane.wireguard.peer import QUEUED_MAX
from dataplane.wireguard.session import REJECT_AFTER_S, TRANSPORT
from tests.unit.dataplane.wireguard.link import DELAY_S, End, Link, inner, packet


def connected() -> tuple[Link, End, End]:
    """Return a link and its two ends, which have an established session."""
    link = Link()
    link.introduce()
    link.run(1)
    return link, link.ends[0], link.ends[1]


def count(link: Link, kind: int, since: float = 0) -> int:
    return sum(datagram[0] == kind for at, _, datagram in link.sent if at >= since)


def test_handshake_starts_as_soon_as_peers_are_configured() -> None:
    link, one, two = connected()
    link.send(one, two, b"hello")
    link.send(two, one, b"you too")
    link.run(DELAY_S * 1.5)

    assert (one.received, two.received) == ([b"you too"], [b"hello"])
    assert link.state(one).last_handshake_s_ago is not None
    assert not one.device.dropped
    assert not two.device.dropped


@pytest.mark.promise("node-shares")
def test_packets_are_queued_during_handshake() -> None:
    link = Link()
    one, two = link.ends
    two.device.set_peers([one.as_peer(is_found=False)], link.now)
    one.device.set_peers([two.as_peer()], link.now)
    texts = [str(number).encode() for number in range(QUEUED_MAX + 5)]
    for text in texts:
        link.send(one, two, text)
    link.send(two, one, b"too early")
    link.run(1)

    assert two.received == texts[5:]
    assert one.device.dropped == {"queue": 5}
    assert two.device.dropped == {"no_endpoint": 1}
    link.send(two, one, b"now it is known")
    link.run(1)
    assert one.received == [b"now it is known"]


def test_lost_initiation_is_retried_for_90_seconds() -> None:
    link = Link()
    one, two = link.ends
    link.is_cut = True
    link.introduce()
    link.send(one, two, b"old")
    link.run(200)
    assert 2 * 17 <= count(link, INITIATION) <= 2 * 19

    tried, link.is_cut = len(link.sent), False
    link.run(200)
    assert len(link.sent) == tried
    link.send(one, two, b"new")
    link.run(1)
    assert two.received == [b"new"]


def test_active_session_is_rekeyed_every_two_minutes_without_loss() -> None:
    link, one, two = connected()
    began = link.now
    for second in range(1000):
        link.send(one, two, str(second).encode())
        link.send(two, one, str(second).encode())
        link.run(1)
    link.run(1)

    assert one.received == two.received == [str(second).encode() for second in range(1000)]
    assert 7 <= count(link, INITIATION, began) <= 9
    assert link.state(one).last_handshake_s_ago is not None


@given(st.lists(st.sampled_from([119.9, 120.5, 122.0, 170.0]), min_size=1, max_size=4), st.data())
def test_packets_in_flight_survive_a_rekey_after_crossed_handshakes(
    pauses_s: list[float], data: st.DataObject
) -> None:
    """Both ends initiate at once, so each then sends with a different session."""
    link, one, two = connected()
    sent = 0
    for pause_s in pauses_s:
        link.run(pause_s - 1)
        for is_reply in data.draw(st.lists(st.booleans(), min_size=10, max_size=20)):
            sender, receiver = (two, one) if is_reply else (one, two)
            link.send(sender, receiver, b"data")
            link.run(DELAY_S / 3)
            sent += 1
        link.run(1)

    assert len(one.received) + len(two.received) == sent


def test_idle_session_sends_nothing_and_recovers_after_expiry() -> None:
    link, one, two = connected()
    link.run(60)
    before = len(link.sent)
    link.run(3600)
    assert len(link.sent) == before

    link.send(one, two, b"after an hour")
    link.run(1)
    assert two.received == [b"after an hour"]


def test_keepalive_is_sent_10_seconds_after_one_way_traffic() -> None:
    link, one, two = connected()
    link.run(30)
    link.send(one, two, b"only this")
    before = len(link.sent)
    link.run(9.9)
    assert len(link.sent) == before
    link.run(30)
    ((_, sender, keepalive),) = link.sent[before:]
    assert (sender, len(keepalive)) == (two, 32)


def test_persistent_keepalives_are_sent_periodically() -> None:
    link = Link()
    link.introduce(keepalive_s=25)
    link.run(1000)
    assert 70 <= count(link, TRANSPORT) <= 100
    assert all(link.state(end).last_handshake_s_ago is not None for end in link.ends)


def test_persistent_keepalive_starts_when_configured_later() -> None:
    link, one, two = connected()
    link.run(60)
    before = len(link.sent)
    one.device.set_peers([two.as_peer(is_found=False, keepalive_s=25)], link.now)
    link.run(101)
    assert len(link.sent) == before + 5


def test_handshake_restarts_after_15_seconds_when_peer_lost_session() -> None:
    link, one, two = connected()
    link.run(10)
    two.device.set_peers([], link.now)  # discards all session keys
    two.device.set_peers([one.as_peer(is_found=False)], link.now)
    link.send(one, two, b"lost")
    link.run(14.9)
    link.send(one, two, b"lost too")
    link.run(1)
    link.send(one, two, b"delivered")
    link.run(1)
    assert two.received == [b"delivered"]


def test_endpoint_follows_roaming_peer() -> None:
    link, one, two = connected()
    one.address = ("198.18.7.7", 1234)
    link.send(two, one, b"lost")
    link.send(one, two, b"moved")
    link.run(1)
    link.send(two, one, b"found")
    link.run(1)

    assert one.received == [b"found"]
    assert link.state(two).endpoint == ("198.18.7.7", 1234)


def test_replayed_datagram_is_dropped_and_keeps_endpoint() -> None:
    link, one, two = connected()
    link.send(one, two, b"once")
    link.run(1)
    for _, sender, datagram in list(link.sent):
        if sender is one:
            link.inject(two, datagram, ("198.18.66.66", 666))
    link.run(1)

    assert two.received == [b"once"]
    assert link.state(two).endpoint == one.address
    assert two.device.dropped["replayed"] >= 2


def test_packets_outside_allowed_ips_are_dropped() -> None:
    link, one, two = connected()
    one.device.send([packet(9, two.number, b"not mine")], link.now)
    one.device.send([b"\x60" + packet(1, two.number, b"version 6")[1:]], link.now)
    one.device.send([packet(1, 7, b"nobody")], link.now)
    link.collect()
    link.run(1)

    assert two.received == []
    assert two.device.dropped == {"foreign_source": 1}
    assert one.device.dropped == {"no_peer": 2}


def test_initiation_from_unknown_key_gets_no_response() -> None:
    link = Link(3)
    one, two, three = link.ends
    one.device.set_peers([two.as_peer(is_found=False)], link.now)
    three.device.set_peers([one.as_peer()], link.now)
    link.collect()
    link.run(1)
    assert count(link, RESPONSE) == 0
    assert one.device.dropped == {"unknown_key": 1}

    # With the right address but the wrong public key, mac1 is already invalid.
    wrong = WireGuardPeer(two.device.public_key, inner(1), one.as_peer().endpoint)
    three.device.set_peers([wrong], link.now)
    link.collect()
    link.run(1)
    assert one.device.dropped == {"unknown_key": 1, "mac": 1}


def test_initiation_with_older_timestamp_is_rejected() -> None:
    link, one, two = connected()
    late = Link()
    late.now = link.now - 500
    late.ends[0].device.set_peers([two.as_peer()], late.now)
    ((_, data),) = [(b.address, b.datagrams[0]) for b in late.ends[0].device.take_outgoing()]
    link.run(1)
    link.inject(two, data, one.address)
    assert two.device.dropped == {"replayed": 1}


def test_set_peers_starts_handshake_only_after_a_change() -> None:
    link, one, two = connected()
    before = len(link.sent)
    one.device.set_peers([two.as_peer()], link.now)
    link.collect()
    assert len(link.sent) == before

    two.address = ("198.18.7.7", 1)
    one.device.set_peers([two.as_peer()], link.now)
    link.collect()
    assert len(link.sent) == before + 1
    link.run(1)
    link.send(one, two, b"there you are")
    link.run(1)
    assert two.received == [b"there you are"]


def test_invalid_public_key_does_not_affect_other_peers() -> None:
    link = Link()
    one, two = link.ends
    one.device.set_peers([WireGuardPeer(bytes(32), inner(5)), two.as_peer()], link.now)
    assert [peer.key for peer in one.device.peers(link.now)] == [two.device.public_key]


def initiation_of_unknown_peer(responder: WireGuardPeer) -> bytes:
    sender = Link(1, seed=9).ends[0]
    sender.device.set_peers([responder], 0)
    (burst,) = sender.device.take_outgoing()
    return burst.datagrams[0]


def test_known_peer_connects_with_cookie_under_load() -> None:
    link, one, two = connected()
    three = Link(3, seed=5).ends[2]
    link.ends.append(three)
    initiation = initiation_of_unknown_peer(two.as_peer())

    three.device.set_peers([two.as_peer()], link.now)
    two.device.set_peers([one.as_peer(), three.as_peer(is_found=False)], link.now)
    link.collect()
    for _ in range(60):  # 6 seconds of 1,000 datagrams each
        for host in range(100):
            link.inject(two, initiation, (f"198.18.66.{host}", 666))
        link.run(0.1)
    link.send(three, two, b"through")
    link.run(1)

    assert two.received == [b"through"]
    assert two.device.dropped["unknown_key"] <= 7 * HANDSHAKES_PER_S


@pytest.mark.promise("node-shares")
def test_known_peer_connects_during_a_flood_from_one_address() -> None:
    link, one, two = connected()
    three = Link(3, seed=5).ends[2]
    link.ends.append(three)
    initiation = initiation_of_unknown_peer(two.as_peer())
    two.device.set_peers([one.as_peer(), three.as_peer(is_found=False)], link.now)
    link.run(1.5)

    for port in range(1, 1500):
        link.inject(two, initiation, ("198.18.66.66", port))
    link.run(0.1)
    three.device.set_peers([two.as_peer()], link.now)
    link.send(three, two, b"through")
    link.run(0.5)
    assert two.received == [b"through"]


@given(st.integers(0, 10**6), st.sampled_from([0.0, 0.1, 0.4]))
def test_packets_arrive_at_most_once_and_peers_recover_on_lossy_network(
    seed: int, loss: float
) -> None:
    rng = Random(seed)
    link = Link(3, seed)
    link.loses = lambda: rng.random() < loss
    link.delay_s = lambda: rng.uniform(0.001, 0.5)
    link.introduce()
    sent: dict[End, set[bytes]] = {end: set() for end in link.ends}
    for number in range(150):
        source, destination = rng.sample(link.ends, 2)
        text = b"%d" % number
        sent[destination].add(text)
        link.send(source, destination, text)
        if rng.random() < 0.3 and link.sent:
            _, sender, datagram = rng.choice(link.sent)
            link.inject(rng.choice(link.ends), datagram, sender.address)
        link.run(rng.expovariate(0.5))
    for end in link.ends:
        assert len(end.received) == len(set(end.received))
        assert set(end.received) <= sent[end]

    link.loses = lambda: False
    for _ in range(30):  # a lost session is detected by the lack of replies
        for end in link.ends:
            for other in link.ends:
                if other is not end:
                    link.send(end, other, b"last")
        link.run(1)
    for end in link.ends:
        assert end.received[-2:] == [b"last", b"last"]


@pytest.mark.parametrize("size", [0, 1, 15, 31, 32, 64, 92, 148])
def test_malformed_datagram_is_counted_and_ignored(size: int) -> None:
    link, one, two = connected()
    rng = Random(size)
    for kind in range(6):
        if size:
            junk = bytes([kind]) + rng.randbytes(size - 1)
            link.inject(one, junk, two.address)
            assert sum(one.device.dropped.values()) == kind + 1
    link.send(one, two, b"still here")
    link.run(1)
    assert two.received == [b"still here"]


@pytest.mark.parametrize("is_removed", [True, False])
def test_delayed_datagram_is_dropped_after_peer_removal_or_expiry(*, is_removed: bool) -> None:
    link, one, two = connected()
    link.is_cut = True
    link.send(one, two, b"late")
    _, _, datagram = link.sent[-1]

    if is_removed:
        two.device.set_peers([], link.now)
    else:
        link.run(REJECT_AFTER_S)
    link.inject(two, datagram, one.address)

    assert two.received == []
