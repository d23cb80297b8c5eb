"""Broadcast queues: priorities, transmit limits and the size limit."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.queues import OWNER_MAX, QUEUE_MAX, Priority, Queues


def test_own_updates_are_sent_before_older_relayed_ones() -> None:
    queues = Queues()
    queues.put("net", Priority.RELAYED_RECORD, "r", b"relayed", packets=2)
    queues.put("net", Priority.OWN_RECORD, "o", b"own", packets=2)
    queues.put("_nodes", Priority.OWN_SUSPECT, "a", b"suspect", packets=2)

    assert queues.take(100, {"net", "_nodes"}) == [b"suspect", b"own", b"relayed"]


def test_least_transmitted_update_is_sent_first_until_its_limit() -> None:
    queues = Queues()
    queues.put("net", Priority.OWN_RECORD, "a", b"a", packets=2)
    assert queues.take(1, {"net"}) == [b"a"]
    queues.put("net", Priority.OWN_RECORD, "b", b"b", packets=1)

    assert queues.take(1, {"net"}) == [b"b"]
    assert queues.take(1, {"net"}) == [b"a"]
    assert queues.take(1, {"net"}) == []
    assert not queues.has("net")


def test_newer_update_replaces_queued_one_with_same_name() -> None:
    queues = Queues()
    for number in range(1000):
        queues.put("net", Priority.OWN_RECORD, "name", b"%d" % number, packets=3)

    assert len(queues) == 1
    assert queues.take(100, {"net"}) == [b"999"]


def test_updates_are_taken_only_from_requested_scopes() -> None:
    queues = Queues()
    queues.put("net", Priority.OWN_RECORD, "a", b"a", packets=1)
    queues.put("other", Priority.OWN_RECORD, "b", b"b", packets=1)

    assert queues.take(100, {"net"}) == [b"a"]
    queues.forget("other")
    assert len(queues) == 0


def test_update_stays_queued_when_it_does_not_fit() -> None:
    queues = Queues()
    queues.put("net", Priority.OWN_RECORD, "a", b"a" * 50, packets=1)
    queues.put("net", Priority.OWN_RECORD, "b", b"b" * 5, packets=1)

    assert queues.take(10, {"net"}) == [b"b" * 5]
    assert queues.take(50, {"net"}) == [b"a" * 50]


def test_overflow_drops_oldest_relayed_update_and_keeps_own() -> None:
    queues = Queues()
    queues.put("net", Priority.OWN_RECORD, "own", b"own", packets=1)
    for number in range(QUEUE_MAX + 10):
        queues.put("net", Priority.RELAYED_RECORD, number, b"%d" % number, packets=1)

    assert len(queues) == QUEUE_MAX
    assert queues.dropped == 11
    assert queues.take(5, {"net"}) == [b"own", b"11"]


@pytest.mark.promise("daemon-shares")
def test_relayed_records_of_one_node_have_a_share_across_scopes() -> None:
    queues, relayed = Queues(), Priority.RELAYED_RECORD
    queues.put("net", relayed, "first", b"modest", packets=1, owner="b")
    for number in range(2 * QUEUE_MAX):
        queues.put(f"net{number % 8}", relayed, number, b"x", packets=1, owner="z")

    assert len(queues) == 1 + OWNER_MAX
    assert queues.take(100, {"net", "net0"})[0] == b"modest"
    queues.put("new", relayed, "later", b"again", packets=1, owner="z")
    assert queues.has("new")


@given(
    st.lists(st.tuples(st.sampled_from(Priority), st.integers(1, 60)), max_size=40),
    st.integers(0, 200),
)
def test_taken_updates_never_exceed_capacity(
    puts: list[tuple[Priority, int]], capacity_bytes: int
) -> None:
    queues = Queues()
    for number, (priority, size) in enumerate(puts):
        queues.put("net", priority, number, b"x" * size, packets=2)

    assert sum(map(len, queues.take(capacity_bytes, {"net"}))) <= capacity_bytes
