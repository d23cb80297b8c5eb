"""Measures this node's load, traffic and services for the dashboard.

The `report_` functions send reports periodically until they are canceled, which happens when the
client disconnects. The longer a report takes to produce, the longer they pause before the next one.
The dashboard therefore uses only a small share of the node's CPU.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass

import psutil

from cluster.api.backend.local_node import AgentView, LocalNode, LocalTasks, require_agent
from cluster.api.dashboard.merge import targets_of
from cluster.api.dashboard.reports import (
    DISKS_MAX,
    TEXT_LENGTH_MAX,
    Disk,
    Link,
    Load,
    NodeReport,
    Replica,
    ServiceReport,
    Traffic,
    Usage,
    UsageReport,
)
from cluster.api.swarm.log_collector import has_output
from cluster.model.ids import TaskId
from cluster.model.node import Resource
from cluster.model.service import each_port
from cluster.model.syntax.host_port import host_port
from cluster.runtime.base import TaskUsage
from dataplane.driver import NamespaceCounters, port_target, vip_target
from dataplane.floating.driver import AddressState
from dataplane.http_traffic import LATENCY_BOUNDS_MS, ServiceTraffic
from dataplane.proxy.messages import RouteStats
from dataplane.proxy.routes import protocol_and_port

PERIOD_S = 3.0
"""The minimum interval between two reports of this node's load and traffic.

The first report is sent sooner, after `FIRST_PERIOD_S`.
"""
FIRST_PERIOD_S = 0.5
SERVICE_PERIOD_S = 1.0
USAGE_PERIOD_S = 1.0
PERIOD_S_MAX = 5.0
PAUSE_FACTOR = 30
"""The pause after a measurement, as a multiple of the time that the measurement took.

This limits the CPU usage of measuring. The pause is never longer than `PERIOD_S_MAX`.
"""

Totals = dict[tuple[str, str, str], float]
"""Cumulative counters, each of which only increases until it is reset.

The key has three parts:

