"""The transitions of a stack restore, and the tasks that it holds back (pure).

Invariants:
- A stack has at most one committed restore. From its commit until all of its copies are installed,
  no task of the stack is assigned, so none sees old and new data together.
- No task that could change a staging directory is assigned during the upload.
- A step that does not apply to the current phase is ignored, so each can be repeated. Only the
  commit is rejected instead.

Source: `docs/design/volumes.md`.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import assert_never

from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId
from cluster.model.label_names import STACK_LABEL
from cluster.model.restore import Restore, RestoredCopy, RestorePhase
from cluster.model.task import Task
from cluster.model.volume import (
    VolumeBinding,
    host_path,
    mounted_volumes,
    volume_name,
    writes_to_host,
)
from cluster.state.changes import AdvanceRestore, BeginRestore, RestoreStep
from cluster.state.snapshot import Snapshot

FINISHED_MAX = 64
"""The number of finished restores that stay recorded, because their clients poll for the result."""
_PHASES = {
    RestoreStep.RENEW: (RestorePhase.STAGING,),
    RestoreStep.ABORT: (RestorePhase.STAGING,),
    RestoreStep.COMMIT: (RestorePhase.STAGING,),
    RestoreStep.CONFIRM_STOP: (RestorePhase.STOPPING,),
    RestoreStep.INSTALL: (RestorePhase.INSTALLING,),
    RestoreStep.FAIL: (RestorePhase.INSTALLING,),
    RestoreStep.START: (RestorePhase.STARTING,),
    RestoreStep.CLEAN: (RestorePhase.DONE, RestorePhase.ABORTED),
}
"""The phases in which each step applies."""


def stack_of(task: Task) -> str:
    """Return the name of a task's stack, or ""."""
    return task.service_labels.get(STACK_LABEL, "")


def sources_of(task: Task) -> set[str]:
    """Return the named volumes of a task, and the host paths to which it can write."""
    paths = {volume_name(task, it) for it in task.spec.mounts if writes_to_host(it)}
    return mounted_volumes(task) | paths


def uses_copy(task: Task, copy: RestoredCopy) -> bool:
    """Return whether a task would use the data that a copy replaces, if it ran on its node."""
    if copy.volume in sources_of(task):
        return True
    return copy.is_host_path and any(copy.covers(host_path(task, it)) for it in task.spec.mounts)


def holding_restore(snapshot: Snapshot, task: Task) -> Restore | None:
    """Return the restore for which a task must wait before it is assigned, if there is one."""
    for restore in snapshot.restores.values():
        is_member = stack_of(task) == restore.stack
        if restore.is_replacing:
            if is_member or any(uses_copy(task, it) for it in restore.copies):
                return restore
        elif restore.phase is RestorePhase.STAGING:
            if any(it.is_mount_point and uses_copy(task, it) for it in restore.copies):
                return restore
        elif restore.phase is RestorePhase.STARTING and is_member:
            started = restore.stages[::-1][: restore.started_stages]
            if not any(task.service_name in stage for stage in started):
                return restore
    return None


def completed_image(snapshot: Snapshot, stack: str, service: str) -> str | None:
    """Return the image with which an undeployed service had completed on restored data, if any."""
    for restore in snapshot.restores.values():
        is_committed = restore.phase is not RestorePhase.STAGING
        if restore.stack == stack and is_committed and service in restore.completed:
            return restore.completed[service]
    return None


def without_completion(restores: Mapping[str, Restore], service: str) -> dict[str, Restore]:
    """Return the restores after the creation of a service, whose own tasks count from then on."""

    def without_service(restore: Restore) -> Restore:
        others = {name: image for name, image in restore.completed.items() if name != service}
        return replace(restore, completed=others)

    return {key: without_service(it) for key, it in restores.items()}


def without_released_data(snapshot: Snapshot) -> dict[str, Restore]:
    """Return the restores, without the completions of those whose volumes are all released."""

    def is_released(restore: Restore) -> bool:
        bindings = (snapshot.volumes.get(it.volume, {}).values() for it in restore.copies)
        return restore.is_over and all(it.is_released for owners in bindings for it in owners)

    return {
        key: replace(restore, completed={}) if is_released(restore) else restore
        for key, restore in snapshot.restores.items()
    }


def apply_restore(snapshot: Snapshot, change: BeginRestore | AdvanceRestore) -> Snapshot:
    """Apply a step of a restore, and return the resulting snapshot.

    Raises:
        ConflictError: If a restore that has been aborted is committed.
    """
    if isinstance(change, BeginRestore):
        return _begin(snapshot, change.restore)
    restore = snapshot.restores.get(change.id)
    if restore is None or restore.phase not in _PHASES[change.step]:
        if change.step is RestoreStep.COMMIT:
            raise ConflictError("it has timed out, or another restore of the stack has begun")
        return snapshot
    if change.step is RestoreStep.COMMIT:
        for other in snapshot.restores.values():
            if other.stack == restore.stack and other is not restore:
                ended = other if other.is_over else _entered(other, RestorePhase.ABORTED)
                snapshot = _put(snapshot, replace(ended, completed={}))
    elif change.step is RestoreStep.CONFIRM_STOP:
        snapshot = _rebind(snapshot, restore)
    return _put(snapshot, _advanced(restore, change))


