"""Metrics of the tunnels of encrypted networks (pure).

There are values for each node at the other end, so their number is limited: a scraper reads them
from every node.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from cluster.api.backend.exposition import Metric, MetricKind
from cluster.api.backend.local_node import LocalTunnels
from dataplane.driver import Tunnel

NODES_MAX = 200
"""That have values of their own: the first by id."""
_LABELS = ("node", "hostname")


def _each(
    read: Callable[[Tunnel], float],
) -> Callable[[LocalTunnels], dict[tuple[str, str], float]]:
    def read_all(tunnels: LocalTunnels) -> dict[tuple[str, str], float]:
        found = islice(tunnels.by_node.items(), NODES_MAX)
        return {(node, tunnels.names[node]): read(tunnel) for node, tunnel in found}

    return read_all


TUNNELS: tuple[Metric[LocalTunnels], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_tunnel_nodes",
        "Nodes that share an encrypted network with this one: answered, or silent (no handshake "
        "with them, ever: UDP port 7947 is blocked, or their daemon has just got new keys).",
        lambda s: {
            "answered": sum(t.handshake_at is not None for t in s.by_node.values()),
            "silent": sum(t.handshake_at is None for t in s.by_node.values()),
        },
        ("state",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_tunnel_last_handshake_timestamp_seconds",
        "When this node and another last agreed on keys, as Unix time; 0: never.",
        _each(lambda tunnel: round(tunnel.handshake_at or 0)),
        _LABELS,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_tunnel_received_bytes_total",
        "Bytes that came through the tunnel from a node, with WireGuard's headers.",
        _each(lambda tunnel: tunnel.received_bytes),
        _LABELS,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_tunnel_sent_bytes_total",
        "Bytes sent to a node through its tunnel, with WireGuard's headers and handshakes.",
        _each(lambda tunnel: tunnel.sent_bytes),
        _LABELS,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_tunnel_by_kernel",
        "1 where the kernel encrypts, 0 where a process of hivewire does: much slower.",
        lambda s: int(s.is_kernel),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_tunnel_dropped_total",
        "Packets and datagrams that this process dropped, by reason; the kernel tells of none.",
        lambda s: dict(s.dropped),
        ("reason",),
    ),
)
