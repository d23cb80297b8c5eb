"""Encodes and decodes the archive of one volume, on the node and in the client.

An archive is a POSIX pax file with these members, in this order:

    volume.json    `format`, `exported_at` (Unix time), `name`, `labels`, approximate `size_bytes`,
                   and optionally `hostnames`, such as {"shop_db.1": "3f2a9c0d1b7e"}, and `is_file`,
                   which is true if the source is a single file, stored as `data/file`
    data/...       the first pass: the volume's files, depth first, each directory first
    data/...       since format 2, any number of further passes, with the changes since the last
    sha256         the SHA-256 of all bytes before this member

Each further pass starts with `data` again, and repeats the directories above each change. Its
members replace earlier ones, as they do in tar. Two more kinds have no equivalent in tar:

    changes/N.patch.OFFSET.SIZE/data/...    sets a file's size and metadata, and writes at OFFSET
    changes/N.delete/data/...               deletes a file or a tree

N only makes the names unique. The first of them follows `INCOMPLETE`, a hard link to a missing
file, so that `tar x` fails.

Invariant: a reader's iterator ends without an error only if the whole archive is intact.
Source: pax(1); "Storing Sparse Files" (format 1.0) and `SCHILY.xattr` in GNU tar's manual;
`docs/design/volumes.md`.
"""

import hashlib
import json
import re
import stat
import tarfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import IO, cast
from urllib.parse import quote, unquote

from cluster.formats.volumes.record import EXTENT_BYTES_MAX, Action, Extents, Record
from cluster.linux.tar_header import BoundedHeader, encode_header

FORMAT = 2
SINGLE_PASS_FORMAT = 1
SINGLE_FILE = "file"
"""The name under which the top directory holds a source that is a single file."""
MANIFEST_BYTES_MAX = 128 * 1024
HEADER_BYTES_MAX = 16 * 1024 * 1024
"""The limit on a member's path, extended attributes and sparse map together."""
HOSTNAMES_MAX = 32
"""The number of replicas whose hostnames an export carries."""
_OWNER = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
_DEFAULT_HOSTNAME = re.compile(r"[0-9a-f]{12}")
_MANIFEST, _TOP, _CHECKSUM = "volume.json", "data", "sha256"
_WARNING = ("INCOMPLETE", "files changed during this export, so only hivewire can restore it")
"""The name and the target of the hard link at which tar fails."""
_CHANGE = re.compile(r"changes/[0-9]+\.(?:delete|patch\.([0-9]{1,19})\.([0-9]{1,19}))/")
_XATTR = "SCHILY.xattr."
_UTF8 = ("utf-8", "surrogateescape")
_END = bytes(2 * tarfile.BLOCKSIZE)
_INVALID_HEADER = b"?" * len(_END)
_KINDS = {
    tarfile.LNKTYPE: stat.S_IFREG,
    tarfile.REGTYPE: stat.S_IFREG,
    tarfile.DIRTYPE: stat.S_IFDIR,
    tarfile.SYMTYPE: stat.S_IFLNK,
    tarfile.FIFOTYPE: stat.S_IFIFO,
    tarfile.CHRTYPE: stat.S_IFCHR,  # always unpacked as 0:0, which is an overlayfs whiteout
}
_TYPES = {kind: flag for flag, kind in _KINDS.items()}
_MALFORMED = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)


class _Header(BoundedHeader):
    size_bytes_max = HEADER_BYTES_MAX


def read_hostnames_untrusted(value: object) -> dict[str, str]:
    """Return the `hostnames` of a manifest: default hostnames by replica, such as `shop_db.1`.

    Raises:
        ValueError: If `value` is anything else. A forged name could be that of a service.
    """
    if not isinstance(value, dict):
        raise _invalid("the hostnames are not an object")
    if len(value) > HOSTNAMES_MAX:
        raise _invalid(f"it has more than {HOSTNAMES_MAX} hostnames")
    for owner, hostname in value.items():
        is_default = isinstance(hostname, str) and _DEFAULT_HOSTNAME.fullmatch(hostname)
        if not is_default or not _OWNER.fullmatch(owner):
            raise _invalid("expected hostnames of 12 hex digits, by the names of replicas")
    return cast("dict[str, str]", value)


