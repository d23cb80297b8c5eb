"""Metrics of the floating addresses and of the node's readiness (pure)."""

from __future__ import annotations

from cluster.api.backend.exposition import Metric, MetricKind
from cluster.node.member.floating import FloatingStats
from dataplane.floating.driver import AddressState

FLOATING: tuple[Metric[FloatingStats], ...] = (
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
    Metric(
        MetricKind.COUNTER,
        "hivewire_floating_takeovers_total",
        "Floating addresses that this node has taken in an election.",
        lambda s: s.takeovers,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_floating_hook_failures_total",
        "Failed runs of the `--address-hook` program.",
        lambda s: s.hook_failures,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_node_ready",
        "1 if `/ready` tells external load balancers to use this node, otherwise 0.",
        lambda s: int(s.is_ready),
    ),
)
