"""The decoder of volume exports, which reads the output of untrusted nodes and files."""

import errno
import io
import json
import stat
import string
import subprocess
import tarfile
from contextlib import suppress

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.formats.volumes import tar_format
from cluster.formats.volumes.record import Record
from cluster.formats.volumes.tar_format import ArchiveReader, encode_member
from tests.unit.volumes.exports import (
    MANIFEST,
    SMALL,
    TIMES,
    archive_of,
    decode,
    encode_archive,
    member,
)

pytestmark = [pytest.mark.promise("stored-formats"), pytest.mark.promise("volume-restore")]


def test_archive_that_is_truncated_at_any_byte_is_rejected() -> None:
    assert decode(SMALL)[1][1] == [(0, b"rows")]
    for length in range(len(SMALL)):
        with pytest.raises(ValueError, match="invalid volume archive"):
            decode(SMALL[:length])


def test_archive_with_any_changed_byte_is_rejected() -> None:
    for at in range(0, len(SMALL), 3):
        with pytest.raises(ValueError, match="invalid volume archive"):
            decode(SMALL[:at] + bytes([SMALL[at] ^ 0x41]) + SMALL[at + 1 :])


@pytest.mark.parametrize(
    "archive",
    [
        SMALL * 2,
        archive_of(manifest=MANIFEST.replace(b"1", b"3")),
        archive_of(manifest=b'{"exported_at": 9}'),
    ],
    ids=["appended", "newer", "manifest"],
)
def test_other_file_is_rejected(archive: bytes) -> None:
    with pytest.raises(ValueError, match="invalid volume archive"):
        decode(archive)


HOSTILE = {
    "absolute": member("/etc/passwd"),
    "outside": member("other"),
    "parent": member("data/..", tarfile.DIRTYPE) + member("data/../a"),
    "through a link": member("data/a", tarfile.SYMTYPE, linkpath="/etc") + member("data/a/passwd"),
    "second top": member("data", tarfile.DIRTYPE),
    "block device": member("data/a", tarfile.BLKTYPE),
    "time": member("data/a", mtime="1e999999999"),
    "nested headers": member("data/a")[:1024] * 2000,
}


@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_member_is_rejected(name: str) -> None:
    with pytest.raises(ValueError, match="invalid volume archive"):
        decode(archive_of(HOSTILE[name]))


def test_oversized_header_is_not_read() -> None:
    archive = archive_of(member("data/a", comment="x" * tar_format.HEADER_BYTES_MAX))
    reader = ArchiveReader(stream := io.BytesIO(archive))
    with pytest.raises(ValueError, match="header"):
        list(reader.members_untrusted())
    assert stream.tell() < 10_000


def test_sparse_map_counts_toward_the_size_of_a_header(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tar_format, "HEADER_BYTES_MAX", 4096)
    version = {"GNU.sparse.major": "1", "GNU.sparse.minor": "0"}
    sparse = member("data/a", tarfile.REGTYPE, b"9000\n" + b"0\n0\n" * 9000, **version)
    with pytest.raises(ValueError, match="header"):
        decode(archive_of(sparse))


SPARSE_KEYS = [f"GNU.sparse.{it}" for it in ("map", "size", "major", "minor", "realsize", "name")]
KEYS = ["size", "path", "uid", "hdrcharset", "SCHILY.xattr.%ff", *SPARSE_KEYS]


@given(
    st.dictionaries(st.sampled_from(KEYS), st.sampled_from(["0", "1", "-1", "9,9"]) | st.text()),
    st.sampled_from([bytes([it]) for it in b"0123567SxgLK"]),
    st.binary() | st.just(b"2\n-5\n9\n99999999999999999999\n1\n"),
)
def test_any_member_is_decoded_or_rejected(
    headers: dict[str, str], kind: bytes, content: bytes
) -> None:
    with suppress(ValueError):
        decode(archive_of(member("data/a", kind, content, **headers)))


@given(
    st.binary(min_size=1).filter(lambda it: it.strip(b".") and not {*it} & {*b"/\0"}),
    st.binary(),
    st.integers(-(2**63), 2**63),
    st.integers(0, 2**32 - 2),
)
def test_metadata_survives(name: bytes, value: bytes, time_ns: int, owner: int) -> None:
    text = name.decode(errors="surrogateescape")
    attributes = {f"user.{text}": value.hex()}
    record = Record(text, stat.S_IFLNK | 0o777, owner, 1, time_ns, -time_ns, attributes, 0, text)
    assert decode(archive_of(*encode_member(f"/{text}", record)))[1] == (record, [])


