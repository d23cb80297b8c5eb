"""Computes each node's assignment, and the differences that a session sends (pure).

An assignment is a node's tasks, with the networks, services, secrets and configs that they need. A
`SnapshotView` holds the data that all nodes' assignments share. Unchanged objects are reused
between snapshots, so comparing them with `is` shows whether there is anything to send
(`sources_of`).

Two kinds of change are not sent as differences:
- A change of a task's status, because the node itself reported it. The status is sent only along
  with another change to the task, or in a full assignment.
- The removal of a task's signed endpoint records (allocations), when the task exits or its service
  is deleted. The node still needs them to drain the task. If a running task has nothing left to
  publish, an empty list is sent instead.

Invariant: `patch(old, difference(old, new))` equals `new`, apart from those two cases.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from hashlib import sha256
from itertools import filterfalse, islice
from operator import is_
from typing import TypeVar

from cluster.allocation.issue import Issuer
from cluster.control.certificates import guest_key
from cluster.control.certificates.tls_nodes import is_tls_excluded, terminates_tls
from cluster.control.constraints import meets
from cluster.control.floating import floating_info
from cluster.dispatch import directory, https_info
from cluster.dispatch.messages import AssignmentDiff, FullAssignment, ManagerAddress, Removed
from cluster.model.access import access_policy, service_names
from cluster.model.assignment import (
    Allocation,
    Assignment,
    ClusterInfo,
    Directory,
    FileContent,
    NodeInfo,
    ServiceInfo,
)
from cluster.model.errors import Barrier, no_barrier
from cluster.model.https.settings import balancers_of
from cluster.model.ids import ClusterId, FileId, Meta, NetworkId, NodeId, ServiceId, TaskId
from cluster.model.node import Availability, Node, Role
from cluster.model.service import Endpoint, EndpointMode, Service
from cluster.model.syntax.text import printable
from cluster.model.task import Task, TaskStatus, is_ended, is_standalone
from cluster.model.volume import is_at_most_one
from cluster.state.guests import guest_ports
from cluster.state.secrets_configs import references
from cluster.state.snapshot import Snapshot, differing
from cluster.state.tasks import NO_TASKS, Group

PAGE_OBJECTS = 100
"""Maximum number of tasks, services and other objects in one message from a manager to a node.

The limit matches SwarmKit's dispatcher (`modificationBatchLimit`). It also applies to the entries
that list services' DNS names and VIPs. Each secret or config is sent in a message of its own,
because it may be large.
"""
HEARTBEATS_MISSED_MAX = 3
"""Heartbeat periods without a message after which a session is closed, as in SwarmKit."""
_NO_STATUS = TaskStatus()
_NO_META = Meta()
_TABLES = tuple(table.name for table in fields(Assignment) if table.name != "directory")
_K = TypeVar("_K")
_V = TypeVar("_V")


Sources = tuple[object, ...]
"""The input objects from which a value was computed.

