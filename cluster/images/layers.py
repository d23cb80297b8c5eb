"""Unpacked layers: each is one directory, whichever images have it.

    layers/CHAIN           the files
    layers/CHAIN.size      how many bytes they have
    layers/CHAIN.blob      digest of the latest blob that was verified to contain them
    layers/CHAIN.new/      what is being unpacked

Invariant: a layer that has its final name matches its diff ID, and is whole and on the disk; one
that was interrupted is begun anew.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from cluster.images.image import ImageError
from cluster.images.locks import locked
from cluster.linux import syscalls
from cluster.linux.confinement import helper_command
from cluster.linux.file_tree import remove_tree

UNPACK_TIMEOUT_S = 3600.0


@dataclass(frozen=True, slots=True)
class LayerSource:
    """The archive that an image supplies for a layer."""

    blob: str
    """Digest of the blob, as the manifest lists it."""
    archive: Path
    """The blob's content, plain or compressed with gzip."""
    diff_id: str
    """Digest that the image claims for the uncompressed content."""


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
        for end in ("size", "blob", "lock"):
            (self._directory / f"{chain}.{end}").unlink(missing_ok=True)
        return size

    def is_verified(self, chain: str, blob: str) -> bool:
        """Return whether a layer is here, and the blob with this digest is known to contain it."""
        with contextlib.suppress(FileNotFoundError):
            verified = (self._directory / f"{chain}.blob").read_bytes()
            return verified == blob.encode() and self.has(chain)
        return False

    async def add(self, chain: str, below: Sequence[str], source: LayerSource) -> None:
        """Verify a layer's archive, and unpack it unless the layer is here.

        An image that merely claims the diff ID of an existing layer must not get its files.

        Args:
            chain: Name of the layer.
            below: Names of the layers under it, topmost first.
            source: Its archive.

        Raises:
            ImageFailure: If the archive is invalid or does not fit. Nothing is left of it.
        """
        async with locked(self._directory / f"{chain}.lock") as lock:
            if self.is_verified(chain, source.blob):
                return
            fresh = self._directory / f"{chain}.new"
            await asyncio.to_thread(_recreate, fresh)
            try:
                if self.has(chain):
                    await _run_unpacker("verify", source, fresh, (), lock)
                else:
                    size = int(await _run_unpacker("unpack", source, fresh, below, lock))
                    (self._directory / f"{chain}.size").write_text(str(size))
                    # Else a machine that loses its power has a layer with holes.
                    await asyncio.to_thread(syscalls.sync_file_system, str(fresh))
                    (fresh / "diff").rename(self._directory / chain)
                (self._directory / f"{chain}.blob").write_text(source.blob)
            finally:
                await asyncio.to_thread(remove_tree, fresh, ignore_errors=True)


async def _run_unpacker(
    verb: str, source: LayerSource, fresh: Path, below: Sequence[str], lock: int
) -> bytes:
    """Run `unpack.main` and return its output."""
    arguments = (verb, str(fresh), ":".join(below), source.diff_id, str(lock))
    command = helper_command("cluster.images.unpack", *arguments)
    with source.archive.open("rb") as blob:
        process = await asyncio.create_subprocess_exec(
            *command, stdin=blob, pass_fds=(lock,), env={},
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
    try:
        async with asyncio.timeout(UNPACK_TIMEOUT_S):
            output, error = await process.communicate()
    except TimeoutError:
        raise ImageError("a layer could not be unpacked in time") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        stderr = (error.decode(errors="replace").strip().splitlines() or ["killed"])[-1]
        raise ImageError(f"a layer cannot be unpacked: {stderr}")
    return output


def _recreate(fresh: Path) -> None:
    remove_tree(fresh, ignore_errors=True)
    fresh.mkdir(mode=0o700)
