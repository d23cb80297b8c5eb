"""Encodes and parses tar headers, and checks those of an untrusted archive.

`tarfile` parses a header in linear time (CVE-2024-6232), but reads one of any size into memory. It
also takes longer for a header than the kernel does for a small file. This module therefore handles
*plain* headers itself, which have short ASCII names and octal numbers, and leaves it the others.

Invariant: the bytes and the fields of a plain header are the same as with `tarfile`.
Source: "ustar Interchange Format" and "pax Extended Header" in pax(1).
"""

import re
import struct
import tarfile
import zlib
from collections.abc import Callable
from functools import lru_cache
from typing import Self

_PAX_TYPES = (b"x", b"X", b"g")
_NAME_TYPES = (b"L", b"K")
_BLOCK = struct.Struct("100s56sc100s8s247x")
"""The name, the numbers, the type, the link's target and the magic of a header."""
_PLAIN_BLOCK = re.compile(
    rb"(.{100})([0-7]{7})\0([0-7]{7})\0([0-7]{7})\0([0-7]{11})\0([0-7]{11})\0([0-7]{6})\0 "
    rb"([0125x])(.{100}).{8}(.{32})(.{32})(?:\0{8}|0{7}\0){2}\0.{166}",
    re.DOTALL,
)
"""A file, link, directory or PAX header, without device numbers and without a prefix."""
_PLAIN_TYPES = (tarfile.REGTYPE, tarfile.LNKTYPE, tarfile.SYMTYPE, tarfile.DIRTYPE)
_CHECKSUM = slice(148, 155)
_BLANK_CHECKSUM = b" " * 7
_ID_LIMIT, _NUMBER_LIMIT = 8**7, 8**11


def encode_header(info: tarfile.TarInfo) -> bytes:
    """Return the same bytes as `info.tobuf()`, including a PAX header for `info.pax_headers`."""
    name = info.name + "/" if info.isdir() and not info.name.endswith("/") else info.name
    records = "".join([_pax_record(key, value) for key, value in info.pax_headers.items()])
    is_plain = (
        info.type in _PLAIN_TYPES
        and (name + info.linkname + records).isascii()
        and len(name) <= tarfile.LENGTH_NAME
        and len(info.linkname) <= tarfile.LENGTH_LINK
        and not (info.uname or info.gname)
        and 0 <= info.uid < _ID_LIMIT
        and 0 <= info.gid < _ID_LIMIT
        and 0 <= info.size < _NUMBER_LIMIT
        and isinstance(info.mtime, int)
        and 0 <= info.mtime < _NUMBER_LIMIT
    )
    if not is_plain:
        return info.tobuf()
    numbers = (info.mode & 0o7777, info.uid, info.gid, info.size, int(info.mtime))
    block = _encode_block(name, numbers, info.type, info.linkname)
    if not records:
        return block
    padding = bytes(-len(records) % tarfile.BLOCKSIZE)
    return b"".join((_pax_block(len(records)), records.encode(), padding, block))


@lru_cache(maxsize=16)
def _pax_block(size_bytes: int) -> bytes:
    return _encode_block("././@PaxHeader", (0, 0, 0, size_bytes, 0), tarfile.XHDTYPE, "")


def _pax_record(key: str, value: str) -> str:
    """Return an ASCII record, which starts with its length, including the digits of that length."""
    rest = f" {key}={value}\n"
    digits = len(str(len(rest) + len(str(len(rest)))))
    return f"{len(rest) + digits}{rest}"


def _encode_block(name: str, numbers: tuple[int, ...], kind: bytes, target: str) -> bytes:
    octal = b"%07o\0%07o\0%07o\0%011o\0%011o\0        " % numbers
    block = _BLOCK.pack(name.encode(), octal, kind, target.encode(), tarfile.POSIX_MAGIC)
    return b"%b%06o\0%b" % (block[: _CHECKSUM.start], _sum(block), block[_CHECKSUM.stop :])


def _sum(text: bytes) -> int:
    """Return the sum of at most one block of ASCII bytes.

    The lower half of Adler-32 is 1 plus that sum, modulo 65521 (RFC 1950), which it cannot reach.
    """
    return (zlib.adler32(text) & 0xFFFF) - 1


def _text(field: bytes) -> str:
    return field.partition(b"\0")[0].decode()


class BoundedHeader(tarfile.TarInfo):
    """Raises ValueError for a header that would take too much memory."""

    size_bytes_max = 256 * 1024
    """Size limit of a PAX header or a long name, which tarfile reads into memory."""

    @classmethod
    def _frombuf(cls, block: bytes, encoding: str, errors: str, **options: bool) -> tarfile.TarInfo:
        """Parse one block of a header. tarfile calls this for each of them."""
        plain = _PLAIN_BLOCK.fullmatch(block) if block.isascii() else None
        checksum = _sum(block) - _sum(block[_CHECKSUM]) + _sum(_BLANK_CHECKSUM)
        if plain is None or int(plain[7], 8) != checksum:
            parse: Callable[..., tarfile.TarInfo] = vars(tarfile.TarInfo)["_frombuf"].__func__
            return parse(cls, block, encoding, errors, **options)
        name, mode, uid, gid, size, mtime, _, kind, target, user, group = plain.groups()
        info = cls(_text(name).rstrip("/") if kind == tarfile.DIRTYPE else _text(name))
        info.mode = int(mode, 8)
        info.uid = int(uid, 8)
        info.gid = int(gid, 8)
        info.size = int(size, 8)
        info.mtime = int(mtime, 8)
        info.chksum = checksum
        info.type = kind
        info.linkname = _text(target)
        info.uname = _text(user)
        info.gname = _text(group)
        return info

    def _proc_member(self, archive: tarfile.TarFile) -> tarfile.TarInfo:
        """Check a header before tarfile reads what follows it.

        This is tarfile's hook for subclasses. Recent versions no longer call `frombuf`.
        """
        if self.type in _PAX_TYPES + _NAME_TYPES and not 0 <= self.size <= self.size_bytes_max:
            raise ValueError("a tar header is too large")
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
