"""Handles a node's requests for standalone containers, as created by `docker run` (pure).

Managers store these containers as tasks, so they get addresses and DNS names and are reachable from
all nodes. They are not replaced when they end. The service ID of such a task equals its task ID
(see `model.task.is_standalone`).

Invariant: a node can manage only its own containers, can attach them only to attachable networks,
and receives no secrets for them. A compromised worker can send these requests too.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import dataclass, fields, replace
from typing import assert_never

from cluster.control import container_networks
from cluster.control.slots import stop
from cluster.model.errors import (
    ConflictError,
    FailedPreconditionError,
    ForbiddenError,
    InvalidArgumentError,
    NotFoundError,
)
from cluster.model.ids import NetworkId, NodeId, ServiceId, TaskId, is_id, is_same_name
from cluster.model.meta import Meta
from cluster.model.network import Network
from cluster.model.service import NetworkAttachmentSpec, TaskSpec
from cluster.model.task import Task, TaskState, TaskStatus, container_id, is_standalone
from cluster.state.changes import Change, PutTask, SetDesiredState
from cluster.state.snapshot import Snapshot
from cluster.state.task_networks import BRIDGE
from cluster.state.volume_moves import locked_nodes

CONTAINERS_MAX = 100
"""Limit on standalone containers per node, including exited ones, to bound the managers' memory."""
_SERVICE_ONLY_FIELDS = ("secrets", "configs", "placement", "restart", "force_update")
"""The `TaskSpec` fields that a standalone container must not set."""


@dataclass(frozen=True, slots=True)
class CreateContainer:
    """A node's request to create a standalone container, without starting it."""

    id: TaskId
    name: str
    spec: TaskSpec
    """The container's spec. Networks may be given by name or by ID."""
    is_removed_at_end: bool = False


@dataclass(frozen=True, slots=True)
class StartContainer:
    """A node's request to start a standalone container that it has created."""

    id: TaskId


@dataclass(frozen=True, slots=True)
class RemoveContainer:
    """A node's request to stop a standalone container, if it is running, and delete it."""

    id: TaskId


@dataclass(frozen=True, slots=True)
class ConnectContainer:
    """A node's request to connect one of its standalone containers to another network."""

    id: TaskId
    network: NetworkAttachmentSpec
    """The name or ID of an overlay network, or `bridge`."""


@dataclass(frozen=True, slots=True)
class DisconnectContainer:
    """A node's request to disconnect one of its standalone containers from a network."""

    id: TaskId
    network: str
    """The name or ID of an overlay network, or `bridge`."""


ContainerRequest = (
    CreateContainer | StartContainer | RemoveContainer | ConnectContainer | DisconnectContainer
)


def decide(snapshot: Snapshot, node: NodeId, request: ContainerRequest, now: float) -> list[Change]:
    """Validate a node's request for a standalone container, and return the changes to commit.

    Args:
        snapshot: The cluster state.
        node: The node that sent the request.
        request: The request to create, start, connect, disconnect or remove a container.
        now: Unix time in seconds.

    Raises:
        ClusterError: If the request is rejected. Messages match Docker's where it has one.
    """
    match request:
        case CreateContainer():
            return [PutTask(new_task(snapshot, node, request, now))]
        case StartContainer():
            return [
                SetDesiredState(_own_container(snapshot, node, request.id).id, TaskState.RUNNING)
            ]
        case RemoveContainer():
            return stop(_own_container(snapshot, node, request.id), TaskState.REMOVE, now)
        case ConnectContainer(network=requested):
            task = _own_container(snapshot, node, request.id)
            if requested.target != BRIDGE:
                (requested,) = resolve_networks(snapshot, [requested])
            return [container_networks.connect(snapshot, task, requested)]
        case DisconnectContainer(network=name):
            task = _own_container(snapshot, node, request.id)
            network = BRIDGE if name == BRIDGE else _find_network(snapshot, name).id
            return [container_networks.disconnect(snapshot, task, network)]
        case _:
            assert_never(request)


def _own_container(snapshot: Snapshot, node: NodeId, task_id: TaskId) -> Task:
    task = snapshot.tasks.get(task_id)
    if task is None or task.node != node or not is_standalone(task):
        raise NotFoundError(f"No such container: {container_id(task_id)}")
    return task


def new_task(snapshot: Snapshot, node: NodeId, request: CreateContainer, now: float) -> Task:
    """Return the task for a new container. See `decide` for the arguments and errors."""
    # Tasks can outlive their service, so `by_service` has IDs that `services` does not.
    tables: tuple[Container[str], ...] = (
        snapshot.tasks, snapshot.tasks.by_service, snapshot.services, snapshot.nodes,
        snapshot.networks, snapshot.files,
    )  # fmt: skip
    if not is_id(request.id) or any(request.id in table for table in tables):
        raise InvalidArgumentError(
            f"invalid container ID {request.id!r}: the ID is malformed or already in use"
        )
    own = [t for t in snapshot.tasks.values() if t.node == node and is_standalone(t)]
    if len(own) >= CONTAINERS_MAX:
        raise FailedPreconditionError(
            f"this node has reached the limit of {CONTAINERS_MAX} containers: remove some "
            "with `docker container prune`"
        )
    for task in own:
        if is_same_name(task.service_name, request.name):
            raise ConflictError(
                f'Conflict. The container name "/{request.name}" is already in use by container '
                f'"{container_id(task.id)}". You have to remove (or rename) that container to be '
                "able to reuse that name."
            )
    for mount in request.spec.mounts:
        if node in locked_nodes(snapshot, mount.source):
            raise ConflictError(
                f"volume {mount.source} is being moved between nodes: retry when the move has "
                "finished"
            )
    default = TaskSpec(request.spec.image)
    for field in fields(TaskSpec):
        if field.name in _SERVICE_ONLY_FIELDS and getattr(request.spec, field.name) != getattr(
            default, field.name
        ):
            raise InvalidArgumentError(
                f"option {field.name} is supported only for services, not for standalone containers"
            )
    return Task(
        id=request.id,
        service=ServiceId(request.id),
        service_name=request.name,
        spec=replace(
            request.spec, networks=tuple(resolve_networks(snapshot, request.spec.networks))
        ),
        node=node,
        desired_state=TaskState.READY,
        is_removed_at_end=request.is_removed_at_end,
        status=TaskStatus(TaskState.NEW, now, "created"),
        meta=Meta(created_at=now, updated_at=now),
    )


def resolve_networks(
    snapshot: Snapshot, requested: Iterable[NetworkAttachmentSpec]
) -> Iterable[NetworkAttachmentSpec]:
    """Yield the requested networks with their IDs in place of names.

    Raises:
        ClusterError: If a network does not exist, is not attachable, or is listed twice.
    """
    attached: set[NetworkId] = set()
    for attachment in requested:
        network = _find_network(snapshot, str(attachment.target))
        if not network.spec.attachable:
            raise ForbiddenError(
                f"Could not attach to network {attachment.target}: rpc error: code = "
                f"PermissionDenied desc = network {attachment.target} not manually attachable"
            )
        if network.id in attached:
            raise InvalidArgumentError(f"network {network.spec.name} is specified multiple times")
        attached.add(network.id)
        yield replace(attachment, target=network.id)


def _find_network(snapshot: Snapshot, text: str) -> Network:
    for network in snapshot.networks.values():
        if text in (network.id, network.spec.name):
            return network
    raise NotFoundError(f"network {text} not found")
