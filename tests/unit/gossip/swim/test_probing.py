"""Direct and indirect probes, relaying, and the local health score."""

from collections.abc import Callable

import pytest

from gossip.keys import PacketHeader, node_tag
from gossip.messages import Nack, Ping, PingRequest
from tests.unit.gossip.detecting import CONFIG, Bench
from tests.unit.gossip.pair import address


def _other(name: str) -> str:
    return "c" if name == "b" else "b"


def test_probe_succeeds_when_acked() -> None:
    bench = Bench("b")
    name, ping = bench.start_probe()
    bench.ack(ping.sequence, name)
    bench.run_until(1.9)

    assert bench.failures == []
    assert bench.answered == ["b"]
    assert bench.prober.health == 0


def test_probe_fails_after_indirect_probes_when_not_acked() -> None:
    bench = Bench("bcd")
    name, _ = bench.start_probe()
    bench.run_until(bench.now + 0.99)
    requests = bench.requests()
    assert set(requests) == {"b", "c", "d"} - {name}
    assert all(request.target == name for request in requests.values())
    bench.run_until(bench.now + 1.0)

    assert bench.failures == [name]
    assert bench.prober.health == 1  # no nacks from either relay, so the fault may be local


@pytest.mark.parametrize(("nacks", "health"), [(2, 0), (1, 1)])
def test_local_health_is_unaffected_when_all_relays_nack(nacks: int, health: int) -> None:
    bench = Bench("bcd")
    name, ping = bench.start_probe()
    bench.run_until(bench.now + 0.9)
    for relay_node in sorted(bench.requests())[:nacks]:
        bench.prober.handle_nack(Nack(ping.sequence), bench.core.members.known(relay_node))
    bench.run_until(bench.now + 1.0)

    assert bench.failures == [name]
    assert bench.prober.health == health


def test_probe_sequence_numbers_are_unpredictable() -> None:
    """Otherwise a malicious suspect could send acks before it receives the pings."""
    bench = Bench("b")
    name, first = bench.start_probe()
    bench.ack(first.sequence, name)
    _, second = bench.next_probe()

    assert abs(second.sequence - first.sequence) > 1000


def test_suspect_flag_in_ping_worsens_local_health_once_per_interval() -> None:
    bench = Bench("b")
    bench.suspect("b")
    _, ping = bench.start_probe()
    assert ping.is_suspect
    for _ in range(5):
        bench.prober.handle_ping(ping, bench.core.members.known("b"), address("b"), now=5.0)

    assert bench.prober.health == 1


def test_local_health_is_bounded_and_scales_interval_and_timeout() -> None:
    bench = Bench("bcd")
    for second in range(-200, 0, 10):
        bench.prober.handle_ping(
            Ping(1, True), bench.core.members.known("b"), address("b"), now=second
        )
    bench.sent()
    assert bench.prober.health == 7
    bench.start_probe()
    bench.run_until(bench.now + 8 * CONFIG.probe_timeout_s - 0.01)
    assert not bench.requests()
    bench.run_until(bench.now + 8 * CONFIG.probe_timeout_s)
    assert len(bench.requests()) == 2
    bench.run_until(bench.now + 8 * CONFIG.probe_interval_s - 0.01)
    assert bench.failures == []
    bench.run_until(bench.now + 8 * CONFIG.probe_interval_s)

    assert len(bench.failures) == 1
    assert bench.prober.health == 7


@pytest.mark.parametrize(
    ("round_trip_s", "wait_s"), [(0.0001, 0.05), (0.02, 0.08), (0.1, 0.4), (0.3, 0.5)]
)
def test_indirect_probes_start_after_four_round_trip_times(
    round_trip_s: float, wait_s: float
) -> None:
    bench = Bench("bc")
    for name in "bc":
        bench.reachability.measured(name, round_trip_s)
    bench.start_probe()
    bench.run_until(bench.now + wait_s - 0.001)
    assert not bench.requests()
    bench.run_until(bench.now + wait_s)

    assert len(bench.requests()) == 1


def test_probe_succeeds_when_acked_through_relay() -> None:
    bench = Bench("bcd")
    bench.start_probe()
    bench.run_until(bench.now + 0.5)
    bench.ack_through(next(iter(bench.requests().values())))
    bench.run_until(bench.now + 1.0)

    assert bench.failures == []
    assert bench.core.counters.probes_relayed == 1


LIES: tuple[Callable[[Bench, str, Ping], None], ...] = (
    lambda bench, name, ping: bench.ack(ping.sequence, _other(name)),
    lambda bench, name, ping: bench.ack(ping.sequence ^ 1, name),
)