class ArchiveWriter:
    """Encodes the members that enclose a volume's files, and computes the checksum."""

    def __init__(self, manifest: bytes) -> None:
        self._manifest = manifest
        self._digest = hashlib.sha256()

    def start(self) -> bytes:
        """Return the first bytes of the archive."""
        return self.add(self._text_file(_MANIFEST, self._manifest))

    def add(self, piece: bytes) -> bytes:
        """Note the next bytes of the archive, and return them."""
        self._digest.update(piece)
        return piece

    def end(self) -> bytes:
        """Return the last bytes of the archive."""
        return self._text_file(_CHECKSUM, self._digest.hexdigest().encode()) + _END

    def _text_file(self, name: str, content: bytes) -> bytes:
        info = tarfile.TarInfo(name)
        info.size = len(content)
        info.mtime = json.loads(self._manifest.decode())["exported_at"]
        return info.tobuf() + _padded(content)


def encode_member(
    path: str, record: Record, spans: Sequence[tuple[int, int]] = (), data: Iterable[bytes] = ()
) -> Iterator[bytes]:
    """Yield the member that creates or replaces an entry.

    Args:
        path: The absolute path within the volume.
        record: The metadata of anything but a socket.
        spans: For a regular file, the start and end of each range that has data. All but the last
            must be whole blocks.
        data: The contents of those ranges, in pieces of which all but the last are whole blocks.
    """
    info = _info(_TOP + path, record)
    data_bytes, sparse_map = sum([end - start for start, end in spans]), b""
    if data_bytes < record.size_bytes and record.has_data:
        sparse = {"major": 1, "minor": 0, "name": info.name, "realsize": record.size_bytes}
        headers = {f"GNU.sparse.{key}": str(value) for key, value in sparse.items()}
        info.pax_headers = {**info.pax_headers, **headers}
        info.name = "GNUSparseFile.0/file"  # for programs that do not support the format
        lines = "".join(f"{start}\n{end - start}\n" for start, end in spans)
        sparse_map = _padded(f"{len(spans) + 1}\n{lines}{record.size_bytes}\n0\n".encode())
    info.size = len(sparse_map) + data_bytes
    yield encode_header(info) + sparse_map
    yield from map(_padded, data)


class ChangeEncoder:
    """Encodes the members of one archive that plain tar cannot apply."""

    def __init__(self) -> None:
        self._count = 0

    def patch(self, path: str, record: Record, offset: int, data: bytes) -> bytes:
        """Return the member that gives a file the record's size and metadata, and writes to it."""
        return self._encode(f"patch.{offset}.{record.size_bytes}", path, record, data)

    def delete(self, path: str) -> bytes:
        """Return the member that deletes an entry."""
        return self._encode("delete", path, Record("", stat.S_IFREG, 0, 0, None, 0, {}), b"")

    def _encode(self, action: str, path: str, record: Record, data: bytes) -> bytes:
        self._count += 1
        info = _info(f"changes/{self._count}.{action}/{_TOP}{path}", record)
        info.size = len(data)
        member = encode_header(info) + _padded(data)
        if self._count > 1:
            return member
        warning = tarfile.TarInfo()
        warning.type = tarfile.LNKTYPE
        warning.name, warning.linkname = _WARNING
        return encode_header(warning) + member


