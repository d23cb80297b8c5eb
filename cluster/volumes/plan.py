"""A task's mounts in the order in which they are made (pure).

Invariants: no target comes before one that is above it; whatever a bind shows of the machine, the
node's own files are hidden in it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from posixpath import normpath

from cluster.model.container import Mount, MountKind
from cluster.volumes.path_aliases import is_in

_TMPFS_MODE = 0o1777


@dataclass(frozen=True, slots=True)
class MountPoint:
    """One mount in a task's file system."""

    target: str
    source: str
    """A path of the machine, without links; empty: new memory."""
    options: tuple[str, ...]
    """As mount(8) has them: `rbind`, `rslave`, `ro`; of memory `mode` and `size`."""
    hidden: tuple[str, ...] = ()
    """What the task does not see of `source`: paths below it, each with a slash in front."""


def plan(
    mounts: Sequence[Mount], sources: Mapping[str, str], private: Iterable[str]
) -> tuple[MountPoint, ...]:
    """Return what is to be mounted, in this order.

    sources: of binds and volumes by target: paths of the machine, which exist, without links.
    private: what no task may see, under all its names.
    """
    points: list[MountPoint] = []
    for mount in sorted(mounts, key=lambda it: normpath(it.target).count("/")):
        target = normpath(mount.target)
        if mount.kind is MountKind.TMPFS:
            points.append(MountPoint(target, "", _tmpfs_options(mount)))
            continue
        source = sources[mount.target]
        hidden = _below(source, private) if mount.kind is MountKind.BIND else ()
        points.append(MountPoint(target, source, _bind_options(mount), hidden))
    return tuple(points)


def with_volumes_of(image: Sequence[str], mounts: Sequence[Mount]) -> tuple[Mount, ...]:
    """Return `mounts` and a volume without a name for each of an image's that none replaces."""
    taken = {normpath(mount.target) for mount in mounts}
    own = dict.fromkeys(normpath(target) for target in image)
    return (*mounts, *(Mount(MountKind.VOLUME, target) for target in own if target not in taken))


def _tmpfs_options(mount: Mount) -> tuple[str, ...]:
    options = [f"mode={mount.mode or _TMPFS_MODE:o}"]
    if mount.size_bytes:
        options.append(f"size={mount.size_bytes}")
    return (*options, "ro") if mount.is_read_only else tuple(options)


def _bind_options(mount: Mount) -> tuple[str, ...]:
    options = ["rbind" if mount.is_recursive else "bind"]
    if mount.propagation in ("slave", "rslave"):
        options.append("rslave")
    return (*options, "ro") if mount.is_read_only else tuple(options)


def _below(source: str, private: Iterable[str]) -> tuple[str, ...]:
    inside = [path for path in private if path != source and is_in(path, source)]
    return tuple(path[len(source.rstrip("/")) :] for path in inside)