@pytest.mark.parametrize("lie", LIES)
def test_ack_is_ignored_with_wrong_sender_or_sequence(
    lie: Callable[[Bench, str, Ping], None],
) -> None:
    bench = Bench("bcd")
    name, ping = bench.start_probe()
    lie(bench, name, ping)
    bench.run_until(bench.now + 1.0)

    assert bench.failures == [name]


def test_member_is_relay_only_until_it_acks_directly() -> None:
    bench = Bench("bcd")
    ridden: list[str] = []
    bench.prober.on_probe = lambda name, _now: ridden.append(name)
    target, ping = bench.start_probe()
    name = target
    for _ in range(5):  # the same member is probed repeatedly
        bench.run_until(bench.now + 0.6)
        bench.ack_through(next(iter(bench.requests().values())))
        name, ping = bench.next_probe()
        assert name == target or bench.paths
    assert bench.paths == [(target, True)]
    assert ridden[:-1] == [target], "nothing is piggybacked on probes that may be lost"
    assert bench.reachability.relay_only() == 1
    while name != target:
        bench.ack(ping.sequence, name)
        name, ping = bench.next_probe()
    bench.ack(ping.sequence, name, after_s=0.7)  # late, but direct
    bench.next_probe()

    assert bench.paths == [(target, True), (target, False)]
    assert bench.failures == []


def test_probe_is_extended_by_local_stall() -> None:
    bench = Bench("b")
    bench.start_probe()
    bench.core.lag.note(bench.now + 0.5, now=bench.now + 10.5)
    bench.timers.fire(bench.now + 10.5)
    bench.run_until(bench.now + 10.99)
    assert bench.failures == []
    bench.run_until(bench.now + 11.0)

    assert bench.failures == ["b"]


def test_suspect_is_pinged_eight_times_before_timeout() -> None:
    """Four of the probes are also sent through relays."""
    bench = Bench("bcdefgh")
    for reporter in ("me", "c", "d"):
        bench.suspect("b", reporter)
    bench.prober.check("b", now=0.0)
    bench.prober.check("b", now=0.0)
    bench.run_until(3.99)
    batch = bench.sent()

    assert sum(isinstance(message, Ping) for message, _ in batch) == 8
    assert sum(isinstance(message, PingRequest) for message, _ in batch) >= 4 * 3
    bench.run_until(4.0)
    bench.assert_only_death("b", 4.0)


def _request(bench: Bench, target: str, requester: str, now: float = 0.0) -> int:
    """Deliver a ping request from `requester`, and return the number of forwarded packets."""
    request = PingRequest(77, target, b"sealed")
    bench.prober.handle_ping_request(request, bench.core.members.known(requester), now=now)
    forwarded, bench.outbox.forwarded = bench.outbox.forwarded, []
    return len(forwarded)


def _forward(bench: Bench, sender: str, receiver: str) -> list[tuple[bytes, tuple[str, int]]]:
    header = PacketHeader(node_tag(sender), node_tag(receiver), b"", 1)
    bench.prober.forward(b"answer", header)
    forwarded, bench.outbox.forwarded = bench.outbox.forwarded, []
    return forwarded


def test_relay_forwards_reply_or_sends_nack() -> None:
    bench = Bench("bcd")
    assert _request(bench, "b", "c") == 1
    assert _forward(bench, "b", "c") == [(b"answer", address("c"))]
    bench.run_until(CONFIG.probe_timeout_s)
    assert bench.sent() == []
    assert _request(bench, "b", "d", now=1.0) == 1
    bench.run_until(1.0 + 0.8 * CONFIG.probe_timeout_s)
    assert bench.sent() == [(Nack(77), address("d"))]

    # A slow requester may wait much longer than the relay's own timeout.
    assert _forward(bench, "b", "d") == [(b"answer", address("d"))]
    bench.run_until(10.0)
    assert _forward(bench, "b", "d") == []


def test_relay_forwards_nothing_without_request_or_to_unlisted_node() -> None:
    bench = Bench("bcd")
    assert _request(bench, "x", "c") == 0
    assert _request(bench, "b", "c") == 1
    for sender, receiver in ("bd", "dc", "xb", "bx", "xy"):
        assert _forward(bench, sender, receiver) == []


def test_relay_forwards_limited_packets_per_request() -> None:
    bench = Bench("bc")
    _request(bench, "b", "c")

    assert sum(len(_forward(bench, *ends)) for ends in ("bc", "cb") * 10) == 8


@pytest.mark.promise("daemon-shares")
def test_relay_requests_are_limited_per_requester_and_in_total() -> None:
    names = "bcdefgh"
    bench = Bench(names)
    asked = {n: sum(_request(bench, "b", n) for _ in range(1000)) for n in names[1:]}
    assert asked == {"c": 64, "d": 64, "e": 64, "f": 64, "g": 0, "h": 0}
    bench.run_until(10.0)

    assert _request(bench, "b", "g", now=10.0) == 1
