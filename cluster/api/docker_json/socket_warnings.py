"""Warns about tasks that expect the Docker socket but cannot use it (pure)."""

from __future__ import annotations

from collections.abc import Collection
from posixpath import dirname

from cluster.model.container import ENGINE_SOCKETS, HOST_IMAGE, MountKind, is_engine_socket
from cluster.model.service import TaskSpec

_PARENTS = frozenset(map(dirname, ENGINE_SOCKETS))


def socket_warnings(task: TaskSpec) -> list[str]:
    """Return a warning if a task mounts only the socket's directory, or may not open the socket.

    Access to the API is equivalent to root, so neither case grants it implicitly.
    """
    if task.image == HOST_IMAGE and not task.user and any(map(is_engine_socket, task.mounts)):
        text = f"tasks of image {HOST_IMAGE} run as nobody, who cannot open the Docker socket"
        return [f"{text}: add `--user root` (not needed on rootless nodes)"]
    return missing_socket_warnings([it.source for it in task.mounts if it.kind is MountKind.BIND])


def missing_socket_warnings(sources: Collection[str]) -> list[str]:
    """Return a warning for each mount source that would contain the socket only in Docker."""
    if any(socket in sources for socket in ENGINE_SOCKETS):
        return []
    return [
        f"the mount of {source} does not include the Docker socket: to give the task "
        f"access to the API, also mount {ENGINE_SOCKETS[0]}"
        for source in sources
        if source in _PARENTS
    ]
