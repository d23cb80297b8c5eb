"""Metrics of disk, conntrack and neighbor table usage, and of shortages of these (pure)."""

from __future__ import annotations

from cluster.api.backend.exposition import Metric, MetricKind, metrics_of
from cluster.model.node import Condition
from cluster.node.member.conditions import ConditionStats

CONDITIONS = metrics_of(
    ConditionStats,
    Metric(
        MetricKind.GAUGE,
        "hivewire_node_condition",
        "1 while this node reports `DiskPressure`, `ConntrackPressure` or `NeighborPressure`.",
        lambda s: {it.value: int(it in s.conditions) for it in Condition},
        ("condition",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_node_resource_used",
        (
            "Amount in use, by resource: `disk_bytes` (including reserved blocks) and "
            "`disk_inodes` on the data root's file system, and `conntrack_entries` and "
            "`neighbor_entries` in the kernel's tables."
        ),
        lambda s: {it.resource.value: it.used for it in s.samples if it.limit},
        ("resource",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_node_resource_limit",
        "Limit of each resource in `hivewire_node_resource_used`. Unlimited resources are omitted "
        "from both.",
        lambda s: {it.resource.value: it.limit for it in s.samples if it.limit},
        ("resource",),
    ),
)
