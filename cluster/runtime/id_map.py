"""Which users this process's user namespace has: all of the machine's, or few of them."""

from __future__ import annotations

from pathlib import Path

_ID_MAP = Path("/proc/self/uid_map")
_GID_MAP = Path("/proc/self/gid_map")


def is_host_root() -> bool:
    """Whether root here is the machine's root, and not an ordinary user of it."""
    return _id_ranges()[0][:2] == (0, 0)


def has_user(uid: int) -> bool:
    """Whether there is a user `uid`; an ordinary user may have but his own."""
    return any(first <= uid < first + count for first, _, count in _id_ranges())


def has_group(gid: int) -> bool:
    """Return whether group `gid` is mapped in this user namespace."""
    return any(first <= gid < first + count for first, _, count in _id_ranges(_GID_MAP))


def unmapped_user_error(uid: int) -> str:
    """Return why no task can run as user `uid` here, for people; empty: it can."""
    if has_user(uid):
        return ""
    return f"this node has no user {uid}: install the package uidmap there, and reboot"


def max_uid() -> int:
    """Return the highest number of a user, and of a group."""
    return max(first + count - 1 for first, _, count in _id_ranges())


def _id_ranges(path: Path | None = None) -> list[tuple[int, int, int]]:
    """Return the ranges: the first one here, who that is outside, how many (user_namespaces(7))."""
    lines = (path or _ID_MAP).read_text().splitlines()
    return [(int(a), int(b), int(c)) for a, b, c in map(str.split, lines)]
