"""Who has to give way when there are too many connections."""

from __future__ import annotations

import socket

import pytest

from gossip.connections import AcceptQueue, ConnectionLimit


@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_connection_that_is_served_is_not_closed_with_the_queue(*, has_begun: bool) -> None:
    """Its number would be another socket's, while the event loop still reads it."""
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


def test_the_oldest_of_whoever_holds_most_gives_way() -> None:
    limit = ConnectionLimit[int](4)
    assert [limit.add("greedy", number) for number in range(3)] == [None] * 3
    assert limit.add("modest", 3) is None
    assert limit.add("another", 4) == 0
    assert limit.add("greedy", 5) == 1
    assert len(limit) == 4


def test_among_equals_the_oldest_gives_way() -> None:
    limit = ConnectionLimit[int](3)
    assert [limit.add(f"host {number}", number) for number in range(6)] == [None] * 3 + [0, 1, 2]


def test_one_holder_has_no_more_than_his_share() -> None:
    limit = ConnectionLimit[int](10, per_holder_max=2)
    assert [limit.add("greedy", number) for number in range(4)] == [None, None, 0, 1]
    assert len(limit) == 2


def test_a_connection_that_ended_is_not_counted() -> None:
    limit = ConnectionLimit[int](1)
    limit.add("a", 1)
    limit.remove("a", 1)
    assert len(limit) == 0
    assert limit.add("b", 2) is None
    assert limit.add("b", 3) == 2
    limit.remove("b", 2)  # it gave way already
    assert len(limit) == 1