If a later set of inputs holds the same objects (compared with `is`), the value is unchanged.
"""


@dataclass(frozen=True, slots=True)
class SnapshotView:
    """A cluster snapshot, with the derived data that all node sessions share."""

    snapshot: Snapshot
    info: ClusterInfo
    directory: Directory = field(default_factory=Directory)
    services: Mapping[ServiceId, ServiceInfo] = field(default_factory=dict[ServiceId, ServiceInfo])
    """The service settings that are sent to nodes, by service ID.

    All nodes' assignments share these objects. An entry is replaced only when its value changes.
    """


def view_of(snapshot: Snapshot, before: SnapshotView | None = None) -> SnapshotView:
    """Build the view of `snapshot`, reusing the unchanged objects of the previous view `before`."""
    if before is None:
        entries = directory.updated({}, {}, snapshot.services, snapshot.services)
        infos = _service_infos({}, snapshot, snapshot.services)
        return SnapshotView(snapshot, cluster_info(snapshot), entries, infos)
    old = before.snapshot
    changed = differing(old.services, snapshot.services)
    entries = directory.updated(before.directory, old.services, snapshot.services, changed)
    infos = _service_infos(before.services, snapshot, changed)
    services = (
        table[service]
        for service in changed
        for table in (old.services, snapshot.services)
        if service in table
    )
    if (
        is_same(_shared(snapshot), _shared(old))
        and snapshot.nodes is old.nodes
        and all(service.spec.https is None for service in services)
    ):
        return SnapshotView(snapshot, before.info, entries, infos)
    info = cluster_info(snapshot)
    if info.https == before.info.https:
        info = replace(info, https=before.info.https)
    return SnapshotView(snapshot, before.info if info == before.info else info, entries, infos)


def _service_infos(
    before: Mapping[ServiceId, ServiceInfo], snapshot: Snapshot, changed: Iterable[ServiceId]
) -> Mapping[ServiceId, ServiceInfo]:
    """Return `before` with the entries of the changed services updated or removed."""
    services, changed = snapshot.services, list(changed)
    if any(
        i not in before
        or i not in services
        or before[i].settings.job_of != services[i].spec.settings.job_of
        for i in changed
    ):
        # The meaning of a name in a policy depends on which services and derived jobs exist.
        changed += (i for i, info in before.items() if info.policy is not None)
    has_policy = any(services[i].spec.is_restricted for i in changed if i in services)
    names = service_names(services.values() if has_policy else ())
    latest = {i: _service_info(services[i], names) if i in services else None for i in changed}
    updates = {i: info for i, info in latest.items() if info != before.get(i)}
    if not updates:
        return before
    return {i: info for i, info in {**before, **updates}.items() if info is not None}


def affected_nodes(view: SnapshotView, before: SnapshotView) -> Iterable[NodeId]:
    """Return the nodes that may need an update after the cluster state changed from `before`."""
    old, new = before.snapshot, view.snapshot
    if view.info is not before.info or not is_same(_shared(new), _shared(old)):
        return new.nodes.keys() | old.nodes.keys()
    nodes = set(differing(old.tasks.by_node, new.tasks.by_node))
    for service_id in differing(before.services, view.services):
        nodes |= {task.node for task in new.tasks.by_service.get(service_id, NO_TASKS).values()}
    for digest in differing(old.image_copies, new.image_copies):
        for copies in filter(None, (it.image_copies.get(digest) for it in (old, new))):
            nodes.update(copies.assigned)
    if networks := differing(before.directory, view.directory).keys():
        groups = new.tasks.by_node.items()
        nodes |= {node for node, it in groups if not networks.isdisjoint(it.derive(_needs)[1])}
    return [node for node in nodes if node is not None]


def _shared(snapshot: Snapshot) -> Sources:
    """Return the objects, other than the node table, that affect every node."""
    return snapshot.cluster, snapshot.networks, snapshot.files, snapshot.certificates


def sources_of(view: SnapshotView, node: NodeId) -> Sources:
    """Return the cluster state objects from which a node's task assignment is computed.

    If two calls return the same objects (see `is_same`), the assignment has not changed in between.
    """
    snapshot = view.snapshot
    tasks = snapshot.tasks.by_node.get(node, NO_TASKS)
    services, networks = tasks.derive(_needs)
    return (
        tasks,
        view.info.https,
        snapshot.cluster,
        snapshot.nodes.get(node),
        snapshot.files,
        snapshot.certificates,
        snapshot.image_copies,
        *map(view.services.get, services),
        *map(snapshot.networks.get, networks),
        *map(view.directory.get, networks),
    )


def is_same(sources: Sources, others: Sources) -> bool:
    """Return whether two tuples hold identical objects, compared with `is`."""
    return len(sources) == len(others) and all(map(is_, sources, others))


def _needs(tasks: Group) -> tuple[Sequence[ServiceId], Sequence[NetworkId]]:
    """Return the services and networks of `tasks`."""
    networks = {a.network for task in tasks.values() for a in task.attachments}
    # A container that is not running may have no address yet in a network that it names.
    networks |= {it.target for t in tasks.values() if is_standalone(t) for it in t.spec.networks}
    return sorted({task.service for task in tasks.values()}), sorted(networks)


def assignment_of(
    view: SnapshotView, node: NodeId, issuer: Issuer, barrier: Barrier = no_barrier
) -> Assignment:
    """Return the tasks of a node, with the networks, services, secrets and configs they need.

    Args:
        view: The cluster state.
        node: The node that receives the assignment.
        issuer: Signs the allocations that let the node publish its tasks' endpoints.
        barrier: Confines an unexpected error to the task that caused it.
    """
    group = view.snapshot.tasks.by_node.get(node, NO_TASKS)
    tasks = dict(group)
    service_ids, network_ids = group.derive(_needs)
    networks, services = view.snapshot.networks, view.services
    assignment = Assignment(
        tasks=tasks,
        networks={i: networks[i] for i in network_ids if i in networks},
        directory={i: view.directory[i] for i in network_ids if i in view.directory},
        files={**_files(tasks.values(), view, node), **_tunnel_keys(tasks.values(), view)},
        services={
            **{i: services[i] for i in service_ids if i in services},
            **{t.service: _own_service(t) for t in tasks.values() if is_standalone(t)},
        },
        images={i: it.image for i, it in view.snapshot.image_copies.items() if node in it.assigned},
    )
    assignment.allocations.update(_allocations(view.snapshot, node, assignment, issuer, barrier))
    return assignment


@dataclass(frozen=True, slots=True)
class AssignmentChanges:
    """The difference between two assignments."""

    changed: Assignment
    """The objects that were added or modified."""
    removed: Removed


def difference(old: Assignment, new: Assignment) -> AssignmentChanges | None:
    """Return the changes that turn `old` into `new`, or None if there are none."""
    entries, removed_entries = directory.difference(old.directory, new.directory)
    changed = Assignment(
        directory=entries, **{t: _changed(getattr(old, t), getattr(new, t)) for t in _TABLES}
    )
    removed = Removed(
        directory=removed_entries,
        **{
            table.name: _removed(getattr(old, table.name), getattr(new, table.name))
            for table in fields(Removed)
            if table.name in _TABLES
        },
    )
    if changed == Assignment() and removed == Removed():
        return None
    return AssignmentChanges(changed, removed)


def patch(old: Assignment, difference: AssignmentChanges) -> Assignment:
    """Return the assignment that results from applying `difference` to `old`."""
    changed, removed = difference.changed, difference.removed
    # A task's allocations are removed together with the task.
    gone = {table: getattr(removed, table, removed.tasks) for table in _TABLES}
    return Assignment(
        directory=directory.patch(old.directory, changed.directory, removed.directory),
        **{t: _patched(getattr(old, t), getattr(changed, t), gone[t]) for t in _TABLES},
    )


def full_pages(sequence: int, assignment: Assignment) -> Iterator[FullAssignment]:
    """Split a node's complete task assignment into messages, and yield at least one.

    `sequence` is the Raft log index of the cluster state from which the assignment was computed.
    """
    pages = list(_pages(assignment)) or [Assignment()]
    for number, page in enumerate(pages, 1):
        yield FullAssignment(sequence, page, is_last=number == len(pages))


def diff_pages(base: int, sequence: int, difference: AssignmentChanges) -> Iterator[AssignmentDiff]:
    """Yield the messages, at least one, that carry an assignment update.

    Args:
        base: Raft index of the assignment that the update applies to.
        sequence: Raft index of the resulting assignment.
        difference: The changes to send.
    """
    pages = list(_pages(difference.changed)) or [Assignment()]
    for number, page in enumerate(pages, 1):
        is_last = number == len(pages)
        removed = difference.removed if is_last else Removed()
        yield AssignmentDiff(base, sequence, page, removed, is_last=is_last)


def join_pages(left: Assignment, right: Assignment) -> Assignment:
    """Merge two parts of a node's task assignment that arrived in separate messages."""
    return patch(left, AssignmentChanges(right, Removed()))


