"""The daemon's metrics are complete and parseable by Prometheus."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import replace
from itertools import count
from typing import Any, get_type_hints

from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_open
from prometheus_client.parser import text_string_to_metric_families as parse_text

from cluster.agent.plan.stats import PlanStats
from cluster.agent.task_manager import TaskManagerStats
from cluster.aio.timed_loop import LoopStats
from cluster.api.admin.metrics import API
from cluster.api.backend.exposition import MetricFamily, MetricKind, collect, render
from cluster.api.backend.local_node import LocalTunnels
from cluster.consensus.core import CoreStats
from cluster.consensus.network.transport import MeshStats
from cluster.consensus.node import NodeStats
from cluster.dispatch.client import ClientStats
from cluster.dispatch.listener import PortStats
from cluster.dispatch.sessions.server import ServerStats
from cluster.dispatch.sessions.statuses import StatusStats
from cluster.model.ids import NetworkId, NodeId, ServiceId
from cluster.model.network import MTU_OPTION, Network, NetworkSpec, SubnetSpec
from cluster.model.node import Condition, Resource, ResourceSample
from cluster.model.service import PortSpec, Service, ServiceSpec, TaskSpec
from cluster.model.task import TaskState
from cluster.node.manager.runner import ManagerStats
from cluster.node.member.agent import AgentStats
from cluster.node.member.conditions import ConditionStats
from cluster.node.member.floating import FloatingStats
from cluster.node.member.https_proxy import ProxyStats, RoutingStats
from cluster.node.metrics.agent import NODES_MAX
from cluster.node.metrics.catalog import CATALOG, families
from cluster.node.metrics.https_proxy import HTTPS_PROXY, NAMES_MAX
from cluster.node.metrics.manager import NETWORKS
from cluster.node.metrics.process import ProcessStats, read_process
from cluster.state.snapshot import Snapshot
from dataplane.dns.server import DnsStats
from dataplane.driver import DriverStats, Tunnel
from dataplane.floating.driver import AddressState, AddressStatus
from dataplane.haproxy.controller import HaproxyStats
from dataplane.http_traffic import ServiceTraffic
from dataplane.proxy.messages import RouteStats
from gossip.peer import PeerStats
from gossip.views import Counters, GossipStats, TransportCounters
from tests.fakes.specs import with_labels

SUBJECTS = (*CATALOG, ("API", API))
NOT_EXPORTED = {"ticks"}
"""Counters that are of no use to an operator."""


class Filler:
    """Creates statistics objects in which every number is unique."""

    def __init__(self) -> None:
        self.numbers: dict[int, str] = {}
        self._next = count(1001)

    def fill(self, kind: type[Any], **given: object) -> Any:  # noqa: ANN401
        """Return an instance of a dataclass with unique values in its numeric fields."""
        hints = get_type_hints(kind)
        for field in dataclasses.fields(kind):
            if field.name not in given and hints[field.name] in (int, float):
                number = next(self._next)
                given[field.name] = number
                if field.name not in NOT_EXPORTED:
                    self.numbers[number] = f"{kind.__name__}.{field.name}"
        return kind(**given)


def everything(fill: Filler) -> list[MetricFamily]:
    agent = AgentStats(
        session=fill.fill(ClientStats, manager=NodeId("m"), last_error=""),
        driver=fill.fill(DriverStats),
        dns=fill.fill(DnsStats),
        proxy=ProxyStats(
            (
                fill.fill(RouteStats, port=443, name="a.org", failures={"handshake": 4}),
                RouteStats(443, "", failures={"unknown_name": 2}),
                RouteStats(443, "acme-tls/1 a.org", failures={"handshake": 1}),
                RouteStats(80, "", 3, 3, {"unknown_name": 1}),
            ),
            {"a.org": 1.9e9},
        ),
        conditions=ConditionStats(
            tuple(fill.fill(ResourceSample, resource=resource) for resource in Resource),
            frozenset({Condition.DISK_PRESSURE}),
        ),
        gossip=PeerStats(
            fill.fill(GossipStats, counters=fill.fill(Counters)),
            fill.fill(TransportCounters),
        ),
        tasks=fill.fill(TaskManagerStats, tasks={TaskState.RUNNING: 5}, plan=fill.fill(PlanStats)),
        routing=RoutingStats(
            {"web": ServiceTraffic("id", {200: 3, 999: 1})},
            fill.fill(HaproxyStats, is_running=True),
        ),
        floating=fill.fill(
            FloatingStats, statuses={"192.0.2.50": AddressStatus(AddressState.HOLDER)}
        ),
    )
    mesh = fill.fill(MeshStats, sessions_out=("a", "b"), sessions_in=(), refused={"FULL": 2})
    raft = fill.fill(
        NodeStats,
        is_leader=True,
        leader_id="m",
        disk_id="d",
        core=fill.fill(CoreStats),
        mesh=mesh,
    )
    sessions = fill.fill(ServerStats, statuses=fill.fill(StatusStats))
    manager = ManagerStats(raft, fill.fill(PortStats), sessions, Snapshot(index=12))
    tunnels = LocalTunnels(
        read_at=1.7e9,
        is_kernel=False,
        by_node={
            NodeId("b"): fill.fill(Tunnel, key=b"k", handshake_at=None),
            NodeId("c"): fill.fill(Tunnel, key=b"l", handshake_at=1.7e9),
        },
        names={NodeId("b"): "web1", NodeId("c"): "web2"},
        dropped={"mac": 3},
    )
    process = fill.fill(ProcessStats, loop=fill.fill(LoopStats))
    return families(process, agent, manager, tunnels)


def values(found: list[MetricFamily]) -> Mapping[str, float]:
    return {
        f"{s.name}{sorted(s.labels.items()) or ''}": s.value
        for family in parse_text(render(found))
        for s in family.samples
    }


def test_every_counter_is_exported() -> None:
    fill = Filler()
    series = {round(value) for value in values(everything(fill)).values()}
    in_ms = {number for number, name in fill.numbers.items() if name.endswith("_ms")}
    missing = {fill.numbers[n] for n in fill.numbers.keys() - series - in_ms}
    assert not missing, "see docs/development/extending.md"


def test_both_formats_parse_and_agree() -> None:
    found = everything(Filler())
    text = {s.name: s.value for f in parse_text(render(found)) for s in f.samples}
    opened = {
        s.name: s.value for f in parse_open(render(found, is_openmetrics=True)) for s in f.samples
    }
    assert text == opened


def test_samples_have_expected_labels_and_values() -> None:
    series = values(everything(Filler()))
    assert series["hivewire_worker_tasks[('state', 'running')]"] == 5
    assert series["hivewire_worker_tasks[('state', 'failed')]"] == 0
    assert series["hivewire_raft_sessions[('direction', 'out')]"] == 2
    assert series["hivewire_raft_refused_total[('reason', 'full')]"] == 2
    assert series["hivewire_session_connected"] == 1
    assert series["hivewire_cluster_state_index"] == 12
    assert series["hivewire_proxy_connections_total[('name', '')]"] == 3
    assert series["hivewire_proxy_failures_total[('name', ''), ('reason', 'unknown_name')]"] == 3
    assert series["hivewire_proxy_failures_total[('name', 'a.org'), ('reason', 'handshake')]"] == 4
    assert series["hivewire_proxy_certificate_expiry_timestamp_seconds[('name', 'a.org')]"] == 1.9e9


def test_hostname_series_are_limited() -> None:
    names = [f"{number:04}.org" for number in range(NAMES_MAX + 5)]
    routes = tuple(RouteStats(443, name, 1, 1, {"handshake": 1}) for name in names)
    found = collect(
        HTTPS_PROXY, ProxyStats(routes, {name: 9.0 + at for at, name in enumerate(names)})
    )
    found = [family for family in found if family.name != "hivewire_proxy_processes"]
    assert {len(family.samples) for family in found} == {NAMES_MAX + 1}
    last = {family.name: family.samples[-1][1] for family in found}
    assert last == {
        "hivewire_proxy_connections_total": 5,
        "hivewire_proxy_requests_total": 5,
        "hivewire_proxy_failures_total": 5,
        "hivewire_proxy_certificate_expiry_timestamp_seconds": 9.0 + NAMES_MAX,
    }


def test_peer_without_handshake_is_counted_as_silent() -> None:
    series = values(everything(Filler()))
    assert series["hivewire_tunnel_nodes[('state', 'silent')]"] == 1
    stamp = "hivewire_tunnel_last_handshake_timestamp_seconds"
    assert series[f"{stamp}[('hostname', 'web1'), ('node', 'b')]"] == 0
    assert series[f"{stamp}[('hostname', 'web2'), ('node', 'c')]"] == 1.7e9
    assert series["hivewire_tunnel_dropped_total[('reason', 'mac')]"] == 3


def test_series_of_tunnels_are_limited() -> None:
    nodes = [NodeId(f"{number:05}") for number in range(5000)]
    tunnel = Tunnel(b"", 1.0, 1, 1)
    local = LocalTunnels(1.0, True, dict.fromkeys(nodes, tunnel), dict.fromkeys(nodes, "n"))
    series = values(families(read_process(), None, None, local))
    assert sum("node'" in name for name in series) == 3 * NODES_MAX
    assert series["hivewire_tunnel_nodes[('state', 'answered')]"] == 5000


def test_only_process_metrics_are_exported_outside_a_cluster() -> None:
    series = values(families(read_process(), None, None))
    assert series["process_resident_memory_bytes"] > 1 << 20
    assert 0 < series["process_open_fds"] < 10_000
    assert series["process_cpu_seconds_total"] > 0
    assert series["process_start_time_seconds"] > 1e9
    assert not any(name.startswith("hivewire_gossip") for name in series)


def test_names_are_unique_and_units_are_base_units() -> None:
    names = [metric.name for _, metrics in SUBJECTS for metric in metrics]
    assert len(set(names)) == len(names)
    assert not [n for n in names if n.endswith(("_ms", "_milliseconds", "_kb", "_count", "_sum"))]
    kinds = {metric.kind for _, metrics in SUBJECTS for metric in metrics}
    assert kinds == set(MetricKind)


def test_networks_ports_and_balancing_methods_are_exported() -> None:
    spec = NetworkSpec("n", subnets=(SubnetSpec("10.1.0.0/24"), SubnetSpec("10.2.0.0/24")))
    network = Network(
        NetworkId("n"), replace(spec, options={MTU_OPTION: "1400"}), 4097, "10.1.0.0/24", "10.1.0.1"
    )
    labels, ports = {"hivewire.balance": "local"}, (PortSpec("sctp", 80, 8080),)
    service = Service(
        ServiceId("s"), with_labels(ServiceSpec("s", TaskSpec("host"), ports=ports), labels)
    )
    state = Snapshot(networks={network.id: network}, services={service.id: service})
    assert {k: v for k, v in values(collect(NETWORKS, state)).items() if v} == {
        "hivewire_cluster_network_mtu_bytes[('network', 'n')]": 1350,
        "hivewire_cluster_network_subnets[('family', 'ipv4'), ('network', 'n')]": 2,
        "hivewire_cluster_network_capacity[('network', 'n')]": 506,
        "hivewire_cluster_published_ports[('mode', 'ingress'), ('protocol', 'sctp')]": 1,
        "hivewire_cluster_balanced_services[('method', 'local')]": 1,
    }
