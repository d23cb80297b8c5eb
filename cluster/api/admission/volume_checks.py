"""Checks and warnings for requests that affect stateful services and their nodes."""

from __future__ import annotations

from cluster.control.moves import is_displaced
from cluster.control.slots import has_completed, is_live
from cluster.model.errors import FailedPreconditionError
from cluster.model.labels import NODE_BOUND_LABEL, SHARED_VOLUMES_LABEL
from cluster.model.node import Node, node_name
from cluster.model.service import ServiceSpec, UpdateOrder
from cluster.model.task import slot_name
from cluster.model.volume import (
    exclusive_sources,
    is_at_most_one,
    local_mounts,
    unbound_paths,
)
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volumes import (
    all_bindings,
    bindings_of,
    needs_confirmed_stop,
    service_settings,
)


def update_order_warnings(spec: ServiceSpec) -> list[str]:
    """Return a warning if the service's `start-first` update order will be ignored.

    A stateful service is always updated `stop-first`, because an old and a new task that run at the
    same time could corrupt their data.
    """
    orders = (spec.update.order, spec.rollback.order)
    if UpdateOrder.START_FIRST not in orders or not is_at_most_one(spec.task, spec.settings):
        return []
    warning = (
        "stop-first is used instead of start-first, because two tasks of one slot could corrupt "
        f"their data. If they can share it, set the service label {SHARED_VOLUMES_LABEL}=true"
    )
    return [warning]


def shared_volume_warnings(spec: ServiceSpec) -> list[str]:
    """Return a warning for each volume that only the replicas on the same node would share."""
    replicas = min(spec.replicas, spec.concurrency_max) if spec.mode.is_job else spec.replicas
    is_one_per_node = spec.mode.is_global or spec.task.placement.replicas_max_per_node == 1
    if replicas <= 1 or is_one_per_node or spec.settings.shares_volumes:
        return []
    return [
        f"each node has its own copy of the volume {mount.source}, which only replicas on the same "
        "node share. If all replicas need the same files, such as uploads, set the service label "
        f"{SHARED_VOLUMES_LABEL}=true. If each needs its own, as a database does, use "
        "--replicas-max-per-node 1"
        for mount in local_mounts(spec.task, spec.settings)
        if not mount.is_read_only and ".Task.Slot" not in mount.source
    ]


def split_volume_warnings(spec: ServiceSpec, snapshot: Snapshot) -> list[str]:
    """Return a warning for each volume that replicas should share, but have on several nodes."""
    warnings: list[str] = []
    for mount in local_mounts(spec.task, spec.settings) if spec.settings.shares_volumes else ():
        nodes = {it.node: it.node_name for it in bindings_of(snapshot, mount.source) if it.slot}
        if len(nodes) > 1:
            warnings.append(
                f"the volume {mount.source} already has separate copies on "
                f"{', '.join(sorted(nodes.values()))}, and each replica stays with its copy. Scale "
                "its services to 0, merge the files on one node, and give up the other copies with "
                f"`hivewire volume release {mount.source} --node NODE`"
            )
    return warnings


def second_writer_warnings(spec: ServiceSpec, snapshot: Snapshot, peers: list[str]) -> list[str]:
    """Return a warning for each volume that both this service and another server write to.

    `peers` are the services of the same deployment, whose author chose to share the volume.
    """
    if not is_at_most_one(spec.task, spec.settings):
        return []
    if spec.settings.job_of:
        return [
            f"service {spec.settings.job_of} is stopped while this job runs, because both write "
            f"to {source}. If "
            f"they can share it, set the service label {SHARED_VOLUMES_LABEL}=true"
            for source in sorted(exclusive_sources(spec.task, spec.settings))
        ]
    specs = (service.spec for service in snapshot.services.values())
    others = {it.name for it in specs if not (it.mode.is_job or it.settings.shares_volumes)}
    done = {
        service.spec.name: service.spec.task
        for service in snapshot.services.values()
        if has_completed(snapshot, service)
    }
    if done.get(spec.name) == spec.task:
        return []
    others -= {spec.name, *peers, *done}
    return [
        f"service {owner} also writes to the volume {mount.source}, and two servers corrupt a "
        "database. Remove one service, mount the volume read-only or, if they can share it, set "
        f"the service label {SHARED_VOLUMES_LABEL}=true"
        for mount in local_mounts(spec.task, spec.settings)
        if not mount.is_read_only
        for owner in sorted(others & {it.service for it in bindings_of(snapshot, mount.source)})
    ]


def bind_mount_warnings(spec: ServiceSpec) -> list[str]:
    """Return a warning for each bind mount whose data a replica could leave behind."""
    return [
        f"the bind mount {path} does not keep a replica on its node, so after a drain or a "
        "failure, it may start on another node without these files. If they are data, set the "
        f"service label {NODE_BOUND_LABEL}=true. If all nodes share them, set it to false"
        for path in (() if spec.mode.is_global else unbound_paths(spec.task, spec.settings))
    ]


def left_path_warnings(snapshot: Snapshot, node: Node) -> list[str]:
    """Return a warning for each bind mount that a replica leaves behind on a drained node.

    Args:
        snapshot: The cluster state, in which the node is drained.
        node: The node.
    """
    name, tasks = node_name(node), snapshot.tasks.by_node.get(node.id, NO_TASKS).values()
    return [
        f"{slot_name(task)} moves to another node without the files in {path} on {name}. If they "
        f"are its data, activate {name} and add the constraint node.id=={node.id}. Once the "
        f"replica is back, set the service label {NODE_BOUND_LABEL}=true"
        for task in tasks
        if task.slot and is_live(task) and is_displaced(snapshot, task)
        for path in unbound_paths(task.spec, service_settings(snapshot, task))
    ]


def bound_volume_warnings(snapshot: Snapshot, node: Node, consequence: str) -> list[str]:
    """Return a warning that lists the service volumes stored on a node, if there are any.

    The replicas that use these volumes can run only on that node.

    Args:
        snapshot: The cluster state.
        node: The node being drained or removed.
        consequence: Text to append to the warning, such as the effect or the remedy.
    """
    volumes = sorted(
        f"{binding.volume} ({binding.owner})"
        for binding in all_bindings(snapshot)
        if binding.node == node.id and binding.slot
    )
    text = f"node {node_name(node)} holds the volumes {', '.join(volumes)}: {consequence}"
    return [text] if volumes else []


def check_unforced_removal(snapshot: Snapshot, node: Node) -> None:
    """Check that a node can be removed without `--force`.

    Raises:
        FailedPreconditionError: If the node holds the volume of a service's replica, or may still
            be running a stateful task that must stop before its replacement starts.
    """
    remedy = "make sure that the host is powered off, then use --force"
    if warnings := bound_volume_warnings(snapshot, node, remedy):
        raise FailedPreconditionError(warnings[0])
    for task in snapshot.tasks.by_node.get(node.id, NO_TASKS).values():
        if task.slot and needs_confirmed_stop(snapshot, task):
            raise FailedPreconditionError(
                f"node {node_name(node)} may still be running {slot_name(task)}: {remedy}"
            )
