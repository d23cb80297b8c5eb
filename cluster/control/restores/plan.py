"""Decides whether an archive may be restored to a stack, and what that changes (pure).

The archive is untrusted. The manager makes the plan for the user to see, again before the upload,
and once more on the state on which the restore commits.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from posixpath import relpath
from typing import NamedTuple

from msgspec import structs

from cluster.control.bindings.host_paths import is_shared_directory, is_within
from cluster.control.reaper import may_run_orphans
from cluster.control.restores.naming import Destination, Names, refusal
from cluster.control.restores.placement import NodeChoice, place
from cluster.control.restores.steps import may_run, users_of
from cluster.control.slots import exited_replicas
from cluster.control.volumes.callers import stop_commands
from cluster.control.volumes.exports import path_on_node
from cluster.control.volumes.hidden_data import replica_mounts
from cluster.formats.images.reference import is_same_tag, parse_reference
from cluster.formats.releases.stop_order import stop_stages
from cluster.formats.volumes.stack_archive import ExportedVolume, StackManifest
from cluster.model.container import is_container_image
from cluster.model.errors import ConflictError, InvalidArgumentError
from cluster.model.ids import NodeId
from cluster.model.label_names import STACK_LABEL
from cluster.model.local_image import digest_of
from cluster.model.node import Availability, Node, NodeState, node_name
from cluster.model.restore import RestoredCopy, RestorePhase
from cluster.model.service import Service
from cluster.model.stack.purpose import Purpose
from cluster.model.task import Task, TaskState, is_standalone
from cluster.model.volume import VolumeBinding, host_path, is_system_path, mounted_volumes
from cluster.state.dependencies import depends_on_of
from cluster.state.restores import stack_of
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volumes import all_bindings, bindings_of


@dataclass(frozen=True, slots=True)
class RestoreOptions:
    """The user's choices for a restore."""

    stack: str
    excluded: frozenset[str] = frozenset()
    """The volumes, host paths and replicas to leave out, by their names in the archive."""
    nodes: frozenset[NodeId] = frozenset()
    """If not empty, the only nodes to use. They override the constraints in the archive."""
    keeps_images: bool = False
    earlier: Mapping[int, NodeId] = field(default_factory=dict)
    """See `NodeChoice.earlier`."""


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """The effects of a restore to which the user agrees."""

    copies: tuple[RestoredCopy, ...]
    images: dict[str, str]
    """The deployed services that get another image, and that image."""
    unmounted_paths: tuple[str, ...]
    """The host paths that only the archive names, and that therefore need the user's consent."""
    mounted: frozenset[int] = field(compare=False)
    """The numbers of the copies that a deployed service mounts."""
    stages: tuple[tuple[str, ...], ...] = field(compare=False)
    notes: tuple[str, ...] = field(compare=False)
    completed: dict[str, str] = field(compare=False)
    """See `Restore.completed`."""


def plan_restore(
    snapshot: Snapshot, manifest: StackManifest, options: RestoreOptions, now: float
) -> RestorePlan:
    """Return the plan for an archive, at Unix time `now`.

    Raises:
        ClusterError: If the restore is refused. The message has the remedy.
    """
    stack = options.stack
    names = Names(snapshot, manifest, stack)
    members = {it.spec.name: it for it in snapshot.services.values() if _stack(it) == stack}
    if members and members.keys().isdisjoint(names.service(it.name) for it in manifest.services):
        raise ConflictError(
            f"the archive is of stack {manifest.stack}, which has none of the services of {stack}"
        )
    destinations = [names.destination(*it) for it in _included(manifest, options)]
    _check_distinct(destinations)
    constraints = {names.service(it.name): it.constraints for it in manifest.services}
    choice = NodeChoice(stack, {} if options.nodes else constraints, options.nodes, options.earlier)
    copies = _with_nesting(place(snapshot, destinations, choice, now), manifest)
    if manifest.volumes and not copies:
        raise ConflictError("the archive has no data that a node of this cluster can take")
    mounted = frozenset(it.number for it in destinations if it.is_mounted)
    for copy in copies:
        _check_owner(snapshot, copy, manifest, stack, is_mounted=copy.number in mounted)
    _check_users(snapshot, copies, stack)
    _check_silent_nodes(snapshot, copies, now)
    _check_other_transfers(snapshot, copies, stack)
    if options.keeps_images:
        copies = tuple(map(_without_images, copies))
    unmounted = (it for it in copies if it.is_host_path and it.number not in mounted)
    images = dict(_images(snapshot, copies, members, manifest))
    stages = stop_stages(members, depends_on_of(snapshot, stack)) if copies else []
    completed = {names.service(it.name): it.image for it in manifest.services if it.has_completed}
    return RestorePlan(
        copies,
        images,
        tuple(sorted({it.host_path for it in unmounted})),
        mounted,
        tuple(map(tuple, stages)),
        (
            *_notes(snapshot, copies, destinations, members),
            *_version_notes(manifest, names, members, images),
            *_image_notes(snapshot, manifest, options, names, members),
        ),
        {name: image for name, image in completed.items() if copies and name not in members},
    )


