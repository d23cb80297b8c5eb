"""Keeps a renamed service of a stack from writing to a volume beside its former self (pure).

The services of a stack may share a volume. But if `db` becomes `database` in the file, and the
deployment does not prune, two servers run on one data directory.

`hivewire stack deploy` lists the services of its file, so the former self is one that is missing.
Docker's client sends one service at a time. There, it is a service of an earlier deployment that
runs the same program with the same mounts.
"""

from __future__ import annotations

from collections.abc import Collection

from cluster.control.slots import has_completed
from cluster.control.volumes.hidden_data import own_bindings
from cluster.model.errors import FailedPreconditionError
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import SHARED_VOLUMES_LABEL
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.model.volume import local_mounts
from cluster.state.snapshot import Snapshot

SAME_DEPLOYMENT_S = 60.0
"""Age below which a service counts as created by the same `docker stack deploy`."""


def check_renamed(new: Service, snapshot: Snapshot, peers: Collection[str], now: float) -> None:
    """Check that a new service does not write to the data of a service that it replaces.

    Args:
        new: The new service.
        snapshot: The state before the request.
        peers: The names of all services in the deployment, or none if its client does not say.
        now: Current Unix time in seconds.

    Raises:
        FailedPreconditionError: If it does.
    """
    stack = new.spec.labels.get(STACK_LABEL)
    if stack is None or not _is_sole_writer(new.spec):
        return
    # Each service has its own expansion of such a template.
    mounts = (it for it in new.spec.task.mounts if ".Service." not in it.source)
    written = {it.source for it in mounts if it.source and not it.is_read_only}
    for old in snapshot.services.values():
        if old.spec.labels.get(STACK_LABEL) != stack or not _is_sole_writer(old.spec):
            continue
        if peers:
            is_replaced = old.spec.name not in peers
            reason = "is no longer in the file, but"
        else:
            is_earlier = now - old.meta.created_at >= SAME_DEPLOYMENT_S
            is_replaced = is_earlier and _program(old.spec.task) == _program(new.spec.task)
            reason = f"runs the same program as {new.spec.name}, and"
        if is_replaced and (contested := written & _data_of(old, snapshot)):
            raise FailedPreconditionError(
                f"service {old.spec.name} {reason} still writes to the volume {min(contested)}, "
                "and two servers corrupt a database. If it was renamed, use --prune. If they can "
                f"share the volume, set the service label {SHARED_VOLUMES_LABEL}=true"
            )


def _is_sole_writer(spec: ServiceSpec) -> bool:
    """Return whether a service is a server that runs, and has not agreed to share its volumes."""
    has_tasks = spec.mode.is_global or spec.replicas > 0
    return has_tasks and not (spec.mode.is_job or spec.settings.shares_volumes)


def _program(task: TaskSpec) -> tuple[object, ...]:
    """Return the parts of a task spec that a rename leaves alone, even after its tag has moved."""
    mounts = {(it.source, it.target) for it in task.mounts}
    tag = task.image.partition("@")[0]
    return tag, task.entry_point, task.command, set(task.environment), mounts


def _data_of(service: Service, snapshot: Snapshot) -> set[str]:
    """Return the local volumes and host directories that a service may still write to."""
    if has_completed(snapshot, service):
        return set()
    task = service.spec.task
    local = {it.source for it in local_mounts(task, service.spec.settings)}
    local |= {it.volume for it in own_bindings(service, snapshot)}
    return local & {it.source for it in task.mounts if not it.is_read_only}