def _info(name: str, record: Record) -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type = tarfile.LNKTYPE if record.hard_link else _TYPES[stat.S_IFMT(record.mode)]
    info.mode = stat.S_IMODE(record.mode)
    info.uid = record.uid
    info.gid = record.gid
    info.linkname = _TOP + record.hard_link if record.hard_link else record.symlink
    headers = {
        _XATTR + quote(key.encode(*_UTF8)): bytes.fromhex(value).decode(*_UTF8)
        for key, value in record.attributes.items()
    }
    if record.atime_ns is not None:
        headers["atime"] = _seconds(record.atime_ns)
    headers["mtime"] = _seconds(record.mtime_ns)
    info.pax_headers = headers
    return info


def _seconds(time_ns: int) -> str:
    seconds, fraction_ns = divmod(abs(time_ns), 10**9)
    return f"{'-' if time_ns < 0 else ''}{seconds}.{fraction_ns:09}"


class ArchiveReader:
    """Decodes an untrusted archive from a stream, in bounded memory.

    The constructor and the methods raise ValueError if the archive is truncated or invalid.

    Args:
        stream: The archive, from its first byte.
        copy: Called with all bytes that are read. If reading fails between two members, where
            tar would not notice, it also gets an invalid header.
    """

    def __init__(self, stream: IO[bytes], copy: Callable[[bytes], object] = len) -> None:
        self._stream = stream
        self._copy = copy
        self._digest = hashlib.sha256()
        self._position = 0
        self._header_end = MANIFEST_BYTES_MAX
        try:
            self._archive = tarfile.TarFile(
                fileobj=cast("IO[bytes]", self), tarinfo=_Header, encoding="utf-8"
            )
            first = cast("tarfile.TarInfo", self._archive.next())
            manifest = json.loads(self._content(first).decode())
            self.name: object = manifest.get("name")
            self.is_file = manifest.get("is_file") is True
            self.labels: object = manifest["labels"]
            self.size_bytes = int(manifest["size_bytes"])
            """The approximate disk space that the volume needs."""
            self.hostnames = read_hostnames_untrusted(manifest.get("hostnames", {}))
            self._has_passes = manifest["format"] == FORMAT
            is_known = first.name == _MANIFEST and manifest["format"] in (
                SINGLE_PASS_FORMAT,
                FORMAT,
            )
        except (tarfile.TarError, *_MALFORMED):
            is_known = False
        if not is_known:
            raise _invalid("expected the complete, uncompressed output of `hivewire volume export`")

    def members_untrusted(self) -> Iterator[tuple[Record, Extents]]:
        """Yield the records of all passes, with each directory before and after its contents."""
        parents: list[Record] = []
        directory = None  # the path of the last of them
        action = Action.CREATE
        for info, change in self._infos():
            above, _, name = info.name[change.end() if change else 0 :].rpartition("/")
            if info.name == _TOP and info.isdir() and (self._has_passes or not parents):
                action = Action.REPLACE if parents else Action.CREATE
                yield from _leave(parents, 0)
            elif name in ("", ".", "..") or (change and action is Action.CREATE):
                raise _invalid(f"unexpected path {info.name!r}")
            elif above != directory:
                names = above.split("/")
                if names != [it.name for it in parents[: len(names)]]:
                    raise _invalid(f"unexpected path {info.name!r}")
                yield from _leave(parents, len(names))
            record, ranges = _decode(name, info, action), _ranges(info)
            if change and change[1]:
                record = record._replace(action=Action.PATCH, size_bytes=int(change[2]))
                ranges = [(int(change[1]), info.size)]
            elif change:
                record = record._replace(action=Action.DELETE)
            extents = self._extents(ranges) if record.has_data else iter(())
            yield record, extents
            for _ in extents:  # the caller has skipped them
                pass
            directory = info.name if info.isdir() else above
            if info.isdir():
                parents.append(record)
        yield from _leave(parents, 0)

    def _infos(self) -> Iterator[tuple[tarfile.TarInfo, re.Match[str] | None]]:
        """Yield the headers up to the checksum, each with its prefix if it is under `changes`."""
        yield self._next(), None
        has_warned = False
        while True:
            before = self._digest.copy()
            info = self._next()
            if info.name == _CHECKSUM:
                break
            if self._has_passes and info.islnk() and (info.name, info.linkname) == _WARNING:
                has_warned = True
            else:
                yield info, _CHANGE.match(info.name) if has_warned and info.isreg() else None
        checksum = before.hexdigest().encode()
        if self._content(info) != checksum or self._take(len(_END)) != _END or self._stream.read(1):
            raise _invalid("the checksum does not match, or other data follows it")

    def spoil_copy(self) -> None:
        """Append an invalid header to the copy, so that no restore accepts it."""
        self._copy(_INVALID_HEADER)

    def tell(self) -> int:
        """Return the number of bytes that were read."""
        return self._position

    def read(self, size_bytes: int) -> bytes:
        """Read a part of a header for `tarfile`, which sets no limit itself."""
        if not 0 <= size_bytes <= self._header_end - self._position:
            raise _invalid("a header is too large")
        return self._take(size_bytes)

    def _next(self) -> tarfile.TarInfo:
        # `TarFile.next` keeps all members, and misplaces the one after a sparse file of 8 GiB.
        self._header_end = self._position + HEADER_BYTES_MAX
        self._archive.pax_headers = {}
        try:
            return _Header.fromtarfile(self._archive)
        except BaseException as error:
            self.spoil_copy()
            if isinstance(error, (tarfile.TarError, *_MALFORMED)):
                raise _invalid("it is truncated, or a header is damaged") from error
            raise

    def _content(self, info: tarfile.TarInfo) -> bytes:
        return self.read(info.size + -info.size % tarfile.BLOCKSIZE).rstrip(b"\0")

    def _extents(self, ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[int, bytes]]:
        for start, size_bytes in ranges:
            for offset in range(start, start + size_bytes, EXTENT_BYTES_MAX):
                length = min(EXTENT_BYTES_MAX, start + size_bytes - offset)
                yield offset, self._take(length + -length % tarfile.BLOCKSIZE)[:length]

    def _take(self, size_bytes: int) -> bytes:
        data = self._stream.read(size_bytes)
        if len(data) != size_bytes:
            raise _invalid("it is truncated")
        self._position += size_bytes
        self._digest.update(data)
        self._copy(data)
        return data


