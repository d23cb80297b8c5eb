"""Merges the reports of several nodes into table rows (pure)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network

from msgspec.structs import replace

from cluster.api.dashboard.reports import NodeReport, ServiceReport, Traffic
from cluster.api.dashboard.rows import BalancerRow, Tables, TaskRow
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import node_name
from cluster.model.service import Endpoint, PublishMode
from cluster.state.snapshot import Snapshot
from dataplane.addressing import gateway_subnet
from dataplane.driver import port_target, vip_target

VARIANTS_MAX = 8
"""The maximum number of distinct backend sets that are compared per node and target."""
SURPLUS_MAX = 64
"""The number of backends compared beyond the task count, which bounds work on hostile input."""


def targets_of(endpoint: Endpoint | None) -> list[str]:
    """Return the keys of a service's load-balanced addresses: its VIPs and ingress ports."""
    if endpoint is None:
        return []
    ports = (port for port in endpoint.ports if port.mode is PublishMode.INGRESS)
    return [
        *(vip_target(vip.network, vip.address) for vip in endpoint.virtual_addresses),
        *(port_target(port.protocol, port.published_port) for port in ports),
    ]


def measured_tables(reports: Mapping[NodeId, NodeReport], snapshot: Snapshot) -> Tables:
    """Merge the nodes' reports into the tables `loads`, `links` and `traffic`.

    Entries for peers and services that are not in the snapshot are dropped.
    """
    parts = defaultdict[str, list[Traffic]](list)
    for report in reports.values():
        for service, traffic in report.traffic.items():
            parts[service].append(traffic)
    return {
        "loads": {node: report.load for node, report in reports.items()},
        "links": {
            f"{node} {peer}": link
            for node, report in reports.items()
            for peer, link in report.links.items()
            if peer in snapshot.nodes
        },
        "traffic": {s: _total(each) for s, each in parts.items() if s in snapshot.services},
    }


def _total(parts: Iterable[Traffic]) -> Traffic:
    total = Traffic()
    for part in parts:
        total.connections += part.connections
        total.requests += part.requests
        total.errors += part.errors
        total.received_bytes += part.received_bytes
        total.sent_bytes += part.sent_bytes
        for sums, rates in ((total.networks, part.networks), (total.calls, part.calls)):
            for key, rate in rates.items():
                sums[key] = sums.get(key, 0) + rate
    return total


def service_tables(
    service: ServiceId,
    tasks: Mapping[str, TaskRow],
    reports: Mapping[NodeId, ServiceReport],
    snapshot: Snapshot,
    pool: IPv4Network,
) -> Tables:
    """Merge the nodes' service reports into the tables `balancers`, `replicas` and `expiries`.

    Args:
        service: The ID of the service.
        tasks: The rows of the service's tasks in `snapshot`, by task ID.
        reports: The latest report of each node. A node can report only on its own replicas.
        snapshot: The current cluster state.
        pool: The cluster's gateway address pool.
    """
    found = snapshot.services.get(service)
    balancers: dict[str, BalancerRow] = {}
    for target in targets_of(found.endpoint if found else None):
        by_address = _tasks_by_address(target, tasks, snapshot, pool)
        compared, row = None, None
        for node, report in reports.items():
            if backends := report.backends.get(target):
                if row is None or backends != compared:  # most nodes have identical backends
                    compared, row = backends, _compare(node, target, backends, by_address)
                balancers[f"{node} {target}"] = replace(row, node=node)
    return {
        "balancers": balancers,
        "replicas": {
            task: replica
            for node, report in reports.items()
            for task, replica in report.replicas.items()
            if task in tasks and tasks[task].node == node
        },
        "expiries": {n: at for n, r in reports.items() if (at := r.certificate_expires_at)},
    }


def _tasks_by_address(
    target: str, tasks: Mapping[str, TaskRow], snapshot: Snapshot, pool: IPv4Network
) -> dict[str, TaskRow]:
    """Return the task rows by the backend address that a load balancer uses for `target`."""
    scope = target.partition("/")[0]
    found: dict[str, TaskRow] = {}
    # Addresses are reused, so sort serving tasks last to give them precedence.
    for key, row in sorted(tasks.items(), key=lambda item: item[1].is_serving):
        task, node = snapshot.tasks[TaskId(key)], snapshot.nodes.get(NodeId(row.node))
        is_global = not task.slot
        named = replace(row, name=f"{row.name} on {node_name(node)}") if node and is_global else row
        if scope in row.addresses:
            found[row.addresses[scope]] = named
        elif scope not in snapshot.networks and node is not None and task.gateway_host:
            found[str(gateway_subnet(node.index, pool)[task.gateway_host])] = named
    return found


def _compare(
    node: str, target: str, backends: list[list[str]], by_address: Mapping[str, TaskRow]
) -> BalancerRow:
    def named(addresses: Iterable[str]) -> list[str]:
        return sorted(by_address[a].name if a in by_address else a for a in addresses)

    backends = [each[: len(by_address) + SURPLUS_MAX] for each in backends[:VARIANTS_MAX]]
    desired = {address for address, row in by_address.items() if row.is_serving}
    anywhere = set[str]().union(*backends)
    missing = desired - anywhere.intersection(*backends)
    return BalancerRow(
        node, target, len(desired), named(anywhere), named(missing), named(anywhere - desired)
    )
