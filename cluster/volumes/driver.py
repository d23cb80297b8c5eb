"""What the volume driver `local` takes: names, and options as `docker volume create -o` (pure).

Other drivers are programs that Docker loads as plugins; there are none here, and whoever asks for
one learns it before anything is made.

Source: moby `volume/local/local_unix.go`, mount(8).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from cluster.model.errors import InvalidArgumentError, UnimplementedError

DRIVER = "local"
NAME_LENGTH_MAX = 200
"""A file's name has 255 bytes at most."""
FILE_SYSTEMS = ("cifs", "nfs", "nfs4", "tmpfs")
"""Those that a volume may be mounted from. Disks belong into /etc/fstab, and are then bound."""
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
_OPTIONS = ("type", "device", "o")
_BIND_FLAGS = {"bind", "rbind", "rw", "ro", "defaults"}


@dataclass(frozen=True, slots=True)
class BoundDirectory:
    """A volume that is a directory of the machine."""

    path: str
    is_read_only: bool = False


@dataclass(frozen=True, slots=True)
class FileSystem:
    """A volume that is mounted while tasks use it."""

    kind: str
    """One of FILE_SYSTEMS."""
    device: str
    options: str
    """As mount(8) has them: `addr=10.0.0.1,rw`."""


def check_name(name: str) -> None:
    """Raise Invalid, in Docker's words, for a name that no volume can have."""
    if len(name) < 2:  # noqa: PLR2004  (the sentence says it)
        raise InvalidArgumentError(
            "volume name is too short, names should be at least two alphanumeric characters"
        )
    if not _NAME.fullmatch(name) or len(name) > NAME_LENGTH_MAX:
        raise InvalidArgumentError(
            f'"{name}" includes invalid characters for a local volume name, only '
            '"[a-zA-Z0-9][a-zA-Z0-9_.-]" are allowed. If you intended to pass a host directory, '
            "use absolute path"
        )


def check_driver(name: str) -> None:
    """Raise Unimplemented for a volume driver other than `local`; empty is `local`."""
    if name not in ("", DRIVER):
        raise UnimplementedError(
            f'volume driver "{name}" is not offered: volumes are directories of their node, or '
            f'what driver "{DRIVER}" mounts there (NFS: driver_opts type, o and device)'
        )


def backing(options: Mapping[str, str]) -> BoundDirectory | FileSystem | None:
    """Return what a volume with these driver options holds; None: a directory of its own.

    Raises:
        Invalid, Unimplemented: nothing can be mounted so.
    """
    for name in options:
        if name == "size":
            raise UnimplementedError("quota size requested but no quota support")
        if name not in _OPTIONS:
            raise InvalidArgumentError(f'invalid option: "{name}"')
    if not options:
        return None
    for name in ("type", "device"):
        if name not in options:
            raise InvalidArgumentError(f'missing required option: "{name}"')
    kind, device = options["type"].lower(), options["device"]
    words = [word for word in options.get("o", "").split(",") if word]
    if "bind" in words or "rbind" in words:  # the type is anything then, often `none`
        return _bound(device, words)
    if kind not in FILE_SYSTEMS:
        raise UnimplementedError(
            f'volumes of type "{options["type"]}" are not offered: take {", ".join(FILE_SYSTEMS)}, '
            "or a directory of the machine (type: none, o: bind, device: /path)"
        )
    if kind.startswith("nfs") and not any(word.startswith("addr=") for word in words):
        raise InvalidArgumentError('a volume of type "nfs" needs its server: o: "addr=HOST,…"')
    return FileSystem(kind, device, ",".join(words))


def _bound(device: str, words: list[str]) -> BoundDirectory:
    if not device.startswith("/"):
        raise InvalidArgumentError(f'a bound volume needs an absolute path, not device: "{device}"')
    if unknown := [word for word in words if word not in _BIND_FLAGS]:
        raise UnimplementedError(f'option "{unknown[0]}" of a bound volume is not offered')
    return BoundDirectory(device, is_read_only="ro" in words)
