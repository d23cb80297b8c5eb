"""Checks the headers of an untrusted tar archive before `tarfile` parses them.

Without the patch for CVE-2024-6232, `tarfile` needs quadratic time for a PAX header with a long run
of digits, or with records that overlap. A size limit is not enough: 256 KiB take about a minute.
"""

from __future__ import annotations

import re
import tarfile
from collections.abc import Callable
from types import SimpleNamespace
from typing import IO, Self, cast

IS_PATCHED = hasattr(tarfile, "_header_length_prefix_re")
"""Whether `tarfile` has the patch. Distributions apply it without changing Python's version."""
DIGITS_MAX = 512
_PAX_TYPES = (b"x", b"X", b"g")
_NAME_TYPES = (b"L", b"K")
_RECORD_START = re.compile(rb"([0-9]{1,20}) [^=]+=")
_LONG_NUMBER = re.compile(rb"(?<![0-9])[0-9]{%d}" % (DIGITS_MAX + 1))


class UnsafeHeaderError(ValueError):
    """A header may be valid, but needs a Python that has the patch."""


class BoundedHeader(tarfile.TarInfo):
    """Raises ValueError for a header that would take too much memory or time."""

    size_bytes_max = 256 * 1024
    """Size limit of a PAX header or a long name, which tarfile reads into memory."""

    def _proc_member(self, archive: tarfile.TarFile) -> tarfile.TarInfo:
        """Check a header before tarfile reads what follows it.

        This is tarfile's hook for subclasses. Recent versions no longer call `frombuf`.
        """
        if self.type in _PAX_TYPES + _NAME_TYPES and not 0 <= self.size <= self.size_bytes_max:
            raise ValueError("a tar header is too large")
        stream = archive.fileobj

        def read_records(size_bytes: int) -> bytes:
            archive.fileobj = stream
            return _checked(stream.read(size_bytes))

        if self.type in _PAX_TYPES and not IS_PATCHED:  # the next read gets all records
            archive.fileobj = cast("IO[bytes]", SimpleNamespace(read=read_records))
        return _process_member(self, archive)


_process_member: Callable[[tarfile.TarInfo, tarfile.TarFile], tarfile.TarInfo] = vars(
    tarfile.TarInfo
)["_proc_member"]
"""The default hook, which the type stubs omit."""


class StrictHeader(BoundedHeader):
    """Rejects a damaged header, which tarfile would treat as the end of the archive."""

    @classmethod
    def fromtarfile(cls, tarfile: tarfile.TarFile) -> Self:
        """Return the next member."""
        try:
            return super().fromtarfile(tarfile)
        except _InvalidHeaderError as error:
            raise ValueError(f"invalid tar header: {error}") from None


_InvalidHeaderError: type[Exception] = vars(tarfile)["InvalidHeaderError"]
"""tarfile's exception for a damaged header, which the type stubs omit."""


def _checked(records: bytes) -> bytes:
    if _LONG_NUMBER.search(records):
        raise UnsafeHeaderError(
            f"a tar header has more than {DIGITS_MAX} digits in a row, which this Python cannot "
            "parse safely (CVE-2024-6232): install its latest patch release"
        )
    end = 0
    while match := _RECORD_START.match(records, end):
        end += int(match[1])
        if end <= match.end() or records[end - 1 : end] != b"\n":
            raise ValueError("a tar header has a record with a wrong length, or is truncated")
    if records[end:].strip(b"\0"):
        raise ValueError("a tar header has a malformed record, or is truncated")
    return records