def managers_in(info: ClusterInfo) -> tuple[ManagerAddress, ...]:
    """Return the addresses of the managers with which a node can open a session."""
    return tuple(
        ManagerAddress(n.id, n.manager_address)
        for n in info.nodes
        if n.role is Role.MANAGER and n.manager_address
    )


def cluster_info(snapshot: Snapshot) -> ClusterInfo:
    """Return the cluster-wide information that every node receives: nodes, keys and ports."""
    nodes = tuple(_node_info(snapshot.nodes[i], snapshot) for i in sorted(snapshot.nodes))
    cluster = snapshot.cluster
    if cluster is None:
        return ClusterInfo(ClusterId(""), nodes)
    encrypted = [n.spec for n in snapshot.networks.values() if n.spec.is_encrypted]
    return ClusterInfo(
        cluster=cluster.id,
        nodes=nodes,
        allocation_keys=tuple(key.public for key in cluster.allocation_keys),
        data_path_port=cluster.data_path_port,
        encrypted_path_port=cluster.encrypted_path_port if encrypted else 0,
        is_ingress_encrypted=any(spec.ingress for spec in encrypted),
        ingress=next((n for n in snapshot.networks.values() if n.spec.ingress), None),
        https=https_info.routes(snapshot),
        https_balancers=balancers_of(it.spec.https for it in snapshot.services.values()),
        key_authorizations=https_info.key_authorizations(snapshot),
        node_addresses=_node_addresses(snapshot),
        floating=floating_info(snapshot),
        attaching_nodes=tuple(
            (key, tuple(it.index for it in nodes if meets(snapshot.nodes[it.id], constraints)))
            for key, network in sorted(snapshot.networks.items())
            if (constraints := network.spec.attach_constraints)
        ),
        gateway_pool=cluster.gateway_pool,
        has_dual_stack=any(network.subnet6 for network in snapshot.networks.values()),
        heartbeat_period_s=cluster.spec.heartbeat_period_s,
        ca=cluster.trusted_roots,
        issuer=sha256(cluster.signer.certificate).digest(),
        serves_ipv6=cluster.spec.serves_ipv6,
        level=snapshot.level,
    )


