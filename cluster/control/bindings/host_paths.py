"""Finds the mounts that reach the same files of a host under different names (pure).

Example: the bind mounts `/srv/pg` and `/srv/pg/data` overlap, and so does a volume with the options
`o=bind,device=/srv/pg`. `/srv/pg2` overlaps with none of them. Neither does `/`, a socket or a path
under `/run`, which are not data. Only the nodes could follow symbolic links.

A mount of `/srv` or `/var/log` is a view of the host, as backup tools and log collectors have. It
does not overlap with the directories inside it.

Source: hier(7), for the directories that belong to no single program.
"""

from collections.abc import Iterable, Mapping
from functools import cached_property

from cluster.model.task import Task
from cluster.model.volume import (
    VolumeBinding,
    host_path,
    is_system_path,
    volume_name,
)
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group

COMMON_DIRECTORIES = frozenset({
    "/tmp", "/var/tmp", "/var/log",  # noqa: S108
    "/var/lib/docker", "/var/lib/docker/containers", "/var/lib/docker/volumes",
})  # fmt: skip
"""Directories that many programs use at once, so that none of them is one server's data."""
_PARENTS = COMMON_DIRECTORIES | {
    "/etc",
    "/home",
    "/media",
    "/mnt",
    "/opt",
    "/srv",
    "/var",
    "/var/lib",
}
"""Directories whose subdirectories belong to different programs. A disk at `/mnt` may still be one
database's, so two mounts of the same one overlap."""


class HostPaths:
    """The host paths in one snapshot, by the name under which a mount of them is bound."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    def add(self, task: Task) -> None:
        """Take the mounts of a task into account that is not on a node yet."""
        if paths := _of_tasks([task]):
            self._paths.update(paths)

    def overlapping(self, volume: str, path: str) -> list[str]:
        """Return a volume, and all others that overlap with its `host_path`."""
        return _overlapping(volume, path, self._paths) if path else [volume]

    def overlapping_in_use(self, binding: VolumeBinding) -> list[str]:
        """Return a bound volume, and the overlapping ones that tasks on its node mount."""
        paths = self._snapshot.tasks.by_node.get(binding.node, NO_TASKS).derive(_of_group)
        volume = binding.volume
        path = volume if volume.startswith("/") else paths.get(volume, "")
        return _overlapping(volume, path, paths) if path else [volume]

    @cached_property
    def _paths(self) -> dict[str, str]:
        paths = {it: it for it in self._snapshot.volumes if it.startswith("/")}
        for tasks in self._snapshot.tasks.by_node.values():
            paths |= tasks.derive(_of_group)
        return paths


def is_shared_directory(path: str) -> bool:
    """Return whether a directory holds the files of many programs, as `/srv` does."""
    return path in _PARENTS


def is_within(path: str, directory: str) -> bool:
    """Return whether a normalized path is a directory, or is below it."""
    return f"{path}/".startswith(f"{directory}/")


def _overlapping(volume: str, path: str, paths: Mapping[str, str]) -> list[str]:
    found = (
        name
        for name, other in paths.items()
        if (other.startswith(path) or path.startswith(other)) and name != volume
        if other == path or _encloses(path, other) or _encloses(other, path)
        if not (is_system_path(path) or is_system_path(other))
    )
    return [volume, *sorted(found)]


def _encloses(outer: str, inner: str) -> bool:
    return outer not in _PARENTS and is_within(inner, outer)


def _of_group(tasks: Group) -> dict[str, str]:
    return _of_tasks(tasks.values())


def _of_tasks(tasks: Iterable[Task]) -> dict[str, str]:
    return {
        volume_name(task, mount): path
        for task in tasks
        for mount in task.spec.mounts
        if mount.source and (path := host_path(task, mount))
    }