def check_located(
    snapshot: Snapshot, manifest: StackManifest, stack: str, plan: RestorePlan
) -> None:
    """Check a plan again, once its copies have the places that their nodes have found.

    Raises:
        ConflictError: If a symbolic link leads to another stack's data, or a mount point is in use.
    """
    for copy in plan.copies:
        if copy.is_host_path and copy.resolved_path != copy.host_path:
            resolved = replace(copy, host_path=copy.resolved_path)
            is_mounted = copy.number in plan.mounted
            _check_owner(snapshot, resolved, manifest, stack, is_mounted=is_mounted)
            _check_users(snapshot, (resolved,), stack)
    disks = tuple(it for it in plan.copies if it.is_mount_point)
    if users := {it.service for it in users_of(snapshot, disks)}:
        running = (it for it in snapshot.services.values() if it.id in users)
        servers = [it for it in running if it.spec.purpose is not Purpose.ONE_OFF]
        remedy = "Try again when the stack's jobs have ended"
        if servers:
            stop, start = stop_commands(servers)
            remedy = f"First run:{stop}\n  After the restore, run:{start}"
        paths = ", ".join(sorted({it.resolved_path for it in disks}))
        raise ConflictError(
            f"{paths} is a mount point, so the archive is unpacked inside it, where a task could "
            f"damage it. {remedy}"
        )


class UsedStorage(NamedTuple):
    """A volume name or host path, as a service or container spells it."""

    source: str
    task: str = ""
    """The ID of a task that may have mounted it, whose node knows where it led at that time."""


@dataclass(frozen=True, slots=True)
class ForeignUse:
    """A service or container outside the stack that mounts a volume or host path."""

    user: str
    remedy: str = ""
    """How to end a use that is temporary. Otherwise, the stack needs other storage."""


def foreign_storage(
    snapshot: Snapshot, manifest: StackManifest, stack: str, plan: RestorePlan
) -> dict[int, dict[UsedStorage, ForeignUse]]:
    """Return the volumes and host paths of others that each copy must not overlap.

    Only its node can tell where they lead. A stopped user counts too, unless the data is the
    stack's own: a stack that shares its data must still be able to recover it.

    Returns:
        By the number of the copy, each volume name or path with one of its users.
    """
    is_same_name = manifest.stack == stack
    found: dict[int, dict[UsedStorage, ForeignUse]] = {}
    for copy in plan.copies:
        node = snapshot.nodes.get(copy.node)
        if node is None:
            continue
        uses = found[copy.number] = {}
        for task in snapshot.tasks.by_node.get(node.id, NO_TASKS).values():
            is_lasting = is_standalone(task) and not is_same_name
            if _is_outside(task, stack) and (is_lasting or may_run(task)):
                use = ForeignUse(task.service_name, "" if is_lasting else _remedy(task))
                uses.update(dict.fromkeys(_mounted_storage(task, node), use))
        if not (is_same_name and copy.number in plan.mounted):
            is_foreign = _foreign_test(snapshot, copy, manifest, stack)
            declared = sorted(_storage_uses(snapshot, copy))
            uses |= {UsedStorage(it): ForeignUse(user) for it, user in declared if is_foreign(user)}
    return found


def storage_in_use(snapshot: Snapshot, node: Node) -> dict[UsedStorage, ForeignUse]:
    """Return the volumes and host paths that may be mounted on a node, each with its user."""
    return {
        used: ForeignUse(task.service_name, _remedy(task))
        for task in snapshot.tasks.by_node.get(node.id, NO_TASKS).values()
        if may_run(task)
        for used in _mounted_storage(task, node)
    }


