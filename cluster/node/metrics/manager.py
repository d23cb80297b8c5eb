"""Metrics of Raft, the control port, node sessions and the cluster state (pure)."""

from __future__ import annotations

from collections import Counter

from cluster.api.backend.exposition import Metric, MetricKind
from cluster.consensus.node import NodeStats
from cluster.dispatch.listener import PortStats
from cluster.dispatch.sessions.server import ServerStats
from cluster.model.conditions import Condition
from cluster.model.node import NodeState, current_conditions
from cluster.model.service import RestartCondition
from cluster.model.task import TaskState
from cluster.state.local_images import copies_wanted, images_in_use, live_copies
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS


def _nodes(state: Snapshot) -> dict[str, float]:
    found = Counter(node.state for node in state.nodes.values())
    return {node_state.value: found[node_state] for node_state in NodeState}


def _conditions(state: Snapshot) -> dict[str, float]:
    found = Counter(it for node in state.nodes.values() for it in current_conditions(node))
    return {condition.value: found[condition] for condition in Condition}


def _tasks(state: Snapshot) -> dict[str, float]:
    found = Counter(task.status.state for task in state.tasks.values())
    return {task_state.name.lower(): found[task_state] for task_state in TaskState}


def _degraded(state: Snapshot) -> int:
    up = {node.id for node in state.nodes.values() if node.state is not NodeState.DOWN}
    count = 0
    for service in state.services.values():
        tasks = state.tasks.by_service.get(service.id, NO_TASKS).values()
        current = [task for task in tasks if task.desired_state <= TaskState.RUNNING]
        may_end = service.spec.task.restart.condition is not RestartCondition.ANY
        healthy = sum(
            (task.status.state is TaskState.RUNNING and task.node in up)
            or (task.status.state is TaskState.COMPLETE and may_end)
            for task in current
        )
        reachable = sum(task.node in up for task in current)
        desired = reachable if service.spec.mode.is_global else service.spec.replicas
        count += healthy < desired and not service.spec.mode.is_job
    return count


RAFT: tuple[Metric[NodeStats], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_leader",
        "1 if this manager is the Raft leader, otherwise 0.",
        lambda s: int(s.is_leader),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_leader_known",
        "1 if this manager knows the current Raft leader, otherwise 0.",
        lambda s: int(s.leader_id is not None),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_members",
        "Voting managers in this manager's Raft configuration.",
        lambda s: s.members,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_term",
        "Current Raft term. Continuous growth indicates repeated elections.",
        lambda s: s.core.term,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_commit_index",
        "Index of the last Raft log entry known to be committed.",
        lambda s: s.core.commit_index,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_applied_index",
        "Index of the last Raft log entry applied to this manager's state.",
        lambda s: s.core.applied_index,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_snapshot_index",
        "Index of the last entry in the Raft snapshot on disk, or 0 if there is no snapshot.",
        lambda s: s.core.snapshot_index,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_log_entries",
        "Entries in the Raft log on disk.",
        lambda s: s.core.log_entries,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_log_bytes",
        "Total size of the entries in the Raft log on disk.",
        lambda s: s.core.log_bytes,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_raft_syncs_total",
        "Times that the Raft log was flushed to disk.",
        lambda s: s.core.syncs,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_raft_sync_seconds_total",
        "Time spent flushing the Raft log to disk.",
        lambda s: s.core.sync_seconds,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_raft_elections_won_total",
        "Elections that this manager won.",
        lambda s: s.core.elections_won,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_raft_prevotes_started_total",
        "Raft pre-vote rounds started by this manager.",
        lambda s: s.core.prevotes_started,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_raft_snapshots_installed_total",
        "Snapshots received from the leader because this manager was behind the compacted log.",
        lambda s: s.core.snapshots_installed,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_sessions",
        "Outbound (`out`) and inbound (`in`) Raft connections with other managers.",
        lambda s: {"out": len(s.mesh.sessions_out), "in": len(s.mesh.sessions_in)},
        ("direction",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_raft_dials_failed_total",
        "Failed attempts to connect to another manager.",
        lambda s: s.mesh.dials_failed,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_raft_malformed_total",
        "Raft messages from other managers that could not be decoded.",
        lambda s: s.mesh.malformed,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_raft_refused_total",
        "Raft connections that were rejected, by reason.",
        lambda s: {str(reason).lower(): n for reason, n in s.mesh.refused.items()},
        ("reason",),
    ),
)

PORT: tuple[Metric[PortStats], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_control_connections",
        "Open connections to the control port (2377).",
        lambda s: s.connections,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_control_accepted_total",
        "TCP connections accepted on the control port.",
        lambda s: s.accepted,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_control_handshakes",
        "TLS handshakes in progress on the control port.",
        lambda s: s.handshakes,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_control_shed_total",
        "Connections closed because too many handshakes were pending. The oldest one from the "
        "busiest address is closed first.",
        lambda s: s.shed,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_control_handshakes_failed_total",
        "TLS handshakes on the control port that failed because of invalid data, an untrusted "
        "certificate or a timeout.",
        lambda s: s.handshakes_failed,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_control_refused_total",
        "Connections closed after the handshake because of a per-node or total limit, or because "
        "the peer may not use Raft.",
        lambda s: s.refused,
    ),
)

SESSIONS: tuple[Metric[ServerStats], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_dispatch_sessions",
        "Nodes that have a session with this manager.",
        lambda s: s.sessions,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dispatch_sessions_started_total",
        "Node sessions that this manager accepted.",
        lambda s: s.begun,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dispatch_malformed_total",
        "Sessions closed because the node sent an invalid message.",
        lambda s: s.malformed,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dispatch_silent_total",
        "Sessions closed because the node's heartbeats timed out.",
        lambda s: s.silent,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dispatch_assignments_sent_total",
        "Full and incremental task assignments sent to nodes.",
        lambda s: s.assignments_sent,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dispatch_statuses_total",
        "Task status updates from nodes that were committed to the cluster state.",
        lambda s: s.statuses.statuses,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dispatch_status_proposals_total",
        "Raft proposals made to commit task status updates.",
        lambda s: s.statuses.proposals,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_dispatch_status_retries_total",
        "Raft proposals of task status updates that were retried.",
        lambda s: s.statuses.retries,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_dispatch_statuses_waiting",
        "Task status updates waiting to be proposed to Raft.",
        lambda s: s.statuses.waiting,
    ),
)

CLUSTER: tuple[Metric[Snapshot], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_state_index",
        "Raft index of the last change in this manager's copy of the cluster state.",
        lambda s: s.index,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_nodes",
        "Nodes in the cluster, by state.",
        _nodes,
        ("state",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_node_conditions",
        (
            "Nodes that report a resource shortage, by type (such as `DiskPressure`). Nodes that "
            "are down are excluded."
        ),
        _conditions,
        ("condition",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_networks",
        "Overlay networks in the cluster.",
        lambda s: len(s.networks),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_services",
        "Services in the cluster.",
        lambda s: len(s.services),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_services_degraded",
        "Services with fewer running tasks than desired, excluding jobs.",
        _degraded,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_tasks",
        "Tasks in the cluster by state, including the task history.",
        _tasks,
        ("state",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_image_copies",
        "Verified copies on live nodes of each image that services use and that is in no registry.",
        lambda s: {image: len(live_copies(s, i)) for i, image in images_in_use(s).items()},
        ("image",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_image_copies_wanted",
        "Copies that each such image should have: 2, or 1 in a cluster with a single node.",
        copies_wanted,
    ),
)