1. The quantity, such as `sent` or `connections`.
2. The owner of the counter, such as a task ID, or "" for the node.
3. The network, address or peer that the traffic belongs to.
"""


@dataclass(frozen=True, slots=True)
class CounterOwners:
    """Lookup tables that give the service to which a task or a destination address belongs.

    They are used to sum traffic counters by service.
    """

    of_task: Mapping[str, str]
    of_target: Mapping[str, str]
    """The service ID for each VIP, published port and HTTPS hostname."""


async def report_node(backend: LocalNode, send: Callable[[NodeReport], Awaitable[None]]) -> None:
    """Periodically send this node's load, traffic rates and gossip states, until canceled.

    Raises:
        UnavailableError: If the node is not in a cluster or is still starting.
        OSError: If the counters cannot be read.
    """
    clock = asyncio.get_running_loop().time
    before, before_at = await _totals(backend), clock()
    pause_s = FIRST_PERIOD_S
    while True:
        await asyncio.sleep(pause_s)
        began = clock()
        after, at = await _totals(backend), clock()
        found = rates(before, after, at - before_at)
        traffic = traffic_by_service(found, _owners(*_local(backend)))
        load = _load(found, traffic, _held(backend), _disks(backend))
        report = NodeReport(load, traffic, read_links(backend, found))
        before, before_at, pause_s = after, at, _pause_s(PERIOD_S, clock() - began)
        await send(report)


def rates(before: Totals, after: Totals, seconds: float) -> Totals:
    """Return the increase per second of each counter between two readings.

    If a counter has decreased, it was reset, so its increase is counted from 0.

    A counter that appears only in the later reading normally gets a rate of 0, because the earlier
    reading may just have missed it. Connection and error counters are an exception, because the
    kernel creates them on the first connection. They are counted from 0 if the earlier reading has
    other counters of the same task, proxy or node.

    Args:
        before: The earlier reading.
        after: The later reading.
        seconds: The time between the two readings.
    """
    owners = {owner for _, owner, _ in before}
    found: Totals = {}
    for key, count in after.items():
        old = before.get(
            key, 0 if key[0] in ("connections", "errors") and key[1] in owners else count
        )
        found[key] = round((count - old if count >= old else count) / seconds, 1)
    return found


def traffic_by_service(found: Totals, owners: CounterOwners) -> dict[str, Traffic]:
    """Sum counter rates by service ID, omitting idle services."""
    traffic = _http_traffic(found)
    for (kind, task, subject), rate in found.items():
        own, called = owners.of_task.get(task), owners.of_target.get(subject)
        if not rate:
            continue
        if own and kind in ("received", "sent"):
            row = traffic[own]
            row.networks[subject] = row.networks.get(subject, 0) + rate
            row.received_bytes += rate if kind == "received" else 0
            row.sent_bytes += rate if kind == "sent" else 0
        elif own and kind == "denied":
            traffic[own].denied += rate
        elif called and kind == "connections":
            traffic[called].connections += rate
            if own:
                traffic[own].calls[called] = traffic[own].calls.get(called, 0) + rate
        elif called and kind == "errors":
            traffic[called].errors += rate
    return dict(traffic)


def _http_traffic(found: Totals) -> defaultdict[str, Traffic]:
    traffic = defaultdict[str, Traffic](Traffic)
    for (kind, service, subject), rate in found.items():
        if rate and kind == "responses":
            traffic[service].responses[subject] = rate
            traffic[service].requests += rate
        elif rate and kind == "latencies":
            traffic[service].latencies[subject] = rate
    return traffic


async def report_service(
    backend: LocalNode, service: str, send: Callable[[ServiceReport], Awaitable[None]]
) -> None:
    """Send a service's state on this node when it changes, and at least every `PERIOD_S_MAX`.

    Args:
        backend: The local node.
        service: The ID of the service.
        send: Receives each report.

    Raises:
        UnavailableError: If the node is not in a cluster or is still starting.
        OSError: If the load balancers cannot be read.
    """
    clock = asyncio.get_running_loop().time
    usage_meter = _UsageMeter()
    sent, sent_at, meter, read_at = None, 0.0, None, 0.0
    backends: Mapping[str, set[frozenset[str]]] = {}
    while True:
        began = clock()
        agent, local = _local(backend)
        tasks = local.with_guests.tasks.values()
        own = [task.id for task in tasks if task.service == service and has_output(task)]
        usage = await usage_meter.sample(local, own)
        targets = [t for t, s in _owners(agent, local).of_target.items() if s == service]
        if agent.meter != meter or began > read_at + PERIOD_S_MAX:
            meter, read_at = agent.meter, began
            backends = await meter.backends([t for t in targets if "/" in t])
        report = ServiceReport(
            {target: sorted(map(sorted, sets)) for target, sets in backends.items()},
            {task: _replica(local, task, usage.get(task)) for task in own},
            [],
            _certificate_expiry(agent, service),
        )
        pause_s = _pause_s(SERVICE_PERIOD_S, clock() - began)
        if report != sent or clock() + pause_s > sent_at + PERIOD_S_MAX:
            sent, sent_at = report, clock()
            await send(report)
        await asyncio.sleep(pause_s)


async def report_usage(backend: LocalNode, send: Callable[[UsageReport], Awaitable[None]]) -> None:
    """Periodically send the resource usage of this node's tasks, until canceled.

    Raises:
        UnavailableError: If the node is not in a cluster or is still starting.
    """
    clock, meter, is_first = asyncio.get_running_loop().time, _UsageMeter(), True
    while True:
        began, local = clock(), require_agent(backend).local_tasks()
        usage = await meter.sample(local, local.assignment.tasks)
        pause_s = USAGE_PERIOD_S if is_first else _pause_s(USAGE_PERIOD_S, clock() - began)
        if not (is_first and usage):  # rates need two samples
            await send(UsageReport(usage))
        is_first = False
        await asyncio.sleep(pause_s)


class _UsageMeter:
    """Measures local tasks, and derives rates from its previous measurement."""

    def __init__(self) -> None:
        self._last: Mapping[str, TaskUsage] = {}

    async def sample(self, local: LocalTasks, tasks: Iterable[TaskId]) -> dict[str, Usage]:
        before, self._last = self._last, await local.runtime.usage(list(tasks))
        return {task: usage_between(before.get(task, it), it) for task, it in self._last.items()}


def usage_between(old: TaskUsage, new: TaskUsage) -> Usage:
    """Return a task's usage. The rates are unknown if no time has passed or it was restarted."""
    cpu = throttled = None
    if new.measured_at > old.measured_at and new.cpu_s >= old.cpu_s:
        cpu = round((new.cpu_s - old.cpu_s) / (new.measured_at - old.measured_at), 4)
        if old.throttling and new.throttling:
            count = max(0, new.throttling.throttled_periods - old.throttling.throttled_periods)
            throttled = round(count / max(1, new.throttling.periods - old.throttling.periods), 2)
    sizes = (new.working_set_bytes, new.memory_bytes_max, new.read_bytes, new.written_bytes)
    return Usage(cpu, throttled, *sizes, new.processes)