_NAMES = st.sampled_from(["db.1", "db", "0123456789ab", "0123456789ab\n"]) | st.text(max_size=14)


@given(st.recursive(st.none() | st.integers() | _NAMES, lambda it: st.dictionaries(_NAMES, it)))
@example({"db.1": "db"})
@example({"db.1": "0123456789ab"})
def test_manifest_gives_only_default_hostnames(hostnames: object) -> None:
    manifest = json.dumps(json.loads(MANIFEST) | {"hostnames": hostnames}).encode()
    with suppress(ValueError):
        found = ArchiveReader(io.BytesIO(archive_of(manifest=manifest))).hostnames
        assert all(len(it) == 12 and set(it) <= set(string.hexdigits) for it in found.values())


@pytest.mark.parametrize(
    "hostnames",
    [
        {"db 1\n": "0123456789ab"},
        {f"db.{slot}": "0123456789ab" for slot in range(tar_format.HOSTNAMES_MAX + 1)},
        {"db.1": 1},
        ["db.1"],
    ],
    ids=["owner", "count", "number", "list"],
)
def test_forged_hostnames_are_rejected(hostnames: object) -> None:
    assert tar_format.read_hostnames_untrusted({"db.1": "0123456789ab"})
    with pytest.raises(ValueError, match="hostnames"):
        tar_format.read_hostnames_untrusted(hostnames)


@pytest.mark.parametrize(
    "top", [b"", member("data"), member("other", tarfile.DIRTYPE)], ids=["none", "file", "name"]
)
def test_archive_without_its_top_directory_is_rejected(top: bytes) -> None:
    archive = io.BytesIO(encode_archive(MANIFEST, [top]))
    with pytest.raises(ValueError, match="unexpected path"):
        next(ArchiveReader(archive).members_untrusted())


def test_hard_link_is_not_also_a_symlink() -> None:
    record = Record("b", stat.S_IFREG, 0, 0, 0, 0, {}, hard_link="/a")
    assert decode(archive_of(member("data/a"), *encode_member("/b", record)))[2] == (record, [])


@pytest.mark.parametrize("length", [len(SMALL), SMALL.rindex(b"sha256")], ids=["whole", "cut"])
def test_copy_is_valid_for_tar_only_if_the_archive_is_complete(length: int) -> None:
    copy = io.BytesIO()
    with suppress(ValueError):
        list(ArchiveReader(io.BytesIO(SMALL[:length]), copy.write).members_untrusted())
    listed = subprocess.run(["tar", "-t"], input=copy.getvalue(), capture_output=True, check=False)
    assert b"data/a" in listed.stdout
    assert (listed.returncode == 0) == (length == len(SMALL))


def test_directory_is_left_before_its_sibling() -> None:
    archive = archive_of(member("data/a", tarfile.DIRTYPE), member("data/b"))
    assert [record.name for record, _ in decode(archive)] == ["data", "a", "a", "b", "data"]


def test_read_error_is_not_blamed_on_the_archive() -> None:
    class FailingDisk(io.BytesIO):
        def read(self, size: int | None = -1, /) -> bytes:
            if self.tell() >= 1024:  # after the manifest
                raise OSError(errno.EIO, "Input/output error")
            return super().read(size)

    with pytest.raises(OSError, match="Input/output error"):
        list(ArchiveReader(FailingDisk(SMALL)).members_untrusted())


def test_size_of_a_directory_is_not_followed_by_data() -> None:
    """As for tar, which must see the same members."""
    info = tarfile.TarInfo("data/a")
    info.type, info.size, info.pax_headers = tarfile.DIRTYPE, 512, TIMES
    assert "b" in [it.name for it, _ in decode(archive_of(info.tobuf(), member("data/b")))]


def test_file_without_holes_is_stored_in_the_format_that_any_tar_reads() -> None:
    record = Record("a", stat.S_IFREG, 0, 0, 0, 0, {}, 4)
    assert b"GNU" not in b"".join(encode_member("/a", record, [(0, 4)], [b"rows"]))
