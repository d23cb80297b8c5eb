"""Recognizes the compression of an image archive or a layer by its first bytes, as Docker does.

It imports everything at the top, because confined helpers can import nothing later.
"""

import bz2
import gzip
import io
import lzma
import re
import zlib
from compression import zstd
from enum import Enum

MAGIC_BYTES = 10
"""Number of bytes that `detect` needs."""
DECOMPRESSION_ERRORS = (EOFError, OSError, zlib.error, lzma.LZMAError, zstd.ZstdError)
"""Raised for damaged data. Such an `OSError` has no `errno`."""
_WINDOW_LOG_MAX = 29
"""Docker accepts zstd windows of up to 512 MiB, and libzstd by default only 128 MiB."""


class Compression(Enum):
    """A format that Docker decompresses, with the pattern of its first bytes."""

    GZIP = rb"\x1f\x8b\x08"
    ZSTD = rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18"  # or a skippable frame, RFC 8878, 3.1.2
    BZIP2 = rb"BZh[1-9]1AY&SY"
    XZ = rb"\xfd7zXZ\x00"


def detect(start: bytes) -> Compression | None:
    """Return the compression of the data that begins with `start`, or None if it has none."""
    return next((it for it in Compression if re.match(it.value, start)), None)


def decompressed(file: io.BufferedReader) -> io.BufferedIOBase:
    """Return the uncompressed content of a file, with all of its gzip members or zstd frames."""
    match detect(file.peek(MAGIC_BYTES)):
        case Compression.GZIP:
            return gzip.GzipFile(fileobj=file)
        case Compression.ZSTD:
            options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: _WINDOW_LOG_MAX}
            return zstd.ZstdFile(file, options=options)
        case Compression.BZIP2:
            return bz2.BZ2File(file)
        case Compression.XZ:
            return lzma.LZMAFile(file)
        case None:
            return file
