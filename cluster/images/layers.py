"""Stores unpacked layers, one directory each, shared by all images that contain them.

    layers/CHAIN           the layer's files
    layers/CHAIN.size      their total size in bytes
    layers/CHAIN.blob      digest of the latest blob that was verified to contain them
    layers/CHAIN.new/      temporary directory while unpacking

CHAIN is the layer's name; see `manifest.chains`.

Invariant: a layer under its final name matches its diff ID, is complete, and is synced to disk.
Interrupted unpacking starts over.
"""

import asyncio
import contextlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from cluster.aio.process_output import read_output
from cluster.formats.images.image import ImageError
from cluster.images.locks import locked
from cluster.images.threads import entered, in_thread, open_binary
from cluster.linux import syscalls
from cluster.linux.confinement import helper_command
from cluster.linux.damage import read_derived
from cluster.linux.file_tree import remove_tree
from cluster.linux.free_space import check_helper_status
from cluster.linux.mount_table import mount_of, read_mounts

UNPACK_TIMEOUT_S = 3600.0
_NO_OVERLAY = ("fuse", "nfs", "cifs", "smb", "9p", "virtiofs")
"""Prefixes of the file system types that usually cannot hold an overlayfs upper directory."""
_HELPER_ENVIRONMENT = {"MALLOC_TOP_PAD_": str(8 * 1024**2)}
"""Keeps malloc from returning each chunk's pages to the kernel, and faulting them in again."""
_SIZE = r"([0-9]{1,15})"


@dataclass(frozen=True, slots=True)
class Draft:
    """A layer that was unpacked without its lower layers, and is not verified yet."""

    directory: Path
    """Contains the files in `diff`, and the file `whiteouts`, which is empty if there are none."""
    size_bytes: int
    diff_id: str
    """Actual digest of the uncompressed archive."""


@dataclass(frozen=True, slots=True)
class LayerSource:
    """The downloaded tar archive of one image layer, with its expected digests."""

    blob: str
    """Digest of the blob, as the manifest lists it."""
    archive: Path
    """The blob's content, plain or compressed."""
    diff_id: str
    """Digest that the image claims for the uncompressed content."""
    draft: Draft | None = None
    """The blob's draft, which `Layers.add` may use up."""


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
        except OSError, ValueError:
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

    def has_blob(self, blob: str) -> bool:
        """Return whether any layer is known to match the archive `blob`. This reads many files."""
        return any(self.is_verified(chain, blob) for chain in self.names())

    async def add(self, chain: str, below: Sequence[str], source: LayerSource) -> None:
        """Verify a layer's archive, and unpack it unless the layer is already stored.

        The archive is verified even if the layer is stored. Otherwise, a malicious image could list
        the digest of another image's layer, and get that layer's files without containing them.

        Args:
            chain: Name of the layer's directory in the store.
            below: Names of the layers under it, topmost first.
            source: The layer's archive and expected digests.

        Raises:
            ImageError: If the archive is invalid. Partially unpacked files are deleted.
            OSError: If it does not fit on the disk.
        """
        async with locked(self._directory / f"{chain}.lock") as lock:
            if await in_thread(self.is_verified, chain, source.blob):
                return
            fresh = self._directory / f"{chain}.new"
            await in_thread(_recreate, fresh)
            try:
                if await in_thread(self.has, chain):
                    await _run_unpacker("verify", source, fresh, (), lock)
                else:
                    size = await _unpack(source, fresh, below, lock)
                    await in_thread(self._commit, chain, fresh, size)
                await in_thread((self._directory / f"{chain}.blob").write_text, source.blob)
            except ImageError as error:
                mount = await in_thread(lambda: mount_of(str(fresh.resolve()), read_mounts()))
                if below and mount.kind.startswith(_NO_OVERLAY):
                    raise ImageError(
                        f"{error}. overlayfs may not support the {mount.kind} file system at "
                        f"{mount.point}: put `image-root` on a local one, such as ext4 or XFS"
                    ) from error
                raise
            finally:
                await in_thread(remove_tree, fresh, ignore_errors=True)

    def add_empty(self, chain: str) -> None:
        """Create the root directory of the images without layers."""
        (self._directory / chain).mkdir(exist_ok=True)
        (self._directory / chain).chmod(0o755)

    def _commit(self, chain: str, fresh: Path, size_bytes: int) -> None:
        """Give an unpacked layer its final name."""
        (self._directory / f"{chain}.size").write_text(str(size_bytes))
        # Sync first, or a power loss could leave an incomplete layer.
        syscalls.sync_file_system(str(fresh))
        remove_tree(self._directory / chain)  # a file may be in its place
        (fresh / "diff").rename(self._directory / chain)


