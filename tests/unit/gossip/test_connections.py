"""Ownership and eviction of connections in `AcceptQueue` and `ConnectionLimit`."""

import socket

import pytest

from gossip.connections import AcceptQueue, ConnectionLimit, source_network


@pytest.mark.parametrize("has_begun", [False, True])
async def test_claimed_connection_stays_open_when_queue_closes(*, has_begun: bool) -> None:
    """Otherwise its file descriptor could be reused while the event loop still reads from it."""
    listener = socket.socket()
    listener.bind(("127.0.0.1", 0))
    listener.setblocking(False)
    queue = AcceptQueue(listener, waiting_max=8, defer_accept_s=1.0)
    with socket.create_connection(listener.getsockname()) as client:
        client.send(b"hello")
        accepted, _ = await queue.accept()
        if has_begun:
            queue.claim(accepted)
        queue.close()
        assert (accepted.fileno() >= 0) == has_begun
        accepted.close()


def test_limit_evicts_oldest_connection_of_largest_holder() -> None:
    limit = ConnectionLimit[int](4)
    assert [limit.add("greedy", number) for number in range(3)] == [None] * 3
    assert limit.add("modest", 3) is None
    assert limit.add("another", 4) == 0
    assert limit.add("greedy", 5) == 1
    assert len(limit) == 4


def test_limit_evicts_oldest_connection_when_holders_are_equal() -> None:
    limit = ConnectionLimit[int](3)
    assert [limit.add(f"host {number}", number) for number in range(6)] == [None] * 3 + [0, 1, 2]


@pytest.mark.promise("daemon-shares")
def test_limit_per_holder_is_enforced() -> None:
    limit = ConnectionLimit[int](10, per_holder_max=2)
    assert [limit.add("greedy", number) for number in range(4)] == [None, None, 0, 1]
    assert len(limit) == 2


def test_removed_connection_is_not_counted() -> None:
    limit = ConnectionLimit[int](1)
    limit.add("a", 1)
    limit.remove("a", 1)
    assert len(limit) == 0
    assert limit.add("b", 2) is None
    assert limit.add("b", 3) == 2
    limit.remove("b", 2)  # already evicted
    assert len(limit) == 1


@pytest.mark.promise("daemon-shares")
@pytest.mark.parametrize("flood", ["2001:db8:bad::{:x}", "fe80::{:x}%eth0", "2001:db8::bad"])
def test_ipv6_flood_evicts_and_delays_only_itself(flood: str) -> None:
    """The flood rotates through its /64, or comes from one address in the cluster's own /64."""
    limit = ConnectionLimit[str](8)
    for node in ("2001:db8::1", "2001:db8::2", "::ffff:192.0.2.1"):
        limit.add(node, "node")
    assert "node" not in [limit.add(flood.format(n), f"flood {n}") for n in range(100)]
    assert [limit.take()[1] for _ in range(5)].count("node") == 3


def test_source_network_is_the_ipv6_prefix_or_the_holder_itself() -> None:
    assert source_network("2001:db8::1") == source_network("2001:db8::2")
    assert source_network("2001:db8::1") != source_network("2001:db8:0:1::1")
    assert source_network("::ffff:192.0.2.1") != source_network("::ffff:192.0.2.2")
    assert [source_network(it) for it in ("192.0.2.1", "no:de", "")] == ["192.0.2.1", "no:de", ""]