def _begin(snapshot: Snapshot, restore: Restore) -> Snapshot:
    """Add a restore. It ends an upload for the same stack, whose client may be gone."""
    finished = [key for key, it in snapshot.restores.items() if _is_spent(it)]
    finished.sort(key=lambda it: (snapshot.restores[it].updated_at, it))
    table = {
        key: _entered(other, RestorePhase.ABORTED)
        if (other.stack, other.phase) == (restore.stack, RestorePhase.STAGING)
        else other
        for key, other in snapshot.restores.items()
        if key not in finished[:-FINISHED_MAX]
    }
    return replace(snapshot, restores={**table, restore.id: restore})


def _advanced(restore: Restore, change: AdvanceRestore) -> Restore:  # noqa: PLR0911  (one match)
    pending = tuple(it for it in restore.pending if it != change.number)
    match change.step:
        case RestoreStep.RENEW:
            return replace(restore, updated_at=change.timestamp)
        case RestoreStep.ABORT:
            return _entered(restore, RestorePhase.ABORTED)
        case RestoreStep.COMMIT:
            # An archive with only images has nothing for which tasks would have to stop.
            phase = RestorePhase.STOPPING if restore.copies else RestorePhase.DONE
            return replace(restore, phase=phase)
        case RestoreStep.CONFIRM_STOP:
            return _entered(restore, RestorePhase.INSTALLING)
        case RestoreStep.INSTALL:
            phase = RestorePhase.INSTALLING if pending else RestorePhase.STARTING
            return replace(restore, phase=phase, pending=pending, error=change.error)
        case RestoreStep.FAIL:
            return replace(restore, error=change.error) if pending != restore.pending else restore
        case RestoreStep.START:
            if change.number > len(restore.stages):
                return _entered(restore, RestorePhase.DONE)
            count = max(change.number, restore.started_stages)
            return replace(restore, started_stages=count, updated_at=change.timestamp)
        case RestoreStep.CLEAN:
            # The rest of the record stays, for a client that waits for it.
            is_needed = pending or restore.completed
            return replace(restore, pending=pending, copies=restore.copies if is_needed else ())
        case _:
            assert_never(change.step)


def _entered(restore: Restore, phase: RestorePhase) -> Restore:
    """Return a restore at the start of a phase in which the node of each copy has work to do."""
    pending = tuple(it.number for it in restore.copies if not it.is_nested)
    completed = {} if phase is RestorePhase.ABORTED else restore.completed
    return replace(restore, phase=phase, pending=pending, completed=completed)


def _is_spent(restore: Restore) -> bool:
    return restore.is_over and not restore.pending and not restore.completed


def _put(snapshot: Snapshot, restore: Restore) -> Snapshot:
    return replace(snapshot, restores={**snapshot.restores, restore.id: restore})


def _rebind(snapshot: Snapshot, restore: Restore) -> Snapshot:
    """Bind the replicas to their new copies, and mark those that stay behind as stale."""
    volumes, stale = dict(snapshot.volumes), dict(snapshot.stale_copies)
    for name in dict.fromkeys(it.volume for it in restore.copies):
        copies = [it for it in restore.copies if it.volume == name]
        moved = {node: copy for copy in copies for node in copy.replaces}
        bindings = [_followed(it, moved) for it in volumes.get(name, {}).values()]
        bindings += (binding for copy in copies for binding in copy.bindings)
        volumes[name] = {it.owner: it for it in bindings}
        if not name.startswith("/"):
            current = {it.node for it in copies}
            successors = {node: it.node for node, it in moved.items()}
            stale[name] = {
                node: successors.get(successor, successor) if node not in moved else successor
                for node, successor in (stale.get(name, {}) | successors).items()
                if node not in current and node in snapshot.nodes
            }
    versions = {it.volume: snapshot.index for it in restore.copies}
    return replace(
        snapshot,
        volumes=volumes,
        stale_copies={name: nodes for name, nodes in stale.items() if nodes},
        volume_versions=snapshot.volume_versions | versions,
    )


def _followed(binding: VolumeBinding, moved: Mapping[NodeId, RestoredCopy]) -> VolumeBinding:
    """Return a binding on the new node of its copy. Others' host paths are their own data."""
    copy = moved.get(binding.node)
    if copy is None or binding.volume.startswith("/") or binding.is_released or not binding.slot:
        return binding
    return replace(binding, node=copy.node, node_name=copy.bindings[0].node_name, restored_since=())
