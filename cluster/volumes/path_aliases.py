"""Finds all paths through which mounts expose the same directory (pure).

The node's private files must be hidden from tasks under each of these paths.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.linux.mount_table import is_in, parse_mounts


def with_aliases(paths: Iterable[str], mountinfo: str) -> list[str]:
    """Return the `aliases_of` all paths, sorted, so that a directory precedes its contents."""
    return sorted({alias for path in paths for alias in aliases_of(path, mountinfo)})


def aliases_of(path: str, mountinfo: str) -> list[str]:
    """Return `path`, followed by all other host paths that lead to the same files.

    Such paths exist if the directory, a parent or a subdirectory is also mounted elsewhere, for
    example by a bind mount. A path is included even if a later mount currently hides it.

    Args:
        path: An absolute path without symlinks.
        mountinfo: Contents of /proc/self/mountinfo; see proc(5).
    """
    mounts = parse_mounts(mountinfo)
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


def _join(directory: str, rest: str) -> str:
    """Return a normalized path. With a trailing slash, a path would count as its own alias."""
    return f"{directory.rstrip('/')}{rest}".rstrip("/") or "/"