def _node_addresses(snapshot: Snapshot) -> tuple[str, ...]:
    nodes = snapshot.nodes.values()
    hosts = ((it.address, *it.description.addresses, *it.description.addresses6) for it in nodes)
    return tuple(sorted({address for host in hosts for address in host}))


def _allocations(
    snapshot: Snapshot, node: NodeId, assignment: Assignment, issuer: Issuer, barrier: Barrier
) -> Iterator[tuple[TaskId, tuple[Allocation, ...]]]:
    cluster, assigned = snapshot.cluster, snapshot.nodes.get(node)
    if cluster is None or assigned is None:
        return
    issuer.prune(snapshot.tasks)
    for task in assignment.tasks.values():
        service = assignment.services.get(task.service)
        if service is None or is_ended(task.status.state):
            continue
        issued: tuple[Allocation, ...] = ()
        with barrier(task.id):
            issued = issuer.issue(cluster, assigned, task, service, assignment.networks)
        yield task.id, issued


def _files(tasks: Iterable[Task], view: SnapshotView, node: NodeId) -> dict[FileId, FileContent]:
    """Return the secrets and configs for the node's active tasks and for its HTTPS hostnames."""
    files = view.snapshot.files
    served = view.info.https_served_by(node)
    web = {file for https in served for file in (https.secret, https.client_ca) if file}
    needed = web | {
        file
        for task in tasks
        if not is_ended(task.status.state) and not is_ended(task.desired_state)
        for file in references(task.spec)
    }
    ordered = _ordered(view.snapshot) if web else {}
    return {
        i: ordered.get(i) or FileContent(files[i].data, files[i].is_template)
        for i in sorted(needed & (files.keys() | ordered.keys()))
    }