def _mounted_storage(task: Task, node: Node) -> set[UsedStorage]:
    sources = mounted_volumes(task) | {host_path(task, it) for it in task.spec.mounts}
    return {UsedStorage(path_on_node(it, node), task.id) for it in sources if it}


def foreign_use(
    exported: ExportedVolume, use: ForeignUse, storage: str, stack: str
) -> ConflictError:
    """Return the error for a directory whose destination another user has as `storage`."""
    remedy = use.remedy or f"Deploy {stack} with storage of its own first"
    return refusal(exported, f"{use.user} uses {storage}, and is not part of {stack}. {remedy}")


def _remedy(task: Task) -> str:
    """Return how to end a task's use of data. Stopping a container that has never run does not."""
    is_unstarted = is_standalone(task) and task.desired_state < TaskState.RUNNING
    return "Remove it first" if is_unstarted else "Stop it first"


def _is_outside(task: Task, stack: str) -> bool:
    """Return whether a restore of the stack leaves a task or container running."""
    return is_standalone(task) or stack_of(task) != stack


def _stack(service: Service) -> str:
    return service.spec.labels.get(STACK_LABEL, "")


def _included(
    manifest: StackManifest, options: RestoreOptions
) -> Iterator[tuple[int, ExportedVolume]]:
    unknown = set(options.excluded)
    for number, volume in enumerate(manifest.volumes):
        by_name = {f"{it.service}.{it.slot}": it for it in volume.replicas}
        unknown -= {volume.name, *by_name}
        replicas = tuple(it for name, it in by_name.items() if name not in options.excluded)
        if replicas and volume.name not in options.excluded:
            yield number, structs.replace(volume, replicas=replicas)
    for name in sorted(unknown):
        raise InvalidArgumentError(
            f"invalid --exclude {name!r}: expected a volume, host path or replica of the archive"
        )


def _check_distinct(destinations: Sequence[Destination]) -> None:
    """Check that no replica gets two directories in one place."""
    seen: set[tuple[str, str, object]] = set()
    for one in destinations:
        for binding in one.bindings:
            key = (one.volume, binding.service, binding.slot or one.origin)
            if key in seen:
                raise refusal(one.exported, f"other data of the archive goes to {one.volume}")
            seen.add(key)


def _with_nesting(
    copies: Sequence[RestoredCopy], manifest: StackManifest
) -> tuple[RestoredCopy, ...]:
    """Mark the host paths that lie inside another one, and whose files are therefore part of it."""
    paths = [it for it in copies if it.is_host_path]
    nested: set[int] = set()
    for inner in paths:
        for outer in paths:
            if inner is outer or inner.node != outer.node:
                continue
            if is_within(inner.host_path, outer.host_path):
                was_inner, was_outer = (manifest.volumes[it.number] for it in (inner, outer))
                below = relpath(inner.host_path, outer.host_path)
                expected = f"{was_outer.device or was_outer.name}/{below}"
                is_part = (was_inner.device or was_inner.name) == expected
                if was_inner.node != was_outer.node or not is_part:
                    raise refusal(was_inner, f"{inner.host_path} is inside {outer.host_path}")
                nested.add(inner.number)
    return tuple(replace(it, is_nested=it.number in nested) for it in copies)


def _check_owner(
    snapshot: Snapshot,
    copy: RestoredCopy,
    manifest: StackManifest,
    stack: str,
    *,
    is_mounted: bool,
) -> None:
    """Refuse data that is not the stack's own.

    Under its own name, a stack may replace what its deployed services mount.
    """
    exported, path = manifest.volumes[copy.number], copy.host_path
    is_same_name = manifest.stack == stack
    if path and (is_system_path(path) or is_shared_directory(path)):
        raise refusal(exported, f"{path} is not the directory of one program")
    if is_same_name and is_mounted:
        return
    is_foreign = _foreign_test(snapshot, copy, manifest, stack)
    for user in sorted(filter(is_foreign, _services_with(snapshot, copy))):
        raise foreign_use(exported, ForeignUse(user), path or copy.local_name, stack)


