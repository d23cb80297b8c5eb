"""Stages the images of an untrusted Docker or OCI archive, for `docker load`.

    staging/ID/in/archive    the archive, uncompressed
    staging/ID/in/layer      the latest layer that had to be decompressed
    staging/ID/in/root/      the root directory of `extractor`

Invariant: only the confined `extractor` parses tar headers or compressed data, and its output is as
untrusted as the archive.
"""

import asyncio
import contextlib
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterable, Iterator
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec

from cluster.aio.process_output import read_output
from cluster.formats.images import tar_file
from cluster.formats.images.archive import (
    STORED_COMPRESSIONS,
    Files,
    Slice,
    SourceImage,
    check_blob,
    compress,
    files_in,
    find_file,
    read_images,
)
from cluster.formats.images.image import ImageError
from cluster.formats.images.layout import decode_untrusted
from cluster.formats.images.manifest import MANIFEST_BYTES_MAX
from cluster.images.staging import Staging
from cluster.images.store import ImageStore
from cluster.images.threads import entered, in_thread, open_binary
from cluster.images.transfer import extractor
from cluster.images.transfer.load import StagedImage, own_architecture, stage_stored_layers
from cluster.linux.confinement import ERROR_CHARS_MAX, helper_command
from cluster.linux.file_tree import remove_tree
from cluster.linux.free_space import check_helper_status, check_space

TIMEOUT_S = 3600
"""Limit on the time for one archive, after it has arrived."""
WATCH_S = 0.1
"""Interval at which the free disk space is checked while a helper runs."""
_Size = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Listing = dict[str, tuple[_Size, _Size, tuple[tuple[_Size, _Size], ...] | None] | str]


async def stage_archive(
    store: ImageStore, staging: Staging, chunks: AsyncIterable[bytes]
) -> tuple[list[StagedImage], dict[str, str]]:
    """Stage an untrusted archive, and return the arguments `images` and `layers` for `load`.

    Raises:
        ImageError: If the archive is invalid or exceeds a limit.
        DiskFullError: If it does not fit on the disk.
    """
    async with entered(staging.writer) as writer:
        async for chunk in chunks:
            await store.space.retrying_in_thread(writer.write, chunk)
    reader = _Reader(store, staging, tar_file.expanded_bytes_max(writer.size_bytes))
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await reader.read(writer.digest)
    except TimeoutError:
        raise ImageError(f"failed to read image archive: timed out after {TIMEOUT_S} s") from None
    except tar_file.ArchiveError as error:
        raise ImageError(f"invalid image archive: {error}") from None


class _Reader:
    """Copies the images of one archive into a staging directory."""

    def __init__(self, store: ImageStore, staging: Staging, size_bytes_max: int) -> None:
        self._store = store
        self._staging = staging
        self._space = store.space
        self._remaining_bytes = size_bytes_max
        """The amount of data that decompression may still produce."""
        self._in = staging.directory / "in"
        self._blobs: dict[Slice, str] = {}
        """The digest of the staged blob of each layer in the archive."""

    async def read(self, received: str) -> tuple[list[StagedImage], dict[str, str]]:
        """Stage all images of the staged archive with the digest `received`, and delete it."""
        files = await self._open(received)
        images = await in_thread(read_images, files, own_architecture())
        staged = [await self._stage_image(files, image) for image in images]
        ids = [image.id for image in images]
        layers = await in_thread(stage_stored_layers, self._store, self._staging, ids)
        for diff_id, name in (layer for image in images for layer in image.layers):
            if not layers[diff_id]:
                layers[diff_id] = await self._stage_layer(files, name)
        await in_thread(remove_tree, self._in)
        return staged, layers

    async def _open(self, received: str) -> Files:
        await self._space.retrying_in_thread(
            partial((self._in / "root").mkdir, parents=True, exist_ok=True)
        )
        archive = self._in / "archive"
        if await in_thread(lambda: Slice.whole(self._staging.path(received)).compression()):
            await self._decompress(received, archive)
        else:
            await in_thread(self._staging.path(received).rename, archive)
        listing = decode_untrusted(await self._run(archive), _Listing, "the list of its files")
        return await in_thread(files_in, archive, listing)

    async def _stage_image(self, files: Files, image: SourceImage) -> StagedImage:
        """Stage the configuration of an image and, if it keeps its manifest, all of its blobs."""
        await self._space.retrying_in_thread(self._staging.put, image.config)
        for blob, (_, name) in zip(image.kept_blobs, image.layers, strict=False):
            if not await in_thread(self._staging.reuse, blob):
                check_blob(name, await self._stage(find_file(files, name).chunks()))
        return StagedImage(image.id, image.names, manifest=image.manifest, pinned=image.pinned)

    async def _stage_layer(self, files: Files, name: str) -> str:
        """Stage a layer in one of `STORED_COMPRESSIONS`, and return the digest of its blob."""
        file = find_file(files, name)
        if file not in self._blobs:
            compression = await in_thread(file.compression)
            if compression is None:
                self._blobs[file] = await self._stage(compress(file.chunks()))
            else:
                digest = await self._stage(file.chunks())
                check_blob(name, digest)
                if compression not in STORED_COMPRESSIONS:
                    plain = await self._decompress(digest, self._in / "layer")
                    digest = await self._stage(compress(plain.chunks()))
                self._blobs[file] = digest
        return self._blobs[file]

    async def _stage(self, chunks: Iterator[bytes]) -> str:
        async with entered(self._staging.writer) as writer:
            while (chunk := await in_thread(next, chunks, None)) is not None:
                await self._space.retrying_in_thread(writer.write, chunk)
        return writer.digest

    async def _decompress(self, digest: str, target: Path) -> Slice:
        """Replace a staged blob with its uncompressed content at `target`."""
        source = self._staging.path(digest)

        async def attempt() -> None:
            async with entered(lambda: target.open("wb")) as file:
                await self._run(source, file.fileno())

        await self._space.retrying(attempt)
        await in_thread(source.unlink)
        plain = await in_thread(Slice.whole, target)
        self._remaining_bytes -= plain.size_bytes
        return plain

    async def _run(self, source: Path, target: int | None = None) -> bytes:
        """Run `extractor` and return its output. Kill it if the disk runs low while it writes."""
        inherited = () if target is None else (target,)
        arguments = (self._in / "root", self._remaining_bytes, *inherited)
        command = helper_command(extractor.__name__, *map(str, arguments))
        async with entered(open_binary, source) as file:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=file, stdout=PIPE, stderr=PIPE, pass_fds=inherited, env={}
            )
        ended = asyncio.gather(read_output(process, MANIFEST_BYTES_MAX + 1), process.wait())
        try:
            while not ended.done():
                if inherited:
                    await in_thread(check_space, self._staging.directory)
                await asyncio.wait([ended], timeout=WATCH_S)
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
            (output, error), code = await ended
        if code != 0:
            message = error.decode(errors="replace").strip()
            check_helper_status(code, message)
            raise ImageError(_explain(message))
        return output


def _explain(error: str) -> str:
    """Return one printable line for the standard error of the helper."""
    line = error.partition("\n")[0] or "killed"
    if "image archive: " not in line:
        line = f"failed to read image archive: {line}"
    return "".join(it if it.isprintable() else "?" for it in line[:ERROR_CHARS_MAX])
