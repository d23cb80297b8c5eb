"""Finds guests in the cluster state, and detects conflicts over names and ports (pure).

Invariants: no two guests have the same name. A port that a guest publishes in ingress
mode is published by nothing else. A guest that is being removed holds neither.
"""

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import replace

from cluster.model.errors import ConflictError, FailedPreconditionError, NotFoundError
from cluster.model.ids import NodeId, is_same_name
from cluster.model.labels import PUBLISH_LABEL
from cluster.model.node import Role, node_name
from cluster.model.service import PortSpec, PublishMode, host_ports
from cluster.model.task import Task, TaskState, is_ended, is_standalone
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import Group


def guests(snapshot: Snapshot) -> Iterator[Task]:
    """Yield the cluster's guests, except for those that are being removed."""
    for group in snapshot.tasks.by_node.values():
        yield from group.derive(_guests)


def is_attached(task: Task) -> bool:
    """Return whether a task is a guest that has not ended and is not being removed."""
    return task.guest is not None and not is_ended(max(task.desired_state, task.status.state))


def guest_ports(task: Task) -> tuple[PortSpec, ...]:
    """Return the published ports of a guest. Any other task has none."""
    return () if task.guest is None else task.guest.ports


def may_publish(snapshot: Snapshot, node_id: NodeId | None) -> bool:
    """Return whether a node is trusted to claim a port on all nodes. Only managers set labels."""
    node = None if node_id is None else snapshot.nodes.get(node_id)
    return node is not None and (
        node.spec.role is Role.MANAGER or node.spec.labels.get(PUBLISH_LABEL) == "true"
    )


def is_binding(snapshot: Snapshot, task: Task, port: PortSpec) -> bool:
    """Return whether the port of a guest or a container is unavailable to services.

    The host-mode ports of an untrusted worker are not, or it could keep any service from being
    created. That worker serves the service's port instead.
    """
    return port.mode is PublishMode.INGRESS or may_publish(snapshot, task.node)


def standalone_ports(snapshot: Snapshot) -> Iterator[tuple[Task, PortSpec]]:
    """Yield the published ports of guests and of running containers, each with its task."""
    for group in snapshot.tasks.by_node.values():
        yield from group.derive(_standalone_ports)


def standalone_port_error(
    snapshot: Snapshot, ports: Iterable[PortSpec], among: Callable[[Task], bool] = is_standalone
) -> str:
    """Return an error if a guest or a container holds a service's port, or an empty string.

    `among` selects the tasks to consider.
    """
    requested = [port for port in ports if port.published_port]
    for task, held in sorted(
        standalone_ports(snapshot) if requested else (), key=lambda it: it[0].id
    ):
        is_clash = any(_clash(held, port, is_same_node=False) for port in requested)
        if is_clash and among(task) and is_binding(snapshot, task, held):
            return _in_use(snapshot, held, task)
    return ""


def displaced_ports(snapshot: Snapshot, ports: Iterable[PortSpec]) -> Iterator[str]:
    """Yield a warning for each port that a service takes away from an untrusted worker."""
    requested = [port for port in ports if port.published_port]
    for task, held in standalone_ports(snapshot):
        if any(_clash(held, port, is_same_node=False) for port in requested):
            yield f"{_in_use(snapshot, held, task)}, which loses it to this service"


def occupied_ports(snapshot: Snapshot, numbers: Container[int]) -> Iterator[str]:
    """Yield a message for each of these TCP ports that a standalone task has on its own node."""
    for task, held in standalone_ports(snapshot):
        if (held.protocol, held.mode) == (
            "tcp",
            PublishMode.HOST,
        ) and held.published_port in numbers:
            yield _in_use(snapshot, held, task)


def merged_guest(snapshot: Snapshot, task: Task, index: int) -> Task:
    """Return the task to store for a new or repeated guest, at Raft index `index`.

    Raises:
        ClusterError: If it conflicts with another guest, or is being removed.
    """
    for other in sorted(guests(snapshot), key=lambda it: it.id):
        if other.id != task.id:
            _check_conflict(snapshot, task, other)
    task = replace(task, host_ports=host_ports(guest_ports(task)))
    old = snapshot.tasks.get(task.id)
    if old is None and task.status.state is TaskState.NEW:
        return task
    if old is None or not is_attached(old):
        raise NotFoundError(f"guest {task.service_name} has just been removed: try again")
    return replace(
        old,
        spec=task.spec,
        guest=task.guest,
        allocation=index,  # the records with the new ports and restrictions supersede the old ones
        host_ports=task.host_ports,
        follows_firewall=task.follows_firewall,
        is_removed_at_end=task.is_removed_at_end,
        attachments=tuple(
            replace(attachment, aliases=task.spec.networks[0].aliases)
            for attachment in old.attachments
        ),
    )


def _guests(tasks: Group) -> list[Task]:
    return [task for task in tasks.values() if is_attached(task)]


def _standalone_ports(tasks: Group) -> list[tuple[Task, PortSpec]]:
    return [
        (task, port)
        for task in tasks.values()
        if is_standalone(task) and not is_ended(max(task.desired_state, task.status.state))
        for port in guest_ports(task) or task.host_ports or ()
    ]


def _check_conflict(snapshot: Snapshot, task: Task, other: Task) -> None:
    if is_same_name(other.service_name, task.service_name):
        raise ConflictError(
            f"guest {other.service_name} already exists on node {_node(snapshot, other)}: "
            "detach it first, or choose another name"
        )
    for held in guest_ports(other):
        if any(_clash(held, it, is_same_node=other.node == task.node) for it in guest_ports(task)):
            raise FailedPreconditionError(_in_use(snapshot, held, other))


def _clash(a: PortSpec, b: PortSpec, *, is_same_node: bool) -> bool:
    """Return whether a standalone task's port `a` conflicts with `b`, which may be a range."""
    is_shared = is_same_node or PublishMode.INGRESS in (a.mode, b.mode)
    return is_shared and b.has(a.protocol, a.published_port)


def _in_use(snapshot: Snapshot, port: PortSpec, holder: Task) -> str:
    kind = "container" if holder.guest is None else "guest"
    return (
        f"port '{port.published_port}' is already in use by {kind} '{holder.service_name}' on "
        f"node {_node(snapshot, holder)}"
    )


def _node(snapshot: Snapshot, task: Task) -> str:
    node = None if task.node is None else snapshot.nodes.get(task.node)
    return str(task.node) if node is None else node_name(node)
