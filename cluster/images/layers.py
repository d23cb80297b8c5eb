"""Unpacked layers: each is one directory, whichever images have it.

    layers/CHAIN           the files
    layers/CHAIN.size      how many bytes they have
    layers/CHAIN.new/      what is being unpacked

Invariant: a layer that has its final name is whole and on the disk; one that was interrupted is
begun anew.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from cluster.file_tree import remove_tree
from cluster.images.image import ImageFailure
from cluster.images.locks import locked

UNPACK_TIMEOUT_S = 3600.0
_PACKAGE_ROOT = Path(__file__).resolve().parents[2]
_PROGRAM = """\
import sys
sys.path.insert(0, sys.argv[1])
from cluster.images.unpack import run
run()
"""


class Layers:
    """The layers in one directory, which several daemons may share."""

    def __init__(self, directory: Path) -> None:
        """Use `directory`, which exists."""
        self._directory = directory

    def path(self, chain: str) -> str:
        """Return where the files of a layer are."""
        return str(self._directory / chain)

    def has(self, chain: str) -> bool:
        """Return whether a layer is here."""
        return (self._directory / chain).is_dir()

    def size_bytes(self, chain: str) -> int:
        """Return how many bytes a layer's files have; 0: it is not here."""
        try:
            return int((self._directory / f"{chain}.size").read_text())
        except (OSError, ValueError):
            return 0

    def names(self) -> set[str]:
        """Return the layers that are here, or were begun."""
        return {path.name.partition(".")[0] for path in self._directory.glob("*")}

    def remove(self, chain: str) -> int:
        """Delete a layer and return how many bytes it had; nobody may use it, or unpack one."""
        size = self.size_bytes(chain)
        fresh = self._directory / f"{chain}.new"
        remove_tree(fresh, ignore_errors=True)
        with contextlib.suppress(FileNotFoundError):  # it was begun only
            (self._directory / chain).rename(fresh)  # what is half deleted must not count
        remove_tree(fresh, ignore_errors=True)
        for end in ("size", "lock"):
            (self._directory / f"{chain}.{end}").unlink(missing_ok=True)
        return size

    async def add(self, chain: str, below: Sequence[str], archive: Path) -> None:
        """Unpack a layer unless it is here; below: the layers under it, topmost first.

        Raises:
            ImageFailure: it cannot be unpacked; nothing is left of it.
        """
        async with locked(self._directory / f"{chain}.lock") as lock:
            if self.has(chain):
                return
            fresh = self._directory / f"{chain}.new"
            await asyncio.to_thread(_renew, fresh)
            try:
                size = await _unpack(archive, fresh, below, lock)
                (self._directory / f"{chain}.size").write_text(str(size))
                # Else a machine that loses its power has a layer with holes.
                await asyncio.to_thread(os.sync)
                (fresh / "diff").rename(self._directory / chain)
            finally:
                await asyncio.to_thread(remove_tree, fresh, ignore_errors=True)


async def _unpack(archive: Path, fresh: Path, below: Sequence[str], lock: int) -> int:
    """Run `unpack`; return how many bytes it wrote."""
    command = [sys.executable, "-I", "-S", "-c", _PROGRAM, str(_PACKAGE_ROOT)]
    with archive.open("rb") as blob:
        process = await asyncio.create_subprocess_exec(
            *command, str(fresh), ":".join(below), stdin=blob, pass_fds=(lock,), env={},
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
    try:
        async with asyncio.timeout(UNPACK_TIMEOUT_S):
            output, error = await process.communicate()
    except TimeoutError:
        raise ImageFailure("a layer could not be unpacked in time") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        said = (error.decode(errors="replace").strip().splitlines() or ["killed"])[-1]
        raise ImageFailure(f"a layer cannot be unpacked: {said}")
    return int(output)


def _renew(fresh: Path) -> None:
    remove_tree(fresh, ignore_errors=True)
    fresh.mkdir(mode=0o755)
