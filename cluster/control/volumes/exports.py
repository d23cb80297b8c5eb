"""Decides what the export of a stack contains (pure).

Invariant: each place to which a service of the stack writes is in the plan, or the user has
excluded it. Only tmpfs, sockets, devices and the files of a single task do not count.
Source: `docs/design/volumes.md`.
"""

import glob
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from posixpath import normpath

from cluster.control.progress.convergence import convergence_of
from cluster.control.slots import has_succeeded
from cluster.formats.volumes.stack_archive import (
    STREAMS_MAX,
    ExportedReplica,
    ExportedService,
    ExportedVolume,
)
from cluster.model.container import Mount, MountKind, is_engine_socket
from cluster.model.errors import FailedPreconditionError, NotFoundError
from cluster.model.ids import NodeId, TaskId
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import NODE_BOUND_LABEL
from cluster.model.local_image import digest_of
from cluster.model.node import Node, NodeState, Role, go_architecture, node_name
from cluster.model.service import Service
from cluster.model.stack.purpose import Purpose
from cluster.model.task import TaskState
from cluster.model.templates import expand, is_template
from cluster.model.volume import (
    LAST_EXPORTS,
    VolumeBinding,
    is_node_directory,
    is_per_task,
    is_system_path,
    local_mounts,
    volume_name,
)
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volume_moves import locked_nodes
from cluster.state.volumes import all_bindings, bindings_of, may_be_running

_PLACEHOLDER = re.compile(r"\{\{.*?\}\}")


@dataclass(frozen=True, slots=True)
class ExportPlan:
    """The contents of an export, without what only the nodes know."""

    services: tuple[ExportedService, ...]
    volumes: tuple[ExportedVolume, ...]
    images: tuple[str, ...]
    excluded: tuple[str, ...]
    read_only: tuple[str, ...]
    """The volumes that are left out because no service of the stack writes to them."""

    @property
    def data_writers(self) -> set[tuple[str, str, str, int, str]]:
        """Each copy with its replicas and their images. An export fails if these change."""
        images = {it.name: it.image for it in self.services}
        return {
            (copy.name, copy.node_id, user.service, user.slot, user.image or images[user.service])
            for copy in self.volumes
            for user in copy.replicas
        }


def plan_export(snapshot: Snapshot, stack: str, exclusions: Collection[str]) -> ExportPlan:
    """Return the plan for a stack, sorted so that the same stack always gives the same order.

    Args:
        snapshot: The cluster state.
        stack: The stack's name.
        exclusions: Host paths, images, and volume names with or without the stack's prefix.

    Raises:
        NotFoundError: If the stack has no services.
        FailedPreconditionError: If some data can be neither included nor left out.
    """
    services = _services_of(snapshot, stack)
    if not services:
        raise NotFoundError(f"nothing found in stack: {stack}")
    unwanted = {*exclusions, *(f"{stack}_{it}" for it in exclusions)}
    bindings = list(_bindings(snapshot, services))
    copies = defaultdict[tuple[str, NodeId], list[VolumeBinding]](list)
    for binding in bindings:
        if binding.volume not in unwanted:
            copies[binding.volume, binding.node].append(binding)
    obstacles = dict(_unbound_data(snapshot, services, bindings))
    names = {*obstacles, *(it.volume for it in bindings)}
    for (name, _), found in copies.items():
        if cause := _obstacle(snapshot, found[0]):
            obstacles[name] = cause
    _refuse({name: cause for name, cause in obstacles.items() if name not in unwanted})
    if len(copies) > STREAMS_MAX:
        raise FailedPreconditionError(f"the stack has over {STREAMS_MAX} volumes, the limit")
    exported = tuple(_service(snapshot, it, bindings) for _, it in sorted(services.items()))
    local = {it.image for it in exported if _is_local(snapshot, services[it.name], it.image)}
    unwanted_images = {it for it in local if {it, it.partition("@")[0]} & unwanted}
    return ExportPlan(
        exported,
        tuple(_volume(snapshot, services, found) for _, found in sorted(copies.items())),
        tuple(sorted(local - unwanted_images)),
        tuple(sorted((names & unwanted) | unwanted_images)),
        tuple(sorted(_read_only_volumes(services) - names - unwanted)),
    )


def path_on_node(name: str, node: Node) -> str:
    """Return a binding's volume name or host path, with the placeholders of its node expanded."""
    if not is_template(name):
        return name
    platform = {"Architecture": go_architecture(node.description.architecture), "OS": "linux"}
    hostname = node.description.hostname
    return expand(name, {"Node.ID": node.id, "Node.Hostname": hostname, "Node.Platform": platform})


