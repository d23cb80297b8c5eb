"""Metrics of every node: session, tasks, data plane, conditions and tunnels."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import islice

from cluster.agent.task_manager import TaskManagerStats
from cluster.api.backend.exposition import Metric, MetricKind, metrics_of
from cluster.api.backend.local_node import LocalTunnels
from cluster.dispatch.client import ClientStats
from cluster.model.node import Condition, Severity
from cluster.model.problems import KINDS, Problem
from cluster.model.task import TaskState
from cluster.node.member.conditions import ConditionStats
from cluster.node.member.floating import FloatingStats
from dataplane.dns.server import DnsStats
from dataplane.driver import DriverStats, FilteredPackets, GuestTunnel, Tunnel
from dataplane.floating.driver import AddressState

NODES_MAX = 200
"""Maximum number of WireGuard peers that get their own Prometheus series, in order of node ID.

Every node exports series for each of its peers, so their total would grow quadratically.
"""
_TUNNEL_LABELS = ("node", "hostname")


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


def _problems(problems: Sequence[Problem]) -> dict[tuple[str, str], float]:
    found = Counter(it.kind for it in problems)
    kinds = (it for it in KINDS.values() if it.severity is not Severity.OK and not it.check)
    return {(str(kind.code), kind.severity.value): found[kind.code] for kind in kinds}


PROBLEMS: tuple[Metric[Sequence[Problem]], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_problems",
        "Problems that `hivewire doctor` lists on this node. A manager knows those of all nodes.",
        _problems,
        ("kind", "severity"),
    ),
)

CONDITIONS = metrics_of(
    ConditionStats,
    Metric(
        MetricKind.GAUGE,
        "hivewire_node_condition",
        "1 while this node reports a resource shortage, such as `DiskPressure`.",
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


def _each_tunnel(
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
        _each_tunnel(lambda tunnel: round(tunnel.handshake_at or 0)),
        _TUNNEL_LABELS,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_tunnel_received_bytes_total",
        "Bytes received from a node through its tunnel, including WireGuard headers.",
        _each_tunnel(lambda tunnel: tunnel.received_bytes),
        _TUNNEL_LABELS,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_tunnel_sent_bytes_total",
        "Bytes sent to a node through its tunnel, including WireGuard headers and handshakes.",
        _each_tunnel(lambda tunnel: tunnel.sent_bytes),
        _TUNNEL_LABELS,
    ),
)