def _foreign_test(
    snapshot: Snapshot, copy: RestoredCopy, manifest: StackManifest, stack: str
) -> Callable[[str], bool]:
    """Return a function that tells whether the service with a name is outside the stack."""
    is_same_name = manifest.stack == stack
    stacks = {it.spec.name: _stack(it) for it in snapshot.services.values()}
    names = Names(snapshot, manifest, stack)
    own = {names.service(it.name) for it in manifest.services}
    own.update(it.service for it in copy.bindings)

    def is_foreign(service: str) -> bool:
        if service in stacks:
            return stacks[service] != stack
        # A removed service keeps its data. A name in parentheses stands for no service.
        if service in own or service.startswith("("):
            return False
        # The prefix alone is too weak for a copy: `shop_prod_db` is not part of `shop`.
        return not (is_same_name and service.startswith(f"{stack}_"))

    return is_foreign


def _services_with(snapshot: Snapshot, copy: RestoredCopy) -> set[str]:
    """Return the services that mount a copy's name or path, or are bound to it, on any node."""
    path = copy.host_path

    def overlaps(other: str) -> bool:
        if not path or not other.startswith("/"):
            return other == copy.local_name
        is_view = is_shared_directory(other) or is_system_path(other)
        return is_within(other, path) or (is_within(path, other) and not is_view)

    return {user for source, user in _storage_uses(snapshot, copy) if overlaps(source)}


def _storage_uses(snapshot: Snapshot, copy: RestoredCopy) -> set[tuple[str, str]]:
    """Return each volume and host path, as a copy's node would name it, with each of its users."""
    uses = {(it.volume, it.service) for it in all_bindings(snapshot)}
    for service in snapshot.services.values():
        for mount in replica_mounts(service, replace(copy.bindings[0], target="")):
            uses.update((it, service.spec.name) for it in (mount.volume, mount.host_path))
    node = snapshot.nodes[copy.node]
    return {(path_on_node(source, node), user) for source, user in uses if source}


def _check_users(snapshot: Snapshot, copies: tuple[RestoredCopy, ...], stack: str) -> None:
    """Check that the restore can stop every user of the data."""
    for task in users_of(snapshot, copies):
        if _is_outside(task, stack) and not _is_silent(snapshot, task):
            raise ConflictError(
                f"{task.service_name} is using the data, and is not part of {stack}. "
                f"{_remedy(task)}"
            )


def _is_silent(snapshot: Snapshot, task: Task) -> bool:
    node = snapshot.nodes.get(task.node) if task.node else None
    return node is not None and node.state is not NodeState.READY


def _check_silent_nodes(snapshot: Snapshot, copies: tuple[RestoredCopy, ...], now: float) -> None:
    """Check that the restore will learn when the users of the data have stopped."""
    nodes = snapshot.nodes
    replaced = {nodes[node].id for it in copies for node in it.nodes if node in nodes}
    silent = {it for it in replaced if may_run_orphans(snapshot, nodes[it], now)}
    users = users_of(snapshot, copies)
    silent.update(it.node for it in users if it.node and _is_silent(snapshot, it))
    if names := ", ".join(node_name(nodes[it]) for it in sorted(silent)):
        raise ConflictError(
            f"tasks may still be writing on node {names}. Try again when it is ready. If it is "
            f"lost, power off its host and run "
            f"`hivewire node rm --force {' '.join(sorted(silent))}`"
        )


def _check_other_transfers(snapshot: Snapshot, copies: Sequence[RestoredCopy], stack: str) -> None:
    volumes = {it.volume for it in copies}
    for move in snapshot.moves.values():
        for volume in sorted(volumes.intersection(move.volumes)):
            raise ConflictError(f"volume {volume} is being moved or restored. Try again afterward")
    covered = {(it.volume, it.service, it.slot) for copy in copies for it in copy.bindings}
    for other in snapshot.restores.values():
        theirs = {(it.volume, it.service, it.slot) for one in other.copies for it in one.bindings}
        if other.stack == stack:
            # Its copies may be half installed, so only a restore of all of them can take over.
            is_in_the_way = other.phase is RestorePhase.INSTALLING and not theirs <= covered
        else:
            is_in_the_way = other.is_replacing and any(it.volume in volumes for it in other.copies)
        if is_in_the_way:
            raise ConflictError(
                f"an earlier restore of {other.stack} has not finished. Wait for it, or repeat it"
            )