def _certificate_expiry(agent: AgentView, service: str) -> float | None:
    names = (name for it in agent.info.https if service in it.services for name in it.names)
    return min((agent.expiries[name] for name in names if name in agent.expiries), default=None)


def _replica(local: LocalTasks, task: TaskId, usage: Usage | None) -> Replica:
    report = local.health(task)
    output = report.results[-1].output.strip() if report.results else ""
    return Replica(report.health.value, output[:TEXT_LENGTH_MAX], "", usage)


def _pause_s(period_s: float, took_s: float) -> float:
    return min(max(period_s, took_s * PAUSE_FACTOR), PERIOD_S_MAX)


def _local(backend: LocalNode) -> tuple[AgentView, LocalTasks]:
    agent = require_agent(backend)
    return agent.view(), agent.local_tasks()


def _owners(agent: AgentView, local: LocalTasks) -> CounterOwners:
    targets: dict[str, str] = {n: https.service for https in agent.info.https for n in https.names}
    records = {(scope, r.service, r.ports): r for scope, _, r in agent.endpoints()}
    for (scope, service, ports), record in records.items():
        if record.vip is not None:
            targets[vip_target(scope, str(record.vip))] = service
        targets |= {port_target(p.protocol, p.published): service for p in ports if p.published}
    for info in local.assignment.services.values():
        targets |= dict.fromkeys(targets_of(info.endpoint), info.id)
    tasks = local.assignment.tasks.values()
    for task in tasks:
        for port in each_port(task.host_ports or ()):
            targets.setdefault(port_target(port.protocol, port.published_port), task.service)
    return CounterOwners({task.id: task.service for task in tasks}, targets)


async def _totals(backend: LocalNode) -> Totals:
    agent, _ = _local(backend)
    counters = await agent.meter.counters()
    totals = _cpu_times() | _flattened("", counters.node)
    for task, sandbox in counters.sandboxes.items():
        totals |= _flattened(task, sandbox)
    totals |= {("denied", task, ""): n for task, n in (await agent.meter.filtered()).denied.items()}
    totals |= proxy_totals(await agent.routes()) | http_totals(await agent.http_traffic())
    if (running := backend.agent()) and (tunnels := await running.tunnels()):
        totals |= {("encrypted", "", peer): t.sent_bytes for peer, t in tunnels.by_node.items()}
    return totals


def proxy_totals(routes: Iterable[RouteStats]) -> Totals:
    """Return the proxy's counters, under the hostname or the published port of each route."""
    totals: Totals = {}
    for route in routes:
        # Published ports, for IPv6 and on rootless nodes, have names such as `:8080/tcp`.
        is_port = route.name.startswith(":")
        target = port_target(*protocol_and_port(route.port)) if is_port else route.name
        proxy = f"proxy:{route.port}"
        totals["connections", proxy, target] = route.connections
        totals["errors", proxy, target] = sum(route.failures.values())
    return totals


