"""Ordering of upstream resolvers by their health."""

from __future__ import annotations

from dataplane.dns.upstreams import DOWN_S, UpstreamOrder, Upstreams

A, B = ("192.0.2.1", 53), ("192.0.2.2", 53)


def test_failed_upstream_is_tried_last_until_its_mark_expires() -> None:
    upstreams = Upstreams()
    upstreams.configure((A, B, A))
    assert upstreams.query_order(0.0) == UpstreamOrder((A, B), ())
    upstreams.failed(A, 1.0)
    assert upstreams.query_order(1.0) == UpstreamOrder((B,), (A,))
    assert upstreams.query_order(1.0 + DOWN_S) == UpstreamOrder((A, B), ())


def test_response_marks_failed_upstream_healthy() -> None:
    upstreams = Upstreams()
    upstreams.configure((A, B))
    upstreams.failed(B, 1.0)
    upstreams.answered(B)
    upstreams.answered(A)
    assert upstreams.query_order(1.0) == UpstreamOrder((A, B), ())
