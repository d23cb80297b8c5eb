"""Headers are the same as with `tarfile`, and no reader gets past one that is malformed."""

import hashlib
import io
import tarfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import example, given, seed
from hypothesis import strategies as st

from cluster.formats.images.layer_archive import LayerArchive
from cluster.formats.images.tar_file import list_files
from cluster.linux import tar_header
from cluster.linux.tar_stream import Destination, unpack_untrusted
from tests.unit.volumes.exports import archive_of, decode, member


def read_layer(path: Path) -> None:
    digest = hashlib.sha256(path.read_bytes()).hexdigest()
    with path.open("rb") as file:
        list(LayerArchive(file, f"sha256:{digest}").members())


def read_image(path: Path) -> list[str]:
    with path.open("rb") as file:
        return list(list_files(file))


def read_copy(path: Path) -> None:
    with path.open("rb") as file:
        unpack_untrusted(file, Destination(path.parent, ".", path.parent))


def read_volume(path: Path) -> None:
    decode(path.read_bytes())


def with_records(records: bytes) -> bytes:
    info = tarfile.TarInfo("header")
    info.type, info.size = tarfile.XHDTYPE, len(records)
    return info.tobuf() + records + bytes(-len(records) % 512) + member("data/a")


MALFORMED = {
    "overlap": with_records(b"2 " * 1000 + b"a=b\n"),
    "zero length": with_records(b"6 a=b\n0 a=b\n"),
    "unterminated": with_records(b"6 a=bc" * 100),
    "no newline": with_records(b"x" + b"1 hdrcharset=" * 100),
}


@pytest.mark.parametrize("name", MALFORMED)
@pytest.mark.parametrize("read", [read_layer, read_copy, read_volume])
def test_malformed_header_is_rejected(
    read: Callable[[Path], None], name: str, tmp_path: Path
) -> None:
    (tmp_path / "a.tar").write_bytes(archive_of(MALFORMED[name]))
    with pytest.raises((ValueError, OSError), match="header"):
        read(tmp_path / "a.tar")


@pytest.mark.parametrize("name", MALFORMED)
def test_image_archive_ends_at_a_malformed_header(name: str, tmp_path: Path) -> None:
    (tmp_path / "a.tar").write_bytes(member("first") + MALFORMED[name])
    assert read_image(tmp_path / "a.tar") == ["first"]


def test_longest_run_of_digits_is_accepted() -> None:
    digits = "1" * (tar_header.BoundedHeader.size_bytes_max - 100)
    assert decode(archive_of(member("data/a", comment=digits)))[1][0].name == "a"


@given(st.lists(st.sampled_from([b"6 a=b\n", b"0", b"7 ", b"=", b"\n"]) | st.binary(max_size=3)))
def test_any_records_are_parsed_or_rejected(parts: list[bytes]) -> None:
    stream = io.BytesIO(with_records(b"".join(parts)))
    with suppress(ValueError, tarfile.ReadError):
        assert tarfile.TarFile(fileobj=stream, tarinfo=tar_header.StrictHeader).next()


def mostly(plain, other):
    return st.integers(0, 15).flatmap(lambda it: plain if it else other)


def numbers(limit):
    return mostly(st.integers(0, limit - 1), st.sampled_from([-1, limit - 1, limit]))


TEXTS = mostly(
    st.text("a/. =\n\x7f", max_size=8),
    st.sampled_from(["é", "\udcff", "a\0b", *("\x7f" * it for it in range(88, 102))]),
)
FIELDS = st.fixed_dictionaries(
    {
        "name": TEXTS,
        "linkname": TEXTS,
        "uname": mostly(st.just(""), TEXTS),
        "gname": mostly(st.just(""), TEXTS),
        "type": mostly(st.sampled_from([b"0", b"1", b"2", b"5"]), st.sampled_from([b"3", b"\0"])),
        "mode": st.integers(0, 0o177777),
        "uid": numbers(8**7),
        "gid": numbers(8**7),
        "size": numbers(8**11),
        "mtime": mostly(numbers(8**11), st.just(1.5)),
        "pax_headers": st.dictionaries(st.sampled_from(["atime", "mtime", "path", "k"]), TEXTS),
    }
)


def info_of(fields):
    info = tarfile.TarInfo()
    for name, value in fields.items():
        setattr(info, name, value)
    return info


def parsed(data, kind):
    try:
        info = tarfile.TarFile(fileobj=io.BytesIO(data), tarinfo=kind).next()
    except tarfile.ReadError as error:
        return str(error)
    return info and (info.name, info.get_info(), info.pax_headers, info.offset_data)


@seed(102)
@given(FIELDS)
def test_header_is_encoded_as_by_tarfile(fields) -> None:
    assert tar_header.encode_header(info_of(fields)) == info_of(fields).tobuf()


def test_pax_record_of_any_length_is_encoded_as_by_tarfile() -> None:
    for length in range(1100):
        info = info_of({"pax_headers": {"k": "v" * length}})
        assert tar_header.encode_header(info) == info.tobuf()


@seed(102)
@given(
    FIELDS,
    st.sampled_from([tarfile.PAX_FORMAT, tarfile.GNU_FORMAT]),
    st.dictionaries(st.integers(-512, -1), st.sampled_from(b"\0 /078_\x80\xff"), max_size=2),
    st.booleans(),
)
@example({"name": "a"}, tarfile.PAX_FORMAT, {345 - 512: ord("p")}, True)
@example({"name": "a"}, tarfile.PAX_FORMAT, {335 - 512: ord("8"), 329 - 512: ord("8")}, True)
@example({"name": "a"}, tarfile.PAX_FORMAT, {-512: ord("b")}, False)
def test_header_is_parsed_as_by_tarfile(fields, form, damage, is_checksum_repaired) -> None:
    data = bytearray(info_of(fields).tobuf(form))
    for offset, value in damage.items():
        data[offset] = value
    if is_checksum_repaired:
        data[-364:-356] = b" " * 8
        data[-364:-357] = b"%06o\0" % sum(data[-512:])
    assert parsed(data, tar_header.BoundedHeader) == parsed(data, tarfile.TarInfo)


def test_plain_header_bypasses_the_parser_of_tarfile(monkeypatch) -> None:
    """`_frombuf` is private. If tarfile stopped calling it, reading would only be slower."""
    data = member("data/a", mtime="1.5")
    monkeypatch.setattr(tarfile, "calc_chksums", lambda _: pytest.fail("tarfile has parsed it"))
    assert parsed(data, tar_header.BoundedHeader)[0] == "data/a"


@pytest.mark.parametrize("kind", [tarfile.XHDTYPE, tarfile.GNUTYPE_LONGNAME])
def test_oversized_header_is_rejected_before_it_is_read(kind) -> None:
    """`_proc_member` is private. If tarfile stopped calling it, no limit would apply."""
    info = info_of({"type": kind, "size": tar_header.BoundedHeader.size_bytes_max + 1})
    with pytest.raises(ValueError, match="too large"):
        parsed(info.tobuf(), tar_header.BoundedHeader)
