"""Finds all paths through which mounts expose the same directory (pure).

The node's private files must be hidden from tasks under each of these paths.
"""

from __future__ import annotations

from typing import NamedTuple

_ESCAPES = (("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\"))


class _Mount(NamedTuple):
    device: str
    root: str
    """Directory of the file system that is mounted, which is `/` unless this is a bind mount."""
    point: str


def aliases_of(path: str, mountinfo: str) -> list[str]:
    """Return `path`, followed by all other host paths that lead to the same files.

    Such paths exist if the directory, a parent or a subdirectory is also mounted elsewhere, for
    example by a bind mount. A path is included even if a later mount currently hides it.

    Args:
        path: An absolute path without symlinks.
        mountinfo: Contents of /proc/self/mountinfo; see proc(5).
    """
    mounts = list(map(_read, mountinfo.splitlines()))
    above = [mount for mount in mounts if is_in(path, mount.point)]
    found = {path: None}
    if above:
        own = max(above, key=lambda mount: len(mount.point))
        inside = _join(own.root, path[len(own.point.rstrip("/")) :])
        for mount in mounts:
            if mount.device != own.device:
                continue
            if is_in(inside, mount.root):
                found[_join(mount.point, inside[len(mount.root.rstrip("/")) :])] = None
            elif is_in(mount.root, inside) and not is_in(mount.point, path):
                found[mount.point] = None
    return list(found)


def is_in(path: str, directory: str) -> bool:
    """Return whether `path` is `directory` or lies below it, comparing only the strings."""
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")


def _read(line: str) -> _Mount:
    _, _, device, root, point = line.split(" ", 5)[:5]
    for code, character in _ESCAPES:
        root, point = root.replace(code, character), point.replace(code, character)
    return _Mount(device, root, point)


def _join(directory: str, rest: str) -> str:
    return f"{directory.rstrip('/')}{rest}" or "/"
