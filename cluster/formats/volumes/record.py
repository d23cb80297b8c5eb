"""The metadata of a file in a volume, as volume moves and exports transfer it (pure)."""

import stat
from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple

EXTENT_BYTES_MAX = 256 * 1024
_ATTRIBUTES = (
    "security.capability", "system.posix_acl_access", "system.posix_acl_default",
    "system.nfs4_acl", "btrfs.compression",
)  # fmt: skip
"""The extended attributes that are copied, besides `user.*`. Any other fails the copy."""

type Extents = Iterable[tuple[int, bytes]]
"""The data of a regular file, as offsets and at most `EXTENT_BYTES_MAX` bytes at each of them."""


class Action(Enum):
    """The effect of a record on the entry with its name."""

    CREATE = auto()
    """Create it. It must not exist."""
    REPLACE = auto()
    """Create it in place of any other file. An existing directory keeps its contents."""
    PATCH = auto()
    """Set the size and metadata of a regular file, and overwrite the given extents."""
    DELETE = auto()
    """Delete it, with all its contents."""


class Record(NamedTuple):
    """The metadata of one file or directory in a volume stream."""

    name: str
    mode: int
    uid: int
    gid: int
    atime_ns: int | None
    """None in an export, whose bytes would otherwise change when a file is read."""
    mtime_ns: int
    attributes: dict[str, str]
    """Extended attributes, including ACLs, with hexadecimal values."""
    size_bytes: int = 0
    symlink: str = ""
    hard_link: str = ""
    """If this file is a hard link, the absolute path of its target, which is earlier in the stream.
    """
    is_leaving: bool = False
    action: Action = Action.CREATE

    @property
    def has_data(self) -> bool:
        """Whether the file's contents follow this metadata record in the stream."""
        return stat.S_ISREG(self.mode) and not self.hard_link

    def check_attributes(self) -> None:
        """Raise ValueError if an extended attribute may not be copied to another node."""
        for key in self.attributes:
            if key not in _ATTRIBUTES and not key.startswith("user."):
                raise ValueError(
                    f"a volume with the extended attribute {key!r} (on {self.name!r}) cannot be "
                    "copied: only `user.*`, ACLs and file capabilities are supported"
                )