def _tunnel_keys(tasks: Iterable[Task], view: SnapshotView) -> dict[FileId, FileContent]:
    """Return the private key of each WireGuard guest, as a secret with the guest's ID."""
    keys = ((task, guest_key.private_key(view.snapshot.cluster, task)) for task in tasks)
    return {FileId(task.id): FileContent(key) for task, key in keys if key}


def _ordered(snapshot: Snapshot) -> dict[FileId, FileContent]:
    """Return the keys and certificates issued through ACME, and those of pending challenges."""
    found = {it.file: it.credential for it in snapshot.certificates.values() if it.credential}
    found |= {it.file: it.credential for it in https_info.challenges(snapshot)}
    return {file: FileContent(credential) for file, credential in found.items()}


def _own_service(task: Task) -> ServiceInfo:
    """Return a placeholder service for a standalone container, whose name resolves only to it."""
    ports = guest_ports(task)
    endpoint = Endpoint(ports, allocation=task.allocation) if ports else Endpoint()
    return ServiceInfo(task.service, task.service_name, EndpointMode.DNSRR, endpoint)


def _node_info(node: Node, snapshot: Snapshot) -> NodeInfo:
    return NodeInfo(
        id=node.id,
        index=node.index,
        hostname=printable(node.description.hostname),
        role=node.spec.role,
        state=node.state,
        address=node.address,
        gossip_port=node.gossip_port,
        data_address=node.data_address,
        manager_address=node.manager_address,
        tunnel_key=node.description.tunnel_key,
        gossip_key=node.description.gossip_key,
        terminates_tls=terminates_tls(node, snapshot),
        is_shutting_down=node.description.is_shutting_down,
        is_drained=node.spec.availability is Availability.DRAIN,
        is_rootless=node.description.is_rootless,
        has_haproxy=node.description.has_haproxy,
        is_tls_excluded=is_tls_excluded(node, snapshot),
        has_verified_gossip_port=node.description.has_verified_gossip_port,
    )


def _service_info(service: Service, names: Mapping[str, str]) -> ServiceInfo:
    return ServiceInfo(
        id=service.id,
        name=service.spec.name,
        endpoint_mode=service.spec.endpoint_mode,
        endpoint=service.endpoint or Endpoint(),
        https_port=0 if service.spec.https is None else service.spec.https.port,
        settings=service.spec.settings,
        allows_local_restart=not (
            service.spec.mode.is_job or is_at_most_one(service.spec.task, service.spec.settings)
        ),
        policy=access_policy(service.spec, names),
    )


def _changed(old: Mapping[_K, _V], new: Mapping[_K, _V]) -> dict[_K, _V]:
    replaced = (key for key in differing(old, new) if key in new)
    return {k: new[k] for k in replaced if k not in old or _content(new[k]) != _content(old[k])}


def _removed(old: Mapping[_K, _V], new: Mapping[_K, _V]) -> tuple[_K, ...]:
    return tuple(filterfalse(new.__contains__, old))


def _content(value: object) -> object:
    return replace(value, status=_NO_STATUS, meta=_NO_META) if isinstance(value, Task) else value


def _patched(old: dict[_K, _V], changed: dict[_K, _V], removed: tuple[_K, ...]) -> dict[_K, _V]:
    if not changed and not removed:
        return old
    table = old | changed
    for key in removed:
        table.pop(key, None)
    return table


def _pages(assignment: Assignment) -> Iterator[Assignment]:
    """Split an assignment into pages of at most `PAGE_OBJECTS` objects, in table order."""
    small = (table for table in _TABLES if table != "files")
    objects = ((t, i, value) for t in small for i, value in getattr(assignment, t).items())
    entries = directory.pages(assignment.directory, PAGE_OBJECTS)
    while page := list(islice(objects, PAGE_OBJECTS)):
        tables = {t: {i: v for table, i, v in page if table == t} for t in _TABLES}
        yield Assignment(directory=next(entries, Directory()), **tables)
    yield from (Assignment(directory=rest) for rest in entries)
    for file, content in assignment.files.items():
        yield Assignment(files={file: content})
