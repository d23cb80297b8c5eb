"""Images for tests: directories of this machine."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from cluster.images.image import Image, ImageConfig, ImageError, OnProgress


class DirectoryImages:
    """Has the images that it was given."""

    def __init__(self, **images: Image) -> None:
        self._images = images

    async def ensure(
        self,
        reference: str,
        auth: str,  # noqa: ARG002
        on_progress: OnProgress,  # noqa: ARG002
        *,
        is_restart: bool = False,  # noqa: ARG002
    ) -> Image:
        if reference not in self._images:
            raise ImageError(f"No such image: {reference}")
        return self._images[reference]

    async def hold(self, task: str, image: Image, record: Path) -> None:
        """Keep nothing: nobody deletes these."""


def directory_image(layers: Sequence[Path], config: ImageConfig | None = None) -> Image:
    """Return the image of `layers`, topmost first."""
    return Image("sha256:1", "sha256:2", (), tuple(map(str, layers)), config or ImageConfig())


def libraries_of(program: str) -> list[str]:
    """Return the paths of a program's shared libraries; none if it is linked statically."""
    linked = subprocess.run(["ldd", program], check=False, capture_output=True, text=True)
    return [word for word in linked.stdout.split() if word.startswith("/")]


def copy_programs(root: Path, *names: str) -> None:
    """Put programs of this machine into `root`, with their libraries."""
    for name in names:
        program = shutil.which(name)
        assert program is not None
        for file in (*libraries_of(program), program):
            target = root / file.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, target)
