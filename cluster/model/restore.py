"""The record of a `stack restore`, from which its remaining steps follow (pure).

Source: `docs/design/volumes.md`.
"""

from dataclasses import dataclass, field
from enum import StrEnum

from cluster.model.ids import NodeId
from cluster.model.protocol_level import Since
from cluster.model.volume import VolumeBinding

STACK_RESTORES = Since(4, "`stack restore`")


class RestorePhase(StrEnum):
    """The phases of a restore, in order. `ABORTED` can take the place of any later one."""

    STAGING = "staging"
    """The nodes unpack the archive beside the data. No task or binding is affected."""
    STOPPING = "stopping"
    """The restore is committed. The stack's tasks stop, and no new one is assigned."""
    INSTALLING = "installing"
    """All tasks have stopped, and the bindings are changed. The nodes swap the directories."""
    STARTING = "starting"
    """All directories are swapped. The services are released, their dependencies first."""
    DONE = "done"
    ABORTED = "aborted"
    """It has failed before its commit, or a later restore has taken its place."""


@dataclass(frozen=True, slots=True)
class RestoredCopy:
    """One directory of an archive, and its place in the cluster."""

    number: int
    """Its index in the archive's manifest."""
    volume: str
    """The name of the volume that it becomes, or an absolute host path, as its bindings have it."""
    node: NodeId
    bindings: tuple[VolumeBinding, ...]
    """The bindings of its replicas, all to `node`."""
    replaces: tuple[NodeId, ...] = ()
    """The nodes to which these replicas have been bound. They may be removed, or be `node`."""
    labels: dict[str, str] = field(default_factory=dict)
    host_path: str = ""
    """The path that it replaces: `volume` itself, the device of a volume with `o=bind`, or ""."""
    is_nested: bool = False
    """Whether it is inside another host path of the restore, which brings its files along."""
    resolved_path: str = ""
    """The directory that it replaces, without symbolic links, as the user has seen it in the plan.

    It is empty for a volume, unless that is on a disk of its own.
    """
    local_name: str = ""
    """`volume` with the placeholders of its node expanded."""
    is_mount_point: bool = False
    """Whether `resolved_path` cannot be renamed, so that its entries are replaced instead."""

    @property
    def is_host_path(self) -> bool:
        """Whether its files are at a path of the host, rather than among the node's volumes."""
        return bool(self.host_path)

    @property
    def target(self) -> str:
        """The volume or path that its node replaces."""
        return self.resolved_path or self.local_name

    def covers(self, path: str) -> bool:
        """Return whether it replaces the files at a normalized host path."""
        return self.is_host_path and f"{path}/".startswith(f"{self.host_path}/")

    @property
    def nodes(self) -> frozenset[NodeId]:
        """The nodes on which no task may use the volume while it is replaced."""
        return frozenset({self.node, *self.replaces})


@dataclass(frozen=True, slots=True)
class Restore:
    """A restore of a stack's data."""

    id: str
    stack: str
    copies: tuple[RestoredCopy, ...]
    stages: tuple[tuple[str, ...], ...]
    """The names of the stack's services in the order in which they stop."""
    suffix: str
    """The end of the names under which the replaced data is kept."""
    updated_at: float
    """The Unix time of the last renewal, or of the last release of a stage."""
    phase: RestorePhase = RestorePhase.STAGING
    pending: tuple[int, ...] = ()
    """The numbers of the copies that their nodes must still install or, at the end, clean up."""
    started_stages: int = 0
    """The number of stages, from the last one, whose tasks may be assigned again."""
    error: str = ""
    """Why the last attempt to install a copy has failed, or why a copy is lost."""
    completed: dict[str, str] = field(default_factory=dict)
    """The one-off tasks that have completed on this data, and are not deployed yet, with images.

    The record and its `copies` stay until each is deployed, or the data is released or replaced.
    """

    @property
    def is_replacing(self) -> bool:
        """Whether it is committed, and some of its directories may still have the old data."""
        return self.phase in (RestorePhase.STOPPING, RestorePhase.INSTALLING)

    @property
    def is_over(self) -> bool:
        """Whether it has no more effect on tasks."""
        return self.phase in (RestorePhase.DONE, RestorePhase.ABORTED)


def kept_name(target: str, suffix: str, *, is_mount_point: bool = False) -> str:
    """Return the name or path to which the data of a volume or host path is renamed."""
    if is_mount_point:
        return f"{target}/.{suffix}"
    directory, slash, name = target.rpartition("/")
    return f"{directory}{slash}{name:.200}-{suffix}"
