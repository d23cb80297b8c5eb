"""Opens the archive or the OCI layout that a user loads, or that a builder has written."""

import sys
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from cluster.formats.images import tar_file
from cluster.formats.images.archive import Files, Slice, files_in
from cluster.formats.images.layout import CHUNK_BYTES
from cluster.formats.images.tar_file import ArchiveError
from cluster.linux.free_space import check_space

STANDARD_INPUT = Path("-")

type OnWritten = Callable[[int], None]
"""Is called with the number of bytes that a temporary file has so far."""


def open_source(source: Path, scratch: Path, on_written: OnWritten = lambda _: None) -> Files:
    """Return the files of a layout or an archive. A piped or compressed one is copied to `scratch`.

    Raises:
        ArchiveError: If `source` is neither a directory nor a valid tar archive.
        OSError: If `scratch` is nearly full.
    """
    if source != STANDARD_INPUT and source.is_dir():
        return partial(_layout_file, source.resolve())
    if source == STANDARD_INPUT or not source.is_file():
        with sys.stdin.buffer if source == STANDARD_INPUT else source.open("rb") as pipe:
            chunks = iter(partial(pipe.read, CHUNK_BYTES), b"")
            source = write_file(chunks, scratch / "piped", on_written).path
    if Slice.whole(source).compression():
        source = decompress(source, scratch / "plain", on_written).path
    with source.open("rb") as file:
        return files_in(source, tar_file.list_files(file))


def decompress(source: Path, target: Path, on_written: OnWritten = lambda _: None) -> Slice:
    """Write the uncompressed content of a file. It raises the errors of `open_source`."""
    size_bytes_max = tar_file.expanded_bytes_max(source.stat().st_size)

    def check(size_bytes: int) -> None:
        check_space(target)
        on_written(size_bytes)

    with source.open("rb") as file:
        return write_file(tar_file.decompress(file, size_bytes_max), target, check)


def write_file(
    chunks: Iterable[bytes], path: Path, on_written: OnWritten = lambda _: None
) -> Slice:
    """Write a temporary file, and return its content."""
    with path.open("wb") as file:
        for chunk in chunks:
            file.write(chunk)
            on_written(file.tell())
    return Slice.whole(path)


def _layout_file(directory: Path, name: str) -> Slice | None:
    path = directory / name
    if not path.is_file():
        return None
    if not path.resolve().is_relative_to(directory):  # it would be sent to the node
        raise ArchiveError(f"invalid link {name!r}: expected a file inside the layout")
    return Slice.whole(path)