def http_totals(services: Iterable[ServiceTraffic]) -> Totals:
    """Return the counters of status classes and latency buckets, under each service's ID."""
    totals: Totals = {}
    for traffic in (it for it in services if it.service):
        for first in range(1, 6):
            numbers = (n for code, n in traffic.statuses.items() if code // 100 == first)
            totals["responses", traffic.service, f"{first}xx"] = sum(numbers)
        for bound, n in zip((*LATENCY_BOUNDS_MS, "Infinity"), traffic.latency_counts, strict=True):
            totals["latencies", traffic.service, str(bound)] = n
    return totals


def _flattened(task: str, counters: NamespaceCounters) -> Totals:
    return {
        **{("received", task, n): t.received_bytes for n, t in counters.transfers.items()},
        **{("sent", task, n): t.sent_bytes for n, t in counters.transfers.items()},
        **{("connections", task, target): n for target, n in counters.balanced.items()},
        **{("errors", task, target): n for target, n in counters.refused.items()},
    }


def _cpu_times() -> Totals:
    """Return the host's busy and idle CPU time in milliseconds.

    `rates` rounds to one decimal, which would be too coarse for seconds. Guest time is already
    included in user time (proc_stat(5)).
    """
    times = psutil.cpu_times()
    busy_s = times.user + times.nice + times.system + times.irq + times.softirq + times.steal
    return {("busy", "", ""): busy_s * 1e3, ("idle", "", ""): (times.idle + times.iowait) * 1e3}


def _held(backend: LocalNode) -> list[str]:
    statuses = _local(backend)[0].floating.statuses()
    return [address for address, it in statuses.items() if it.state is AddressState.HOLDER]


def _disks(backend: LocalNode) -> list[Disk]:
    """Return the latest measurements of the node's monitors. A hung disk cannot block this."""
    samples = require_agent(backend).view().samples
    disks = [Disk("", it.used, it.limit) for it in samples if it.resource is Resource.DISK_BYTES]
    for mount_point, usage in sorted(backend.volumes.disks.usage.items()):
        disks.append(Disk(mount_point[:TEXT_LENGTH_MAX], usage.used, usage.limit))
    return disks[:DISKS_MAX]


def _load(
    found: Totals, traffic: Mapping[str, Traffic], held: list[str], disks: list[Disk]
) -> Load:
    busy, idle = found["busy", "", ""], found["idle", "", ""]
    memory = psutil.virtual_memory()
    return Load(
        cpu=round(busy / (busy + idle or 1), 2),
        memory=round(1 - memory.available / memory.total, 2),
        received_bytes=round(sum(each.received_bytes for each in traffic.values())),
        sent_bytes=round(sum(each.sent_bytes for each in traffic.values())),
        tunnels={key[2]: rate for key, rate in found.items() if key[:2] == ("sent", "") and rate},
        floating_addresses=held,
        disks=disks,
    )


def read_links(backend: LocalNode, found: Totals) -> dict[str, Link]:
    """Return this node's link to each peer by node ID, with the rates in `found`."""
    if (agent := backend.agent()) is None:
        return {}
    unreachable = agent.view().unreachable
    links: dict[str, Link] = {}
    for member in agent.gossip().peer.members()[1:]:
        state = member.state.name.lower()
        if state == "alive" and member.is_relay_only:
            state = "relayed"
        elif state == "alive" and member.node_id in unreachable:
            state = "no-tunnel"
        links[member.node_id] = Link(
            state,
            None if member.round_trip_s is None else round(member.round_trip_s * 1e3, 1),
            found.get(("encrypted", "", member.node_id)),
            host_port(member.address.partition("%")[0], member.port),  # a zone is free text
        )
    return links
