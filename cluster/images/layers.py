"""Stores unpacked layers, one directory each, shared by all images that contain them.

    layers/CHAIN           the layer's files
    layers/CHAIN.size      their total size in bytes
    layers/CHAIN.blob      digest of the latest blob that was verified to contain them
    layers/CHAIN.new/      temporary directory while unpacking

CHAIN is the layer's name; see `manifest.chains`.

Invariant: a layer under its final name matches its diff ID, is complete, and is synced to disk.
Interrupted unpacking starts over.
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
from cluster.linux.damage import read_derived
from cluster.linux.file_tree import remove_tree

UNPACK_TIMEOUT_S = 3600.0


@dataclass(frozen=True, slots=True)
class LayerSource:
    """The downloaded tar archive of one image layer, with its expected digests."""

    blob: str
    """Digest of the blob, as the manifest lists it."""
    archive: Path
    """The blob's content, plain or compressed with gzip."""
    diff_id: str
    """Digest that the image claims for the uncompressed content."""


class Layers:
    """A directory of unpacked layers, which several daemons may share."""

    def __init__(self, directory: Path) -> None:
        """Store the layers in `directory`, which must exist before any is added."""
        self._directory = directory

    def path(self, chain: str) -> str:
        """Return the directory that holds the files of the layer named `chain`."""
        return str(self._directory / chain)

    def has(self, chain: str) -> bool:
        """Return whether the layer named `chain` is completely unpacked."""
        return (self._directory / chain).is_dir()

    def size_bytes(self, chain: str) -> int:
        """Return the total size of a layer's files, or 0 if the layer is not stored."""
        try:
            return int((self._directory / f"{chain}.size").read_text())
        except (OSError, ValueError):
            return 0

    def names(self) -> set[str]:
        """Return the names of all layers, including partially unpacked ones."""
        return {path.name.partition(".")[0] for path in self._directory.glob("*")}

    def remove(self, chain: str) -> int:
        """Delete a layer and return its size in bytes.

        The caller must ensure that no task uses the layer, and that no layer is being unpacked.
        """
        size = self.size_bytes(chain)
        fresh = self._directory / f"{chain}.new"
        remove_tree(fresh, ignore_errors=True)
        with contextlib.suppress(FileNotFoundError):  # the layer was never completed
            # a partially deleted layer must not look complete
            (self._directory / chain).rename(fresh)
        remove_tree(fresh, ignore_errors=True)
        for end in ("size", "blob", "lock"):
            (self._directory / f"{chain}.{end}").unlink(missing_ok=True)
        return size

    def is_verified(self, chain: str, blob: str) -> bool:
        """Return whether the layer `chain` is unpacked and known to match the archive `blob`.

        `blob` is the digest of a downloaded layer archive. Only the most recently verified archive
        of each layer is remembered.
        """
        verified = read_derived(self._directory / f"{chain}.blob", bytes.decode)
        return verified == blob and self.has(chain)

    async def add(self, chain: str, below: Sequence[str], source: LayerSource) -> None:
        """Verify a layer's archive, and unpack it unless the layer is already stored.

        The archive is verified even if the layer is stored. Otherwise, a malicious image could list
        the digest of another image's layer, and get that layer's files without containing them.

        Args:
            chain: Name of the layer's directory in the store.
            below: Names of the layers under it, topmost first.
            source: The layer's archive and expected digests.

        Raises:
            ImageError: If the archive is invalid or does not fit on the disk. Partially unpacked
                files are deleted.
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
                    # Sync first, or a power loss could leave an incomplete layer.
                    await asyncio.to_thread(syscalls.sync_file_system, str(fresh))
                    remove_tree(self._directory / chain)  # a file may be in its place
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
        raise ImageError(
            f"failed to unpack layer: timed out after {UNPACK_TIMEOUT_S:g} s"
        ) from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        stderr = (error.decode(errors="replace").strip().splitlines() or ["killed"])[-1]
        raise ImageError(f"failed to unpack layer: {stderr}")
    return output


def _recreate(fresh: Path) -> None:
    remove_tree(fresh, ignore_errors=True)
    fresh.mkdir(mode=0o700)