async def unpack_draft(archive: Path, directory: Path) -> Draft | None:
    """Unpack a layer into the new `directory`, or return None if it needs its lower layers.

    Raises:
        ImageError: If the archive is invalid or exceeds a limit.
        OSError: If it does not fit on the disk.
    """
    await in_thread(_recreate, directory)
    output = await _run_helper(archive, ("draft", str(directory)))
    if not output:
        return None
    size_bytes, diff_id = _parse_output(rf"{_SIZE} (\S+)", output)
    return Draft(directory, int(size_bytes), diff_id)


async def _unpack(source: LayerSource, fresh: Path, below: Sequence[str], lock: int) -> int:
    """Put a layer's verified files into `fresh`/diff, and return their size in bytes."""
    draft = source.draft
    if draft is None or draft.diff_id != source.diff_id or not await _try_move(draft, fresh):
        output = await _run_unpacker("unpack", source, fresh, below, lock)
        return int(_parse_output(_SIZE, output)[0])
    whiteouts = fresh / "whiteouts"
    if (await in_thread(whiteouts.stat)).st_size:
        await _run_unpacker("finish", replace(source, archive=whiteouts), fresh, below, lock)
    return draft.size_bytes


async def _try_move(draft: Draft, fresh: Path) -> bool:
    """Rename a draft. If that fails, as between file systems, delete it and return False."""
    try:
        await in_thread(draft.directory.replace, fresh)
    except OSError:
        await in_thread(remove_tree, draft.directory, ignore_errors=True)
        return False
    return True


async def _run_unpacker(
    verb: str, source: LayerSource, fresh: Path, below: Sequence[str], lock: int
) -> str:
    arguments = (verb, str(fresh), ":".join(below), source.diff_id, str(lock))
    return await _run_helper(source.archive, arguments, (lock,))


async def _run_helper(source: Path, arguments: Sequence[str], locks: Sequence[int] = ()) -> str:
    """Run `unpack.main` with the file `source` as its input, and return its output."""
    command = helper_command("cluster.images.unpack", *arguments)
    async with entered(open_binary, source) as blob:
        process = await asyncio.create_subprocess_exec(
            *command, stdin=blob, pass_fds=locks, env=_HELPER_ENVIRONMENT,
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        try:
            async with asyncio.timeout(UNPACK_TIMEOUT_S):
                output, error = await read_output(process)
        except TimeoutError:
            raise ImageError(
                f"failed to unpack layer: timed out after {UNPACK_TIMEOUT_S:g} s"
            ) from None
        finally:
            if process.returncode is None:
                process.kill()
                await process.communicate()  # `wait` would hang on a full pipe
    if process.returncode != 0:
        stderr = (error.decode(errors="replace").strip().splitlines() or ["killed"])[-1]
        check_helper_status(process.returncode, stderr)
        raise ImageError(f"failed to unpack layer: {stderr}")
    return output.decode(errors="replace").strip()


def _parse_output(pattern: str, output: str) -> tuple[str, ...]:
    if (match := re.fullmatch(pattern, output)) is None:
        raise ImageError(f"failed to unpack layer: invalid output of the helper: {output[:80]!r}")
    return match.groups()


def _recreate(fresh: Path) -> None:
    remove_tree(fresh, ignore_errors=True)
    fresh.mkdir(mode=0o700)
