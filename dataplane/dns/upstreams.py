"""Tracks which upstream DNS resolvers are down, and orders them for each query (pure).

A resolver that is unreachable or does not respond in time is marked down for `DOWN_S`. Resolvers
that are marked down are still queried, after the healthy ones and all at once, so a recovery is
noticed on the next such query. They get only a short timeout, so they do not make queries slow.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

DOWN_S = 5.0
"""Time for which a failed upstream stays marked down. It equals the C library's query timeout."""

Upstream = tuple[str, int]
"""IP address and port of an upstream resolver. A link-local address ends in `%INTERFACE_INDEX`."""
_INDEX_DIGITS_MAX = 9


def socket_address(upstream: Upstream) -> tuple[str, int] | tuple[str, int, int, int]:
    """Return the argument of `socket.connect`. A zone that is not an interface index is ignored."""
    address, port = upstream
    host, _, zone = address.partition("%")
    is_index = zone.isdecimal() and len(zone) <= _INDEX_DIGITS_MAX
    return (host, port, 0, int(zone)) if is_index else (host, port)


@dataclass(frozen=True, slots=True)
class UpstreamOrder:
    """The order in which one query is sent to the upstream resolvers."""

    up: tuple[Upstream, ...]
    """Healthy upstreams, which are tried one after another."""
    down: tuple[Upstream, ...]
    """Upstreams that failed recently, which are tried last and in parallel."""


class Upstreams:
    """The configured upstream resolvers and the health of each."""

    def __init__(self) -> None:
        self._addresses: tuple[Upstream, ...] = ()
        self._down_until: dict[Upstream, float] = {}

    def configure(self, addresses: Sequence[Upstream]) -> None:
        """Set the resolvers, in order of preference. Those that remain keep their health state."""
        if addresses != self._addresses:
            self._addresses = tuple(dict.fromkeys(addresses))
            self._down_until = {u: t for u, t in self._down_until.items() if u in self._addresses}

    def query_order(self, now: float) -> UpstreamOrder:
        """Return the upstreams split into healthy and down, each in configured order.

        Args:
            now: Current time in monotonic seconds.
        """
        down = {u for u, until in self._down_until.items() if now < until}
        return UpstreamOrder(
            tuple(u for u in self._addresses if u not in down),
            tuple(u for u in self._addresses if u in down),
        )

    def failed(self, upstream: Upstream, now: float) -> None:
        """Mark an upstream as down for `DOWN_S`, starting at `now` (monotonic seconds)."""
        self._down_until[upstream] = now + DOWN_S

    def answered(self, upstream: Upstream) -> None:
        """Mark an upstream as healthy because it responded, with any response code."""
        self._down_until.pop(upstream, None)
