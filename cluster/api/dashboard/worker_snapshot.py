"""Builds a partial cluster state from a worker's local data, for its dashboard (pure).

Only managers store the full cluster state. A worker has the list of all nodes and its own tasks.
Through gossip, it also has the addresses of other tasks that share a network with its own or that
serve a published port. It does not have the desired replica count of a service, so it uses the
number of replicas that it can see instead.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import replace

from cluster.endpoint_records.records import PUBLISHED_BY_HOSTNAME, EndpointRecord, Phase
from cluster.model.assignment import Assignment, ClusterInfo, HttpsInfo
from cluster.model.https.settings import HttpRouting, Https, Location
from cluster.model.ids import NetworkId, NodeId, ServiceId, TaskId
from cluster.model.label_names import ZONE_LABEL
from cluster.model.labels import ServiceSettings, TrafficSettings
from cluster.model.node import Node, NodeDescription, NodeSpec
from cluster.model.service import (
    Endpoint,
    NetworkAttachmentSpec,
    PortSpec,
    Service,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    VirtualAddress,
)
from cluster.model.task import UNHEALTHY, Attachment, Reason, Task, TaskState, TaskStatus, is_ended
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import tasks_of

_UNKNOWN_COMMAND = ("unknown",)
"""Stands for the command of `hivewire.ready`, of which gossip carries only the result."""
_UNKNOWN = TaskSpec(image="")


def worker_snapshot(
    info: ClusterInfo,
    assignment: Assignment,
    records: Iterable[tuple[str, NodeId, EndpointRecord]],
) -> Snapshot:
    """Return a snapshot of the part of the cluster that is visible to a worker.

    Args:
        info: The cluster information received from the managers.
        assignment: The worker's own tasks, networks and services.
        records: The task addresses that other nodes announce through gossip. Each item is a tuple
            of the scope (usually a network ID), the announcing node's ID, and the record.
    """
    remote: dict[TaskId, Task] = {}
    endpoints: dict[ServiceId, Endpoint] = {}
    traffic = defaultdict[ServiceId, TrafficSettings](TrafficSettings)
    following = {key for key, it in assignment.services.items() if it.follows_firewall}
    for scope, owner, record in records:
        if record.follows_firewall:
            following.add(record.service)
        traffic[record.service] = record.traffic
        task = remote.get(record.task) or _task(owner, record)
        remote[task.id] = _attached(task, NetworkId(scope), record)
        known = endpoints.get(record.service, Endpoint())
        endpoints[record.service] = _extended(known, NetworkId(scope), record)
    endpoints |= {service.id: service.endpoint for service in assignment.services.values()}
    traffic |= {key: service.settings.traffic for key, service in assignment.services.items()}
    tasks = tasks_of((remote | assignment.tasks).values())
    names = _https_by_service(info.https)
    return Snapshot(
        nodes={
            n.id: Node(
                n.id,
                NodeSpec(n.role, labels={ZONE_LABEL: n.zone} if n.zone else {}),
                NodeDescription(n.hostname),
                n.index,
                n.address,
                state=n.state,
            )
            for n in info.nodes
        },
        networks=assignment.networks,
        services={
            key: Service(
                key,
                _spec(group.values(), names.get(key), traffic[key]),
                endpoint=endpoints.get(key),
                follows_firewall=key in following,
            )
            for key, group in tasks.by_service.items()
            if TaskId(key) not in group  # skip standalone containers
        },
        tasks=tasks,
    )


def _task(owner: NodeId, record: EndpointRecord) -> Task:
    slot = record.task_name.removeprefix(f"{record.service_name}.").partition(".")[0]
    return Task(
        record.task,
        record.service,
        record.service_name,
        _UNKNOWN,
        slot=int(slot) if slot.isdecimal() and slot != owner else 0,
        node=owner,
        desired_state=TaskState.SHUTDOWN if record.phase is Phase.DRAINING else TaskState.RUNNING,
        status=replace(_status_in(record.phase), readiness=record.readiness),
    )


def _attached(task: Task, network: NetworkId, record: EndpointRecord) -> Task:
    if record.gateway_address is not None:
        return replace(task, gateway_host=record.gateway_address.packed[-1])
    attachment = Attachment(network, str(record.address), record.aliases)
    return replace(task, attachments=(*task.attachments, attachment))


def _extended(known: Endpoint, network: NetworkId, record: EndpointRecord) -> Endpoint:
    count = len(record.ports) if record.is_range else 1
    ports = (
        PortSpec(p.protocol.value, p.target, p.published, access=record.access, count=count)
        for p in record.ports[::count]
        if p.published != PUBLISHED_BY_HOSTNAME
    )
    vips = () if record.vip is None else (VirtualAddress(network, str(record.vip)),)
    return Endpoint(
        tuple(dict.fromkeys((*known.ports, *ports))),
        tuple(dict.fromkeys((*known.virtual_addresses, *vips))),
    )


def _https_by_service(routes: Iterable[HttpsInfo]) -> dict[ServiceId, Https]:
    found = defaultdict[ServiceId, list[Location]](list)
    for route in routes:
        if route.routing is None:
            found[route.service] += map(Location, route.names)
        elif not route.routing.redirect:
            for path in route.routing.paths:
                found[path.service] += (Location(name, path.prefix) for name in route.names)
    return {
        service: Https(tuple(it.hostname for it in own), port=0, routing=HttpRouting(tuple(own)))
        for service, own in found.items()
    }


def _spec(tasks: Collection[Task], https: Https | None, traffic: TrafficSettings) -> ServiceSpec:
    newest = max(tasks, key=lambda task: task.meta.created_at)
    selected = [task for task in tasks if not is_ended(task.desired_state)]
    is_checked = any(task.status.readiness for task in selected)
    networks = {a.network: a.aliases for task in tasks for a in task.attachments}
    return ServiceSpec(
        newest.service_name,
        TaskSpec(
            newest.spec.image,
            restart=newest.spec.restart,
            networks=tuple(NetworkAttachmentSpec(*each) for each in networks.items()),
        ),
        newest.service_labels,
        mode=ServiceMode.REPLICATED if newest.slot else ServiceMode.GLOBAL,
        replicas=len({task.slot for task in selected}),
        https=https,
        settings=ServiceSettings(traffic, ready_command=_UNKNOWN_COMMAND if is_checked else ()),
    )


def _status_in(phase: Phase) -> TaskStatus:
    if phase is Phase.UNHEALTHY:
        error = "health check failed"
        return TaskStatus(
            TaskState.RUNNING, message=UNHEALTHY, error=error, reason=Reason.UNHEALTHY
        )
    return TaskStatus(TaskState.RUNNING, is_opening=phase is Phase.STARTING)
