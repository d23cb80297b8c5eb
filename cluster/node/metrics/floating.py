"""Metrics of the floating addresses and of the node's readiness (pure)."""

from __future__ import annotations

from cluster.api.backend.exposition import Metric, MetricKind, metrics_of
from cluster.node.member.floating import FloatingStats
from dataplane.floating.driver import AddressState

FLOATING = metrics_of(
    FloatingStats,
    Metric(
        MetricKind.GAUGE,
        "hivewire_floating_address_state",
        (
            "1 for this node's state for each floating address: `holder`, `standby`, `conflict` or "
            "`unavailable`."
        ),
        lambda s: {
            (address, state.value): int(status.state is state)
            for address, status in s.statuses.items()
            for state in AddressState
        },
        ("address", "state"),
    ),
)
