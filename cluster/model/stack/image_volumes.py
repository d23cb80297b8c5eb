"""The rules for an image's `VOLUME` paths on which clients and nodes agree (pure).

Source: `docs/design/volumes.md`.
"""

import re
from collections.abc import Iterable
from posixpath import normpath

from cluster.model.container import Mount, MountKind
from cluster.model.stack.names import hashed_name

SERVICE_LABEL = "com.docker.stack.service"
SLOT_LABEL = "com.docker.stack.slot"
TARGET_LABEL = "com.docker.stack.target"
"""These volume labels record the service, replica and path whose data a volume holds."""


def is_random_name(volume: str) -> bool:
    """Return whether a volume has the kind of name that a node gives to an anonymous one."""
    return re.fullmatch(r"[0-9a-f]{64}", volume) is not None


def generated_name(stack: str, service: str, path: str, slot: int | str) -> str:
    """Return the name of the volume that a deployment generates for a `VOLUME` path."""
    words = service.removeprefix(stack) + path
    return f"{hashed_name(stack, words, f'{stack} {service} {path}'.encode())}.{slot}"


def enclosing_volume(path: str, mounts: Iterable[Mount]) -> Mount | None:
    """Return the innermost mount above a normalized path, if that is a named volume."""
    above = (it for it in mounts if path.startswith(f"{normpath(it.target)}/"))
    mount = max(above, key=lambda it: len(normpath(it.target)), default=None)
    if mount and mount.kind is MountKind.VOLUME and mount.source:
        return mount
    return None
