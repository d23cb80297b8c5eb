"""Metrics of the session, tasks, network driver and DNS on every node (pure)."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.agent.task_manager import TaskManagerStats
from cluster.api.backend.exposition import Metric, MetricKind
from cluster.dispatch.client import ClientStats
from cluster.model.task import TaskState
from dataplane.dns.server import DnsStats
from dataplane.driver import DriverStats, FilteredPackets, GuestTunnel

SESSION: tuple[Metric[ClientStats], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_session_connected",
        "1 if this node has a session with a manager, otherwise 0.",
        lambda s: int(s.manager is not None),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_session_started_total",
        "Sessions that a manager accepted from this node.",
        lambda s: s.sessions,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_session_failures_total",
        "Sessions with a manager that ended or failed to open.",
        lambda s: s.failures,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_session_statuses_waiting",
        "Task statuses that no manager has acknowledged yet.",
        lambda s: s.statuses_waiting,
    ),
)

WORKER: tuple[Metric[TaskManagerStats], ...] = (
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
        "Network attachments on this node, by state.",
        lambda s: {it: s.guests.get(it, 0) for it in ("pending", "connected", "disconnected")},
        ("state",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_containers_restarting",
        "Standalone containers that have exited and wait for a restart by their policy.",
        lambda s: s.restarting,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_worker_adopted_total",
        "Tasks that were already running when the daemon started.",
        lambda s: s.adopted,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_worker_drains_total",
        "Tasks removed from load balancing before they were stopped.",
        lambda s: s.drains,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_worker_drains_timed_out_total",
        "Tasks stopped before all nodes had confirmed their removal from load balancing.",
        lambda s: s.drains_timed_out,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_worker_plans_total",
        "Times that this node applied its desired network state (plan).",
        lambda s: s.plan.plans,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_worker_plan_failures_total",
        "Attempts to apply the desired network state that failed fully or partly. They are "
        "retried.",
        lambda s: s.plan.failures,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_plan_apply_seconds",
        "Duration of the last application of the desired network state.",
        lambda s: s.plan.last_apply_ms / 1000,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_records_published",
        "Gossip records, such as task addresses, that this node publishes to other nodes.",
        lambda s: s.plan.records,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_worker_records_refused_total",
        (
            "Gossip records, such as task addresses, that this node failed to publish because "
            "its own gossip component rejected them."
        ),
        lambda s: s.plan.refused,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_restricted_ports",
        "Published ports that this node serves only at certain addresses or to certain clients.",
        lambda s: s.plan.restricted_ports,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_records_malformed",
        "Gossip records from other nodes that cannot be decoded.",
        lambda s: s.plan.malformed,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_records_unsigned",
        (
            "Gossip records from other nodes that claim an address or name without a valid "
            "signature from the managers."
        ),
        lambda s: s.plan.unsigned,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_conflicts",
        "IP addresses, DNS names, VIPs and ports that more than one gossip record claims.",
        lambda s: s.plan.conflicts,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_tasks_ipv4_only",
        "Tasks on dual-stack networks that have no AAAA records, because they listen on a port "
        "only over IPv4.",
        lambda s: s.plan.ipv4_only,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_sandboxes_broken",
        "Task network namespaces that could not be configured.",
        lambda s: s.plan.broken,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_live_nodes",
        "Other nodes that the data plane considers reachable.",
        lambda s: s.plan.live_nodes,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_worker_client_ip_balancers",
        "VIPs and published ports on this node that select a replica by the client's address.",
        lambda s: s.plan.sticky,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_policy_tasks",
        "Tasks on this node that have an access policy.",
        lambda s: s.plan.restricted,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_policy_start_timeouts_total",
        "Tasks that started before all nodes had confirmed that their access policies know them.",
        lambda s: s.plan.start_timeouts,
    ),
)

FILTERS: tuple[Metric[FilteredPackets], ...] = (
    Metric(
        MetricKind.COUNTER,
        "hivewire_policy_denied_packets_total",
        "Packets that the access policy of a task on this node refused or dropped.",
        lambda s: dict(s.denied),
        ("task",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_policy_spoofed_packets_total",
        "Packets that were dropped because a task on this node sent them from another address.",
        lambda s: dict(s.spoofed),
        ("network",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_port_denied_packets_total",
        "Packets that the kernel dropped because their sender is outside a published port's source "
        "ranges. The proxy counts its own under `hivewire_proxy_failures_total`.",
        lambda s: dict(s.restricted),
        ("port",),
    ),
)

DRIVER: tuple[Metric[DriverStats], ...] = (
    Metric(
        MetricKind.COUNTER,
        "hivewire_driver_applications_total",
        "Times that the network driver reconciled the kernel with the desired state.",
        lambda s: s.applications,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_driver_operations_total",
        "Changes that the network driver made to the kernel's state.",
        lambda s: s.operations,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_driver_failures_total",
        "Network changes that the kernel rejected.",
        lambda s: s.failures,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_driver_observations_total",
        "Times that the network driver read the current state from the kernel.",
        lambda s: s.observations,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_driver_apply_seconds",
        "Duration of the network driver's last reconciliation.",
        lambda s: s.last_apply_ms / 1000,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_driver_flushed_flows_total",
        "Conntrack deletion requests. Each one makes the kernel scan the whole table.",
        lambda s: s.flushed_flows,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_driver_dropped_flows_total",
        "Conntrack deletions for removed endpoints that were skipped because too many were "
        "pending.",
        lambda s: s.dropped,
    ),
)

DNS: tuple[Metric[DnsStats], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_dns_sandboxes",
        "Task network namespaces in which the embedded DNS server (127.0.0.11) listens.",
        lambda s: s.sandboxes,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dns_queries_total",
        "DNS queries received from tasks.",
        lambda s: s.queries,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dns_answered_total",
        "DNS queries answered from the cluster's own records.",
        lambda s: s.answered,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dns_forwarded_total",
        "DNS queries forwarded to upstream resolvers.",
        lambda s: s.forwarded,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dns_malformed_total",
        "Packets that were not valid DNS queries.",
        lambda s: s.malformed,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dns_upstream_failures_total",
        "Failed DNS exchanges with an upstream resolver.",
        lambda s: s.upstream_failures,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_dns_in_flight",
        "Forwarded DNS queries that are waiting for a response.",
        lambda s: s.in_flight,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dhcp_replies_total",
        "DHCP replies sent to attached VMs.",
        lambda s: s.dhcp_replies,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dhcp_malformed_total",
        "Packets from attached VMs that were not valid DHCP requests.",
        lambda s: s.dhcp_malformed,
    ),
)

GUEST_TUNNELS: tuple[Metric[Mapping[str, GuestTunnel]], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_attachment_handshake_timestamp_seconds",
        "Unix time of the latest handshake with each WireGuard attachment, or 0 if there was none.",
        lambda s: {name: it.peer.handshake_at or 0 for name, it in s.items()},
        ("attachment",),
    ),
)
