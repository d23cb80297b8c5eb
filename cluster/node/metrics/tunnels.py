"""Metrics of the WireGuard tunnels of encrypted networks (pure).

Every node exports series for each of its peers, so their number is capped to avoid quadratic
growth.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from cluster.api.backend.exposition import Metric, MetricKind, metrics_of
from cluster.api.backend.local_node import LocalTunnels
from dataplane.driver import Tunnel

NODES_MAX = 200
"""Maximum number of WireGuard peers that get their own Prometheus series, in order of node ID."""
_LABELS = ("node", "hostname")


def _each(
    read: Callable[[Tunnel], float],
) -> Callable[[LocalTunnels], dict[tuple[str, str], float]]:
    def read_all(tunnels: LocalTunnels) -> dict[tuple[str, str], float]:
        found = islice(tunnels.by_node.items(), NODES_MAX)
        return {(node, tunnels.names[node]): read(tunnel) for node, tunnel in found}

    return read_all


TUNNELS = metrics_of(
    LocalTunnels,
    Metric(
        MetricKind.GAUGE,
        "hivewire_tunnel_nodes",
        "Nodes that share an encrypted network with this node: `answered` (a WireGuard handshake "
        "has succeeded) or `silent` (none has: UDP port 7947 is blocked, or the peer has new "
        "keys).",
        lambda s: {
            "answered": sum(t.handshake_at is not None for t in s.by_node.values()),
            "silent": sum(t.handshake_at is None for t in s.by_node.values()),
        },
        ("state",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_tunnel_last_handshake_timestamp_seconds",
        "Time of the last WireGuard handshake with a node, as Unix time, or 0 if there was none.",
        _each(lambda tunnel: round(tunnel.handshake_at or 0)),
        _LABELS,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_tunnel_received_bytes_total",
        "Bytes received from a node through its tunnel, including WireGuard headers.",
        _each(lambda tunnel: tunnel.received_bytes),
        _LABELS,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_tunnel_sent_bytes_total",
        "Bytes sent to a node through its tunnel, including WireGuard headers and handshakes.",
        _each(lambda tunnel: tunnel.sent_bytes),
        _LABELS,
    ),
)