def _leave(parents: list[Record], depth: int) -> Iterator[tuple[Record, Extents]]:
    while len(parents) > depth:
        yield parents.pop()._replace(is_leaving=True), ()


def _ranges(info: tarfile.TarInfo) -> Sequence[tuple[int, int]]:
    """Return the offset and length of each range of a file that has data in the archive."""
    return cast("list[tuple[int, int]] | None", info.sparse) or [(0, info.size)]


def _decode(name: str, info: tarfile.TarInfo, action: Action) -> Record:
    headers = info.pax_headers
    try:
        return Record(
            name,
            _KINDS[info.type] | stat.S_IMODE(info.mode),
            info.uid,
            info.gid,
            int(headers["atime"].replace(".", "")) if "atime" in headers else None,
            int(headers["mtime"].replace(".", "")),
            {
                unquote(key.removeprefix(_XATTR), *_UTF8): value.encode(*_UTF8).hex()
                for key, value in headers.items()
                if key.startswith(_XATTR)
            },
            int(headers.get("GNU.sparse.realsize", info.size)),
            info.linkname if info.issym() else "",
            info.linkname.removeprefix(_TOP) if info.islnk() else "",
            action=action,
        )
    except _MALFORMED as error:
        raise _invalid(f"unsupported type or metadata of {info.name!r}") from error


def _padded(data: bytes) -> bytes:
    return data + bytes(-len(data) % tarfile.BLOCKSIZE)


def _invalid(cause: str) -> ValueError:
    return ValueError(f"invalid volume archive: {cause}")
