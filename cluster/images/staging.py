"""Holds the blobs of an image while they arrive from a client or from another node.

    staging/ID/HEX     a complete blob, named after its SHA-256 digest
    staging/ID/*.part  a blob that is being written
    staging/ID/lock    held shared while a request uses the directory
    staging/ID/busy    exists during that time, so it remains only if the daemon is killed

Invariant: a file that is named after a digest has that digest. Nothing in a staging directory is
part of the store until `transfer.importer.add_images` has verified the whole image.
"""

import contextlib
import hashlib
import os
import re
import secrets
import threading
from collections.abc import AsyncGenerator, AsyncIterable, Generator
from pathlib import Path
from typing import IO

from cluster.formats.images.image import ImageError
from cluster.formats.images.layer_archive import LAYER_BYTES_MAX
from cluster.formats.images.manifest import is_digest
from cluster.images.locks import locked, try_locked
from cluster.images.space import DiskSpace
from cluster.images.threads import entered, in_thread
from cluster.linux.file_tree import remove_tree
from cluster.linux.free_space import check_space

IDLE_S = 900.0
"""Time without a write after which a staging directory counts as abandoned."""
_WRITE_BYTES = 1024 * 1024
"""Amount of data that is collected before a thread hashes and writes it."""
_LOCK, _BUSY = "lock", "busy"
_ID = re.compile(r"[0-9a-f]{32}")


class BlobWriter:
    """Writes and hashes one blob. See `Staging.writer`."""

    def __init__(self, file: IO[bytes], directory: Path, size_bytes_max: int) -> None:
        self._file = file
        self._directory = directory
        self._size_bytes_max = size_bytes_max
        self._hash = hashlib.sha256()
        self.size_bytes = 0

    @property
    def digest(self) -> str:
        """The digest of the data written so far."""
        return f"sha256:{self._hash.hexdigest()}"

    def write(self, data: bytes | bytearray) -> None:
        """Append data, blocking. After an `OSError`, the call can be repeated.

        Raises:
            ImageError: If the blob exceeds its size limit.
            OSError: If the disk is nearly full.
        """
        if self.size_bytes + len(data) > self._size_bytes_max:
            raise ImageError(f"invalid blob: expected at most {self._size_bytes_max} bytes")
        check_space(self._directory, len(data))
        written = 0
        while written < len(data):
            remainder = memoryview(data)[written:]
            written += os.pwrite(self._file.fileno(), remainder, self.size_bytes + written)
        self._hash.update(data)
        self.size_bytes += len(data)


