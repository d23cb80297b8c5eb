"""No reader of tar archives passes a header that needs quadratic time to `tarfile`."""

from __future__ import annotations

import hashlib
import io
import tarfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.images.layer_archive import LayerArchive
from cluster.images.transfer.tar_file import open_untrusted
from cluster.linux import tar_header
from cluster.linux.tar_stream import Destination, unpack_untrusted
from tests.unit.volumes.exports import archive_of, decode, member


def read_layer(path: Path) -> None:
    digest = hashlib.sha256(path.read_bytes()).hexdigest()
    with path.open("rb") as file:
        list(LayerArchive(file, f"sha256:{digest}").members())


def read_image(path: Path) -> None:
    with open_untrusted(str(path)) as (archive, _):
        list(archive)


def read_copy(path: Path) -> None:
    with path.open("rb") as file:
        unpack_untrusted(file, Destination(path.parent, ".", path.parent))


def read_volume(path: Path) -> None:
    decode(path.read_bytes())


def with_records(records: bytes) -> bytes:
    info = tarfile.TarInfo("header")
    info.type, info.size = tarfile.XHDTYPE, len(records)
    return info.tobuf() + records + bytes(-len(records) % 512) + member("data/a")


SLOW = {
    "digits": member("data/a", comment="1" * 5000),
    "overlap": with_records(b"2 " * 1000 + b"a=b\n"),
    "zero length": with_records(b"6 a=b\n0 a=b\n"),
    "unterminated": with_records(b"6 a=bc" * 100),
    "no newline": with_records(b"x" + b"1 hdrcharset=" * 100),
}


@pytest.mark.parametrize("name", SLOW)
@pytest.mark.parametrize("read", [read_layer, read_image, read_copy, read_volume])
def test_slow_header_is_rejected_without_the_patch(
    read: Callable[[Path], None], name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tar_header, "IS_PATCHED", False)
    (tmp_path / "a.tar").write_bytes(archive_of(SLOW[name]))
    with pytest.raises((ValueError, OSError), match="header"):
        read(tmp_path / "a.tar")


def test_volume_archive_with_a_long_number_is_not_called_damaged_without_the_patch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tar_header, "IS_PATCHED", False)
    with pytest.raises(ValueError, match="install its latest patch release"):
        decode(archive_of(SLOW["digits"]))


def test_honest_header_is_accepted_without_the_patch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tar_header, "IS_PATCHED", False)
    assert decode(archive_of(member("data/a", comment="1" * 20)))[1][0].name == "a"


def test_long_number_is_accepted_with_the_patch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tar_header, "IS_PATCHED", True)
    digits = "1" * (tar_header.DIGITS_MAX + 1)
    assert decode(archive_of(member("data/a", comment=digits)))[1][0].name == "a"


def test_patch_is_detected_by_behavior_and_not_by_version() -> None:
    try:
        tarfile.TarFile(fileobj=io.BytesIO(SLOW["overlap"]))
    except tarfile.ReadError:
        assert tar_header.IS_PATCHED
    else:
        assert not tar_header.IS_PATCHED


@given(st.lists(st.sampled_from([b"6 a=b\n", b"0", b"7 ", b"=", b"\n"]) | st.binary(max_size=3)))
def test_any_records_are_parsed_or_rejected(parts: list[bytes]) -> None:
    stream = io.BytesIO(with_records(b"".join(parts)))
    with suppress(ValueError, tarfile.ReadError):
        assert tarfile.TarFile(fileobj=stream, tarinfo=tar_header.StrictHeader).next()
