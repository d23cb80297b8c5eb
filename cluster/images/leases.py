"""Tracks which images tasks use, with one symlink per task to a file in the task's directory.

Daemons that share a store see each other's leases. A lease ends when the task's file disappears, so
it never has to be released explicitly, even after a crash.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import msgspec

from cluster.images.image import Image


@dataclass(frozen=True, slots=True)
class ImageLease:
    """A task's claim on an image, which protects the image from removal."""

    task: str
    image: Image


class ImageLeases:
    """The image leases of all tasks, stored as symlinks in one directory."""

    def __init__(self, directory: Path) -> None:
        """Store the leases in `directory`, which is created with the first lease."""
        self._directory = directory

    def add(self, task: str, record: Path) -> None:
        """Protect the image that `task` uses from removal.

        `record` is the path of a JSON file that describes the image. The protection ends when that
        file is deleted or renamed.
        """
        self._directory.mkdir(mode=0o700, exist_ok=True)
        link = self._directory / task
        link.unlink(missing_ok=True)
        link.symlink_to(record.absolute())

    def current(self) -> list[ImageLease]:
        """Return all active leases."""
        found = ((link.name, _read(link)) for link in self._links())
        return [ImageLease(task, image) for task, image in found if image is not None]

    def remove_stale(self) -> None:
        """Delete the symlinks of expired leases. Must not run concurrently with `add`."""
        for link in self._links():
            if not link.exists():
                link.unlink()

    def _links(self) -> list[Path]:
        return sorted(self._directory.glob("*"))


def _read(link: Path) -> Image | None:
    try:
        return msgspec.json.decode(link.read_bytes(), type=Image)
    except (FileNotFoundError, NotADirectoryError, msgspec.MsgspecError):
        return None  # the lease expired, or a power loss truncated the file
