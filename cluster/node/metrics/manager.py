"""Metrics of Raft, the control port, node sessions and the cluster state."""

from collections import Counter
from itertools import product

from cluster.api.backend.exposition import Metric, MetricKind, metrics_of
from cluster.consensus.node import NodeStats
from cluster.control.ipam.addresses import capacity
from cluster.dispatch.listener import PortStats
from cluster.dispatch.sessions.server import ServerStats
from cluster.model.labels import Balance
from cluster.model.network import MTU_OPTION, Network
from cluster.model.node import Condition, NodeState, current_conditions, node_name
from cluster.model.service import PublishMode, each_port
from cluster.model.task import TaskState
from cluster.state.local_images import copies_wanted, images_in_use, live_copies
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import last_exports
from dataplane.plan import Protocol

NETWORKS_MAX = 200
"""The maximum number of networks that get their own series. The oldest ones are selected."""


def _nodes(state: Snapshot) -> dict[str, float]:
    found = Counter(node.state for node in state.nodes.values())
    return {node_state.value: found[node_state] for node_state in NodeState}


def _conditions(state: Snapshot) -> dict[str, float]:
    found = Counter(it for node in state.nodes.values() for it in current_conditions(node))
    return {condition.value: found[condition] for condition in Condition}


def _tasks(state: Snapshot) -> dict[str, float]:
    found = Counter(task.status.state for task in state.tasks.values())
    return {task_state.name.lower(): found[task_state] for task_state in TaskState}


def _last_exports(state: Snapshot) -> dict[tuple[str, str], float]:
    names = {key: node_name(node) for key, node in state.nodes.items()}
    oldest_last = sorted(last_exports(state).items(), key=lambda it: -it[1])  # names may repeat
    return {(volume, names.get(node, node)): at for (volume, node), at in oldest_last}


RAFT = metrics_of(
    NodeStats,
    Metric(
        MetricKind.GAUGE,
        "hivewire_raft_leader_known",
        "1 if this manager knows the current Raft leader, otherwise 0.",
        lambda s: int(s.leader_id is not None),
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
        "hivewire_raft_refused_total",
        "Raft connections that were rejected, by reason.",
        lambda s: {str(reason).lower(): n for reason, n in s.mesh.refused.items()},
        ("reason",),
    ),
)

PORT = metrics_of(PortStats)

SESSIONS = metrics_of(ServerStats)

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
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_job_last_success_timestamp_seconds",
        "Unix time at which each scheduled job last succeeded, or 0 if it never has.",
        lambda s: {
            service.spec.name: service.runs.succeeded_at
            for service in s.services.values()
            if service.spec.is_scheduled
        },
        ("service",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_volume_last_export_timestamp_seconds",
        "Unix time of the last complete export of each bound volume, or 0 if there is none.",
        _last_exports,
        ("volume", "node"),
    ),
)


def _networks(state: Snapshot) -> list[Network]:
    found = (
        network
        for network in state.networks.values()
        if not network.spec.ingress or MTU_OPTION in network.spec.options
    )
    return sorted(found, key=lambda it: (it.meta.created_at, it.id))[:NETWORKS_MAX]


def _overlays(state: Snapshot) -> list[Network]:
    return [it for it in _networks(state) if not it.spec.ingress]


def _subnets(state: Snapshot) -> dict[tuple[str, str], float]:
    return {
        (network.spec.name, family): count
        for network in _overlays(state)
        for family, count in (("ipv4", len(network.subnets)), ("ipv6", int(bool(network.subnet6))))
    }


def _ports(state: Snapshot) -> dict[tuple[str, str], float]:
    found = Counter(
        (port.protocol, port.mode)
        for service in state.services.values()
        for port in each_port(service.spec.ports)
    )
    return {(p.value, m.value): found[p.value, m] for p, m in product(Protocol, PublishMode)}


def _methods(state: Snapshot) -> dict[str, float]:
    found = Counter(service.spec.settings.traffic.balance for service in state.services.values())
    return {method.value: found[method] for method in Balance}


NETWORKS: tuple[Metric[Snapshot], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_network_mtu_bytes",
        "MTU of the tasks on each network, and of the ingress network if it is set there.",
        lambda s: {it.spec.name: it.spec.mtu for it in _networks(s)},
        ("network",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_network_subnets",
        "Subnets of each overlay network, by address family: `ipv4` or `ipv6`.",
        _subnets,
        ("network", "family"),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_network_capacity",
        "IPv4 addresses that each overlay network can assign in total.",
        lambda s: {it.spec.name: sum(map(capacity, it.subnets)) for it in _overlays(s)},
        ("network",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_published_ports",
        "Published ports of services, by protocol and publish mode.",
        _ports,
        ("protocol", "mode"),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_ipv6_clients_enabled",
        "1 if IPv6 clients reach published ports and HTTPS hostnames, otherwise 0.",
        lambda s: int(s.cluster is not None and s.cluster.spec.serves_ipv6),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_balanced_services",
        "Services by balancing method.",
        _methods,
        ("method",),
    ),
)
