"""Reads the tar archive of a layer within fixed bounds, and verifies its diff ID.

Source: OCI image-spec 1.0, "Layer DiffID": the digest of the whole uncompressed archive.
"""

import hashlib
import io
import tarfile
from collections.abc import Iterator
from typing import IO, cast

from cluster.formats.images.compression import decompressed
from cluster.linux.tar_header import StrictHeader

LAYER_BYTES_MAX = 256 * 1024**3
"""Size limit of an uncompressed layer."""
HEADER_BYTES_MAX = 256 * 1024
"""Size limit of all headers of one member: PAX records, long names and sparse maps."""
TRAILER_BYTES_MAX = 16 * 1024**2
"""Size limit of the data after the last member. tar pads archives to its record size."""
DRAFTS_MAX = 4
"""Maximum number of helpers that unpack one image at once. They divide one helper's memory."""
_PADDING_BYTES = 3 * tarfile.BLOCKSIZE
"""Zeros to append, because some tools omit the final padding and end-of-archive blocks."""
_CHUNK_BYTES = 1024 * 1024


class LayerArchive(io.RawIOBase):
    """Reads the tar archive of an image layer, decompressing it and verifying its digest.

    The archive can be read only once: call `members` to iterate over its files, or `verify` to
    check only the digest. Both raise ValueError if a size limit is exceeded, or if the uncompressed
    content does not have the expected digest (the diff ID). Errors from the decompressor and
    `tarfile` propagate.
    """

    def __init__(self, blob: io.BufferedReader, diff_id: str | None) -> None:
        """Read `blob`, plain or compressed. This initializes OpenSSL, so do it before `confine`.

        If `diff_id` is None because it is not known yet, the caller must compare it with `digest`.
        """
        # Not tarfile's r|gz: it stops after the first gzip member, and eStargz has thousands.
        self._stream = decompressed(blob)
        self._diff_id = diff_id
        self._hash = hashlib.sha256()
        self._padding = io.BytesIO(bytes(_PADDING_BYTES))
        self._read_bytes = 0
        self._limit_bytes = LAYER_BYTES_MAX
        self._part = "archive"

    @property
    def digest(self) -> str:
        """The digest of the uncompressed data that was read so far."""
        return f"sha256:{self._hash.hexdigest()}"

    def read(self, size: int = -1) -> bytes:
        """Return up to `size` bytes of the uncompressed archive.

        After the end of the archive, a fixed number of zero bytes is returned as padding, and then
        EOF.

        Raises:
            ValueError: If a size limit is exceeded.
        """
        content = self._stream.read(size)
        self._hash.update(content)
        self._read_bytes += len(content)
        if self._read_bytes > self._limit_bytes:
            raise ValueError(f"invalid layer: the {self._part} is too large")
        if len(content) < size:
            content += self._padding.read(size - len(content))
        return content

    def tell(self) -> int:
        """Return the number of bytes that `read` has returned."""
        return self._read_bytes + self._padding.tell()

    def seek(self, offset: int, _whence: int = io.SEEK_SET, /) -> int:
        """Skip forward to an absolute offset, or to the end. The skipped data is hashed too."""
        if offset < self.tell():
            raise ValueError("invalid layer: its members overlap")
        while self.tell() < offset and self.read(min(offset - self.tell(), _CHUNK_BYTES)):
            pass
        return self.tell()

    def members(self) -> Iterator[tuple[tarfile.TarInfo, Iterator[bytes] | None]]:
        """Yield each member, with its content if it is a regular file, then verify the archive.

        Raises:
            ValueError: If a header is invalid, a size limit is exceeded or the diff ID does not
                match.
        """
        self._allow(HEADER_BYTES_MAX, "header")
        # The stream mode, r|, would copy all data twice more, in pieces of 10 KiB.
        with tarfile.open(fileobj=self, mode="r:", tarinfo=StrictHeader) as archive:
            while (member := archive.next()) is not None:
                vars(archive)["members"].clear()  # tarfile would keep every header in memory
                if not 0 <= member.size <= LAYER_BYTES_MAX:
                    raise ValueError(
                        f"invalid size {member.size} of layer entry {member.name!r}: "
                        f"expected 0 to {LAYER_BYTES_MAX} bytes"
                    )
                self._allow(member.size + HEADER_BYTES_MAX, "archive")
                yield member, _content(archive, member) if member.isreg() else None
                self._allow(HEADER_BYTES_MAX, "header")
        self._allow(TRAILER_BYTES_MAX, "trailer")
        self.verify()

    def verify(self) -> None:
        """Read the rest of the archive and compare its digest with the diff ID.

        Raises:
            ValueError: If they differ, or a size limit is exceeded.
        """
        while self.read(_CHUNK_BYTES):
            pass
        if self._diff_id not in (self.digest, None):
            raise ValueError(
                f"invalid diff ID {self._diff_id} in the image configuration: "
                f"the uncompressed layer has digest {self.digest}"
            )

    def _allow(self, size_bytes: int, part: str) -> None:
        self._limit_bytes = min(self._read_bytes + size_bytes, LAYER_BYTES_MAX)
        self._part = part


def _content(archive: tarfile.TarFile, member: tarfile.TarInfo) -> Iterator[bytes]:
    """Yield the data of the current member. `extractfile` is slow, but it fills in holes."""
    source = cast(
        "IO[bytes]", archive.extractfile(member) if member.issparse() else archive.fileobj
    )
    for offset in range(0, member.size, _CHUNK_BYTES):
        size_bytes = min(_CHUNK_BYTES, member.size - offset)
        chunk = source.read(size_bytes)
        if len(chunk) < size_bytes:
            raise tarfile.ReadError("unexpected end of data")
        yield chunk