def is_system_source(source: str) -> bool:
    """Return whether a mount's source is a socket, a device or system information of the host."""
    return source.startswith("/") and is_system_path(source)


def stacks_of_volume(snapshot: Snapshot, volume: str) -> set[str]:
    """Return the stacks whose replicas are bound to a volume."""
    names = {it.service for it in bindings_of(snapshot, volume)}
    specs = (it.spec for it in snapshot.services.values() if it.spec.name in names)
    return {it.labels[STACK_LABEL] for it in specs if STACK_LABEL in it.labels}


def running_tasks(snapshot: Snapshot, stacks: Collection[str]) -> dict[NodeId, list[TaskId]]:
    """Return the tasks of some stacks that may be running, by node."""
    found = defaultdict[NodeId, list[TaskId]](list)
    for service in (it for stack in stacks for it in _services_of(snapshot, stack).values()):
        for task in snapshot.tasks.by_service.get(service.id, NO_TASKS).values():
            if task.node and may_be_running(task):
                found[task.node].append(task.id)
    return dict(found)


def image_holders(snapshot: Snapshot, image: str) -> list[Node]:
    """Return the nodes that are up and may have a local image, managers first."""
    digest = digest_of(image)
    copies = snapshot.image_copies.get(digest)
    users = {it.node for it in snapshot.tasks.values() if digest_of(it.spec.image) == digest}
    likely = {*users, *(copies.assigned if copies else ())}
    nodes = (it for it in snapshot.nodes.values() if it.state is NodeState.READY)
    holders = (it for it in nodes if it.id in likely or it.spec.role is Role.MANAGER)
    return sorted(holders, key=lambda it: (it.spec.role is not Role.MANAGER, it.id))


def _services_of(snapshot: Snapshot, stack: str) -> dict[str, Service]:
    services = snapshot.services.values()
    return {it.spec.name: it for it in services if it.spec.labels.get(STACK_LABEL) == stack}


def _data_mounts(service: Service) -> Iterator[Mount]:
    """Yield the mounts to which a service can write data that outlives a task."""
    for mount in service.spec.task.mounts:
        options = dict(mount.driver_options)
        is_read_only = mount.is_read_only or "ro" in options.get("o", "").split(",")
        is_in_memory = mount.kind is MountKind.TMPFS or options.get("type", "").lower() == "tmpfs"
        is_system = is_engine_socket(mount) or is_system_source(mount.source)
        if not (is_read_only or is_in_memory or is_system or is_per_task(mount.source)):
            yield mount


def _read_only_volumes(services: Mapping[str, Service]) -> set[str]:
    """Return the named volumes that the services mount only for reading."""
    mounts = (it for service in services.values() for it in service.spec.task.mounts)
    named = {it.source for it in mounts if it.kind is MountKind.VOLUME and it.is_read_only}
    written = {it.source for service in services.values() for it in _data_mounts(service)}
    return {it for it in named - written if not is_per_task(it)}


def _bindings(snapshot: Snapshot, services: Mapping[str, Service]) -> Iterator[VolumeBinding]:
    """Yield the bindings of the services, and those that they inherit once they first run."""
    existing = {it.spec.name for it in snapshot.services.values()}
    heirs = {it.source: name for name, found in services.items() for it in _data_mounts(found)}
    bindings = [it for it in all_bindings(snapshot) if not is_system_source(it.volume)]
    own = {it.volume for it in bindings if it.service in services}
    for binding in bindings:
        if binding.service in services:
            yield binding
        elif binding.volume in heirs.keys() - own:
            is_left = binding.service not in existing
            hostname = binding.hostname if is_left else ""
            yield replace(binding, service=heirs[binding.volume], image="", hostname=hostname)


def _unbound_data(
    snapshot: Snapshot, services: Mapping[str, Service], bindings: Collection[VolumeBinding]
) -> Iterator[tuple[str, str]]:
    """Yield each source that may hold data although no node is bound to it, with the reason."""
    for name, service in services.items():
        local = local_mounts(service.spec.task, service.spec.settings)
        for mount in _data_mounts(service):
            # A local volume has no binding only until its first task.
            if mount in local or _is_covered(snapshot, service, mount, bindings):
                continue
            if not is_node_directory(dict(mount.driver_options)):
                yield mount.source, "it is on a file server, where other hosts can write to it"
            elif service.spec.settings.node_bound is False:
                yield mount.source, f"{name} has the label {NODE_BOUND_LABEL}=false"
            else:
                cause = "it is a single file, is on a file server, or was never used"
                remedy = f"Mount it read-only, or give {name} the label {NODE_BOUND_LABEL}=true"
                yield mount.source, f"{cause}. {remedy}"


