"""Decides whether a node may delete one of its volumes, and ends its bindings afterward (pure).

Invariant: only a node's report that it has deleted a volume on request ends a binding here. A
volume that is merely missing may be on a disk that comes back.
"""

from dataclasses import dataclass

from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId
from cluster.model.restore import RestorePhase
from cluster.state.changes import Change, ExpectVolume, ForgetStaleCopy, ReleaseVolume
from cluster.state.snapshot import Snapshot
from cluster.state.volume_moves import locked_nodes
from cluster.state.volumes import bindings_of


@dataclass(frozen=True, slots=True)
class VolumeRemoval:
    """A node's request to the managers for permission to delete a local volume.

    If the volume was bound, or was an outdated copy left by a move to another node, the node sends
    the request again with `is_done` set after deleting it.
    """

    volume: str
    is_done: bool = False
    version: int = 0
    """With `is_done`, the version in the permit for the deletion."""
    move: str = ""
    """If set, the node asks to install the copy of this move or restore in the volume's place."""


@dataclass(frozen=True, slots=True)
class RemovalPermit:
    """The managers' permission for a node to delete a volume."""

    is_stale: bool = False
    """Whether the volume is an outdated copy that was left behind by a move to another node.

    If so, the node must notify the managers after it has deleted the copy.
    """
    version: int = 0
    """See `ExpectVolume`."""
    is_bound: bool = False
    """Whether the volume is bound to a removed service. The node must then notify them too."""


def decide_removal(
    snapshot: Snapshot, node: NodeId, removal: VolumeRemoval
) -> tuple[RemovalPermit, list[Change]]:
    """Decide whether a node may delete a volume.

    Args:
        snapshot: The cluster state.
        node: The node that sent the request.
        removal: The request.

    Returns:
        The permit for the node, and the changes to commit before it is sent.

    Raises:
        ConflictError: If the volume is being moved, or holds the data of an existing service.
            With `removal.move`, only if that move was aborted or has timed out.
    """
    name = removal.volume
    if removal.move:
        restore = snapshot.restores.get(removal.move)
        is_installing = restore is not None and restore.phase is RestorePhase.INSTALLING
        if removal.move not in snapshot.moves and not is_installing:
            raise ConflictError("the move or restore was aborted or has timed out")
        return RemovalPermit(), []
    if node in locked_nodes(snapshot, name):
        raise ConflictError(f"remove {name}: volume is in use - it is being moved")
    owners = {it.service for it in bindings_of(snapshot, name) if it.node == node}
    users = sorted(
        service.spec.name
        for service in (snapshot.services.values() if owners else ())
        if service.spec.name in owners or any(it.source == name for it in service.spec.task.mounts)
    )
    if users:
        raise ConflictError(
            f"remove {name}: volume is in use - it holds the data of service {', '.join(users)}. "
            "Remove the service, or scale it to 0 and run "
            f"`hivewire volume release --node {node} {name}`"
        )
    is_stale = node in snapshot.stale_copies.get(name, {})
    permit = RemovalPermit(is_stale, snapshot.volume_versions.get(name, 0), is_bound=bool(owners))
    if not removal.is_done or not (is_stale or owners):
        return permit, []
    changes: list[Change] = [ExpectVolume(name, removal.version)]
    if is_stale:
        changes.append(ForgetStaleCopy(name, node))
    if owners:
        changes.append(ReleaseVolume(name, node))
    return permit, changes
