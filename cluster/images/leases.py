"""Which tasks need which images: a link per task in the store, to a file that the task keeps.

Daemons that share a store see each other's tasks by it. A use ends with the task's file: nobody has
to take a link back, whatever dies.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import msgspec

from cluster.images.image import Image


@dataclass(frozen=True, slots=True)
class ImageLease:
    """A task that needs an image."""

    task: str
    image: Image


class ImageLeases:
    """The links in one directory."""

    def __init__(self, directory: Path) -> None:
        """Use `directory`, made when a task needs an image."""
        self._directory = directory

    def add(self, task: str, record: Path) -> None:
        """Note that a task needs the image that `record` describes, as long as that exists."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        link = self._directory / task
        link.unlink(missing_ok=True)
        link.symlink_to(record.absolute())

    def current(self) -> list[ImageLease]:
        """Return all uses."""
        found = ((link.name, _read(link)) for link in self._links())
        return [ImageLease(task, image) for task, image in found if image is not None]

    def remove_stale(self) -> None:
        """Delete the links of tasks that need no image any more; nobody may `add` meanwhile."""
        for link in self._links():
            if not link.exists():
                link.unlink()

    def _links(self) -> list[Path]:
        return sorted(self._directory.glob("*"))


def _read(link: Path) -> Image | None:
    try:
        return msgspec.json.decode(link.read_bytes(), type=Image)
    except (FileNotFoundError, NotADirectoryError, msgspec.MsgspecError):
        return None  # what a machine that lost its power left of a task