def _is_covered(
    snapshot: Snapshot, service: Service, mount: Mount, bindings: Collection[VolumeBinding]
) -> bool:
    """Return whether a mount's source is bound, and on each node where a task now writes to it.

    The same name on another node is other data, even if another service is bound to it there.
    """
    pattern = "*".join(map(glob.escape, _PLACEHOLDER.split(mount.source)))
    copies = {(it.volume, it.node) for it in bindings if fnmatchcase(it.volume, pattern)}
    return bool(copies) and all(
        (volume_name(task, mount), task.node) in copies
        for task in snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
        if task.status.state is TaskState.RUNNING and mount in task.spec.mounts
    )


def _obstacle(snapshot: Snapshot, binding: VolumeBinding) -> str:
    """Return why a copy cannot be read now, or an empty string."""
    node = snapshot.nodes.get(binding.node)
    if node is None:
        release = f"hivewire volume release --node {binding.node_name} {binding.volume}"
        return f"its node {binding.node_name} was removed. Restore that copy, or run `{release}`"
    if node.state is NodeState.DOWN:
        return f"its node {node_name(node)} is down"
    if node.description.protocol_level < LAST_EXPORTS.level:  # COMPAT(0.6): it cannot pause.
        return f"its node {node_name(node)} runs an older release: upgrade it"
    if node.id in locked_nodes(snapshot, binding.volume):
        return "it is being moved or restored"
    if node.id in snapshot.stale_copies.get(binding.volume, {}):
        return "its restore was interrupted: repeat it"
    return ""


def _refuse(obstacles: Mapping[str, str]) -> None:
    if obstacles:
        lines = "".join(f"\n  {name}: {cause}" for name, cause in sorted(obstacles.items()))
        raise FailedPreconditionError(
            f"some data cannot be included:{lines}\nTo export the rest, add --exclude NAME for each"
        )


def _service(
    snapshot: Snapshot, service: Service, bindings: Collection[VolumeBinding]
) -> ExportedService:
    """Describe a service. One that was updated while it was stopped keeps the image of its data."""
    name, task = service.spec.name, service.spec.task
    own = sorted((it.slot, it.image) for it in bindings if it.service == name and it.image)
    images = [image for _, image in own]
    image = images[0] if images and task.image not in images else task.image
    constraints = tuple(task.placement.constraints)
    return ExportedService(name, image, constraints, _has_completed(snapshot, service))


def _has_completed(snapshot: Snapshot, service: Service) -> bool:
    """Return whether all replicas of a one-off task have succeeded with its current spec."""
    progress = convergence_of(service, snapshot, frozenset())
    is_done = has_succeeded(snapshot, service) and 0 < progress.desired <= progress.working
    return service.spec.purpose is Purpose.ONE_OFF and is_done


def _is_local(snapshot: Snapshot, service: Service, image: str) -> bool:
    tasks = (it.task for it in (service.spec, service.previous_spec) if it)
    is_declared = any(it.is_image_local and it.image == image for it in tasks)
    return is_declared or digest_of(image) in snapshot.image_copies


def _volume(
    snapshot: Snapshot, services: Mapping[str, Service], bindings: list[VolumeBinding]
) -> ExportedVolume:
    node = snapshot.nodes[bindings[0].node]
    replicas = {(it.service, it.slot): _replica(it) for it in bindings}
    ordered = tuple(replicas[key] for key in sorted(replicas))
    mounts = [
        mount
        for binding in bindings
        for mount in services[binding.service].spec.task.mounts
        if mount.source == binding.volume or normpath(mount.target) in binding.mounted_at
    ]
    device = next(filter(None, (dict(it.driver_options).get("device") for it in mounts)), "")
    name = path_on_node(bindings[0].volume, node)
    template = bindings[0].volume if name != bindings[0].volume else ""
    return ExportedVolume(name, node_name(node), ordered, node.id, device, template=template)


def _replica(binding: VolumeBinding) -> ExportedReplica:
    return ExportedReplica(
        binding.service,
        binding.slot,
        binding.mounted_at,
        binding.target,
        binding.hostname,
        binding.image,
    )