class Staging:
    """One staging directory. Methods raise OSError if the disk is nearly full."""

    def __init__(self, directory: Path, blobs: Path) -> None:
        """Use the existing `directory`. `blobs` is the store's directory of SHA-256 blobs."""
        self.directory = directory
        self._blobs = blobs

    @property
    def id(self) -> str:
        """The random name of the directory."""
        return self.directory.name

    def path(self, digest: str) -> Path:
        """Return the path of a staged blob, whether or not it exists.

        Raises:
            ImageError: If `digest` is malformed.
        """
        if not is_digest(digest):
            raise ImageError(f"invalid digest {digest[:80]!r}: expected sha256: and 64 hex digits")
        return self.directory / digest.partition(":")[2]

    def reuse(self, digest: str) -> bool:
        """Stage a blob that the store already has, and return whether the blob is now staged.

        The hard link keeps the blob even if garbage collection removes it from the store.
        """
        path = self.path(digest)
        with contextlib.suppress(FileNotFoundError, FileExistsError):
            os.link(self._blobs / path.name, path)
        return path.exists()

    @contextlib.contextmanager
    def writer(
        self, digest: str = "", size_bytes_max: int = LAYER_BYTES_MAX
    ) -> Generator[BlobWriter]:
        """Yield a writer for a new blob, which is staged if the context exits without an error.

        Args:
            digest: The expected digest, or empty to accept any content.
            size_bytes_max: Size limit of the blob.

        Raises:
            ImageError: If the content does not match `digest`.
        """
        partial = self.directory / f"{secrets.token_hex(8)}.part"
        try:
            with partial.open("xb") as file:
                writer = BlobWriter(file, self.directory, size_bytes_max)
                yield writer
            if digest and writer.digest != digest:
                raise ImageError(f"invalid blob {digest}: its content has digest {writer.digest}")
            partial.rename(self.path(writer.digest))
        finally:
            partial.unlink(missing_ok=True)

    def put(self, content: bytes) -> str:
        """Stage a small blob, such as a manifest, and return its digest."""
        with self.writer() as writer:
            writer.write(content)
        return writer.digest

    async def receive(
        self,
        digest: str,
        chunks: AsyncIterable[bytes],
        size_bytes_max: int = LAYER_BYTES_MAX,
        space: DiskSpace | None = None,
    ) -> None:
        """Stage an untrusted blob from a stream. The caller limits the time between chunks.

        Args:
            space: Retries each write, for a stream that cannot be read again.

        Raises:
            ImageError: If the blob is too large or does not match `digest`.
        """
        self.path(digest)
        call = in_thread if space is None else space.retrying_in_thread
        async with entered(self.writer, digest, size_bytes_max) as writer:
            pending = bytearray()
            async for chunk in chunks:
                pending += chunk
                if len(pending) >= min(_WRITE_BYTES, size_bytes_max + 1):
                    await call(writer.write, pending)
                    pending = bytearray()
            await call(writer.write, pending)

    def publish(self, digest: str) -> None:
        """Link a staged blob into the store, unless it is there. Hold the store's lock.

        Raises:
            ImageError: If the blob is neither staged nor stored.
        """
        if not self.reuse(digest):
            raise ImageError(f"incomplete image: blob {digest} is missing")
        path = self.path(digest)
        with contextlib.suppress(FileExistsError):
            os.link(path, self._blobs / path.name)

    @contextlib.asynccontextmanager
    async def in_use(self) -> AsyncGenerator[None]:
        """Keep the directory from counting as abandoned during the block."""
        async with locked(self.directory / _LOCK, is_shared=True):
            try:
                await in_thread((self.directory / _BUSY).touch)
                yield
            finally:
                await in_thread((self.directory / _BUSY).unlink, missing_ok=True)

    def remove(self) -> None:
        """Delete the directory, blocking."""
        remove_tree(self.directory, ignore_errors=True)


class StagingArea:
    """All staging directories of a store."""

    def __init__(self, directory: Path, blobs: Path) -> None:
        """Keep them in `directory`. `blobs` is the store's directory of SHA-256 blobs."""
        self._directory = directory
        self._blobs = blobs
        self.admission = threading.Lock()
        """Held between `count` and `create`, so that concurrent requests cannot exceed a limit."""

    def create(self) -> Staging:
        """Create an empty staging directory, which lasts until it is removed or abandoned."""
        staging = Staging(self._directory / secrets.token_hex(16), self._blobs)
        self._directory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directory.mkdir(mode=0o700, exist_ok=True)
        staging.directory.mkdir(mode=0o700)
        return staging

    @contextlib.asynccontextmanager
    async def temporary(self) -> AsyncGenerator[Staging]:
        """Yield an empty staging directory, and delete it afterward."""
        async with entered(self._created) as staging, staging.in_use():
            yield staging

    @contextlib.contextmanager
    def _created(self) -> Generator[Staging]:
        staging = self.create()
        try:
            yield staging
        finally:
            staging.remove()

    def find(self, identifier: str) -> Staging | None:
        """Return the staging directory with an untrusted ID, or None if there is none."""
        if _ID.fullmatch(identifier) and (self._directory / identifier).is_dir():
            return Staging(self._directory / identifier, self._blobs)
        return None

    def count(self) -> int:
        """Return the number of staging directories."""
        return len(list(self._directory.glob("*")))

    def remove_abandoned(self, now: float) -> None:
        """Delete idle directories and those of killed daemons. `now` is Unix time in seconds."""
        for directory in self._directory.glob("*"):
            try:
                written_at = max(it.lstat().st_mtime for it in (directory, *directory.iterdir()))
                is_idle, busy = written_at < now - IDLE_S, directory / _BUSY
                if is_idle or busy.exists():
                    with try_locked(directory / _LOCK) as is_unused:
                        if is_unused and (is_idle or busy.exists()):
                            remove_tree(directory, ignore_errors=True)
            except FileNotFoundError:
                pass  # it is changing, or already gone
            except NotADirectoryError, IsADirectoryError:  # it or its lock is damaged
                remove_tree(directory, ignore_errors=True)
