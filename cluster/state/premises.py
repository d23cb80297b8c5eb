"""Checks the facts on which a delayed transaction depends (pure, deterministic).

Source: `docs/design/control-plane.md`.
"""

from collections.abc import Iterable

from cluster.model.errors import ConflictError, ForbiddenError
from cluster.model.task import is_standalone
from cluster.state import changes as c
from cluster.state.snapshot import Snapshot

_LEAVE_SPECS_ALONE = frozenset({
    c.ExpectUser, c.ExpectVolume, c.ExpectSpecs, c.SetTurn,
    # Observations, which could as well arrive right after a request. Workers cause them at will.
    c.ReportStatus, c.SetNodeState, c.DescribeNode, c.SetImageCopies,
    # The routine work of control loops. `state.apply` guards the ports that they choose.
    c.DeleteTask, c.AllocateService, c.AllocateTask, c.AttachTask, c.AssignTask, c.SetDesiredState,
    c.SetPlacement, c.SetUpdateStatus, c.PutCertificate, c.DeleteCertificate, c.GrantImage,
})  # fmt: skip
"""The exceptions are listed, so that a new type of change is protected by default."""


def writes_specs(change: c.Change) -> bool:
    """Return whether a change advances `Snapshot.specs_version`.

    *Specs* are the state on which the checks of requests depend: the cluster object, nodes,
    networks, services, secrets, configs, image tags, containers, guests, volume bindings and moves.
    All managers must agree on the result, so changing it needs a new protocol level.
    """
    if isinstance(change, c.PutTask):
        return is_standalone(change.task)
    return type(change) not in _LEAVE_SPECS_ALONE


def check_premises(snapshot: Snapshot, changes: Iterable[c.Change]) -> None:
    """Raise ClusterError if a `Premise` among the changes does not hold."""
    for change in changes:
        if isinstance(change, c.ExpectUser):
            users = snapshot.cluster.users if snapshot.cluster else ()
            if all(user.fingerprint.hex() != change.fingerprint for user in users):
                raise ForbiddenError("the client certificate was revoked")
        elif isinstance(change, c.ExpectSpecs):
            if snapshot.specs_version != change.version:
                raise ConflictError("the cluster has changed since the checks; try again")
        elif isinstance(change, c.ExpectVolume):
            version = snapshot.volume_versions.get(change.volume, 0)
            if version != change.version:
                raise ConflictError(
                    f"a move or restore of volume {change.volume} has begun meanwhile: check "
                    "`hivewire volume ls` before you try again"
                )
