"""Builds and decodes volume exports."""

import io
import stat
import tarfile

from cluster.formats.volumes.record import Record
from cluster.formats.volumes.tar_format import ArchiveReader, ArchiveWriter, encode_member

MANIFEST = b'{"format": 1, "exported_at": 9, "name": "data", "labels": {"a": "b"}, "size_bytes": 1}'
TOP = Record("data", stat.S_IFDIR | 0o755, 0, 0, 0, 0, {})
TIMES = {"atime": "0.000000000", "mtime": "0.000000000"}


def encode_archive(manifest: bytes, members: list[bytes]) -> bytes:
    writer = ArchiveWriter(manifest)
    return writer.start() + writer.add(b"".join(members)) + writer.end()


def archive_of(*members: bytes, manifest: bytes = MANIFEST) -> bytes:
    return encode_archive(manifest, [*encode_member("/", TOP), *members])


def member(name: str, kind: bytes = tarfile.REGTYPE, content: bytes = b"", **headers: str) -> bytes:
    info = tarfile.TarInfo(name)
    info.type, info.size, info.pax_headers = kind, len(content), TIMES | headers
    return info.tobuf() + content + bytes(-len(content) % 512)


def decode(archive: bytes) -> list[tuple[Record, list[tuple[int, bytes]]]]:
    members = ArchiveReader(io.BytesIO(archive)).members_untrusted()
    return [(record, list(extents)) for record, extents in members]


SMALL = archive_of(member("data/a", content=b"rows"))