def _without_images(copy: RestoredCopy) -> RestoredCopy:
    return replace(copy, bindings=tuple(replace(it, image="") for it in copy.bindings))


def _bindings(copies: Sequence[RestoredCopy]) -> list[VolumeBinding]:
    return [binding for it in copies for binding in it.bindings]


def _images(
    snapshot: Snapshot,
    copies: Sequence[RestoredCopy],
    members: Mapping[str, Service],
    manifest: StackManifest,
) -> Iterator[tuple[str, str]]:
    """Yield the servers whose data was written by another image, each with that image."""
    for name, image in {it.service: it.image for it in _bindings(copies) if it.image}.items():
        written = parse_reference(image)
        service = members.get(name)
        if service is None or digest_of(service.spec.task.image) == written.digest:
            continue
        # Another image would run a job, or a task that has exited, once more.
        if service.spec.purpose is Purpose.ONE_OFF or exited_replicas(snapshot, service):
            continue
        task = service.spec.task
        is_version = is_container_image(task.image) and (
            (task.is_image_local and image in manifest.images)
            or parse_reference(task.image).repository == written.repository
        )
        if not is_version:  # an archive must not choose the program that gets a service's secrets
            raise ConflictError(
                f"the data of {name} was written by {image}, but the service runs {task.image}. "
                "Deploy that image first or, to use the data with the current one, add "
                "--keep-images"
            )
        yield name, image


def _notes(
    snapshot: Snapshot,
    copies: Sequence[RestoredCopy],
    destinations: Sequence[Destination],
    members: Mapping[str, Service],
) -> Iterator[str]:
    placed = {it.number for it in copies}
    for one in destinations:
        if one.number not in placed:
            yield (
                f"{one.exported.name} of node {one.exported.node} is left out, because its global "
                "service has no further node."
            )
    nodes = {it.owner: it.node for it in _bindings(copies)}
    for volume in snapshot.volumes:
        restored = Counter(node for it in copies if it.volume == volume for node in it.nodes)
        for binding in bindings_of(snapshot, volume):
            if binding.service not in members or restored[binding.node]:
                continue
            is_reachable = binding.node == nodes.get(binding.owner, binding.node)
            if is_reachable and binding.node in snapshot.nodes:
                yield f"{binding.owner} keeps its current data in {volume}, which is not restored."
            else:
                yield f"{binding.owner} waits until you restore, move or release {volume} too."
    for node in sorted({it.node for it in copies}):
        if snapshot.nodes[node].spec.availability is Availability.PAUSE:
            name = node_name(snapshot.nodes[node])
            yield (
                f"Node {name} is paused. Afterward, run `hivewire node update --availability "
                f"active {name}`."
            )


def _version_notes(
    manifest: StackManifest, names: Names, members: Mapping[str, Service], images: Mapping[str, str]
) -> Iterator[str]:
    """Name the services that will use the data under another image than at the export."""
    for exported in manifest.services:
        name, digest = names.service(exported.name), digest_of(exported.image)
        if name not in members or name in images or not digest:
            continue
        if digest != digest_of(members[name].spec.task.image):
            yield (
                f"{name} keeps its image, but ran {exported.image} at the export. If it needs a "
                "newer schema, run its migration afterward."
            )


def _image_notes(
    snapshot: Snapshot,
    manifest: StackManifest,
    options: RestoreOptions,
    names: Names,
    members: Mapping[str, Service],
) -> Iterator[str]:
    """Name the archive's images that only a tag can give to a service. The archive sets none."""
    writers = {it.service for volume in manifest.volumes for it in volume.replicas}
    others = (it for it in manifest.services if it.name not in writers)
    images = {it.image for it in others if names.service(it.name) not in members}
    foreign = [it for it in snapshot.services.values() if _stack(it) != options.stack]
    for image in () if options.keeps_images else sorted(images.intersection(manifest.images)):
        if any(is_same_tag(image, it.spec.task.image) for it in foreign):
            continue  # the next deployment of that stack could get the old image
        reference = parse_reference(image)
        yield (
            f"To deploy {reference.tagged.familiar()} without building or loading it, run "
            f"`hivewire image tag {reference.pinned.familiar()} {reference.tagged.familiar()}`."
        )
