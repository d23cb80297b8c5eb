"""Metrics of the session, tasks, network driver and DNS on every node (pure)."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.agent.task_manager import TaskManagerStats
from cluster.api.backend.exposition import Metric, MetricKind, metrics_of
from cluster.dispatch.client import ClientStats
from cluster.model.task import TaskState
from dataplane.dns.server import DnsStats
from dataplane.driver import DriverStats, FilteredPackets, GuestTunnel

SESSION = metrics_of(
    ClientStats,
    Metric(
        MetricKind.GAUGE,
        "hivewire_session_connected",
        "1 if this node has a session with a manager, otherwise 0.",
        lambda s: int(s.manager is not None),
    ),
)

WORKER = metrics_of(
    TaskManagerStats,
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_tasks",
        "Tasks assigned to this node, by state.",
        lambda s: {state.name.lower(): s.tasks.get(state, 0) for state in TaskState},
        ("state",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_attachments",
        "Guests on this node, by state.",
        lambda s: {it: s.guests.get(it, 0) for it in ("pending", "connected", "disconnected")},
        ("state",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_plan_apply_seconds",
        "Duration of the last application of the desired network state.",
        lambda s: s.plan.last_apply_ms / 1000,
    ),
)

FILTERS = metrics_of(FilteredPackets)

DRIVER = metrics_of(
    DriverStats,
    Metric(
        MetricKind.GAUGE,
        "hivewire_driver_apply_seconds",
        "Duration of the network driver's last reconciliation.",
        lambda s: s.last_apply_ms / 1000,
    ),
)

DNS = metrics_of(DnsStats)

GUEST_TUNNELS: tuple[Metric[Mapping[str, GuestTunnel]], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_attachment_handshake_timestamp_seconds",
        "Unix time of the latest handshake with each WireGuard guest, or 0 if there was none.",
        lambda s: {name: it.peer.handshake_at or 0 for name, it in s.items()},
        ("attachment",),
    ),
)
