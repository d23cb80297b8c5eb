"""User lookup treats /etc/passwd and /etc/group as untrusted input."""

import contextlib
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.linux import syscalls
from cluster.runtime.shim.rootfs import StartError
from cluster.runtime.shim.users import FILE_BYTES_MAX, ID_MAX, find_user, resolve_user

ids = st.sampled_from([0, 1000, ID_MAX])
fields = st.one_of(
    ids.map(str),
    st.sampled_from(["web", "", "-1", "4294967295", "4294967296", "9" * 5000, "\u0660", "\0"]),
    st.text(max_size=3),
)
files = st.lists(st.lists(fields, min_size=3, max_size=7).map(":".join), max_size=4).map("\n".join)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "root/etc").mkdir(parents=True)
    return tmp_path / "root"


@pytest.mark.promise("user-lookup")
@given(files, files, ids, ids, ids)
def test_numeric_ids_ignore_files(passwd: str, group: str, uid: int, gid: int, extra: int) -> None:
    user = resolve_user(passwd, group, f"{uid}:{gid}", [str(extra)])
    assert (user.uid, user.gid, set(user.groups)) == (uid, gid, {gid, extra})


@pytest.mark.promise("user-lookup")
@given(files, files, fields)
def test_lookup_returns_valid_ids_or_fails_cleanly(passwd: str, group: str, name: str) -> None:
    with contextlib.suppress(StartError):
        user = resolve_user(passwd, group, name, ())
        assert all(0 <= number <= ID_MAX for number in (user.uid, user.gid, *user.groups))
        assert "\0" not in user.home


@pytest.mark.promise("user-lookup")
@pytest.mark.parametrize("number", ["-1", "+5", " 5", "2147483648", "4294967296", "\u0665"])
def test_invalid_number_is_not_a_name(number: str) -> None:
    for user in (number, f"1:{number}"):
        with pytest.raises(StartError, match="invalid user or group ID"):
            resolve_user(f"{number}:x:0:0::/:", f"{number}:x:0:", user, ())


@pytest.mark.promise("user-lookup")
@pytest.mark.parametrize("name", ["passwd", "group"])
@pytest.mark.parametrize(("byte", "count"), [(b"\0", FILE_BYTES_MAX + 1), (b"\n", FILE_BYTES_MAX)])
def test_oversized_file_is_rejected(root: Path, name: str, byte: bytes, count: int) -> None:
    (root / "etc" / name).write_bytes(byte * count)
    with pytest.raises(StartError, match=f"invalid /etc/{name}"):
        find_user([str(root)], "0")


@pytest.mark.promise("mount-points")
def test_symlink_is_resolved_inside_root(root: Path, tmp_path: Path) -> None:
    (tmp_path / "accounts").write_text("root:x:0:0::/outside:")
    (root / "accounts").write_bytes(b"root:x:0:0::/inside\xff:")
    (root / "etc/passwd").symlink_to("../../accounts")
    assert find_user([str(root)], "0").home == "/inside\ufffd"


def test_special_file_hides_lower_layer(root: Path) -> None:
    assert find_user([str(root), "/"], "root").uid == 0
    os.mkfifo(root / "etc/passwd")
    with pytest.raises(StartError, match="no matching entries"):
        find_user([str(root), "/"], "root")


def test_file_replaced_by_fifo_does_not_block(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    passwd, open_in_root = root / "etc/passwd", syscalls.open_in_root

    def open_and_replace(directory: str, path: str, flags: int) -> int:
        descriptor = open_in_root(directory, path, flags)
        passwd.unlink()
        os.mkfifo(passwd)
        return descriptor

    passwd.write_text("root:x:0:0::/root:")
    monkeypatch.setattr(syscalls, "open_in_root", open_and_replace)
    assert find_user([str(root)], "0").home == "/"


@pytest.mark.parametrize("target", ["/store/passwd", "../store/passwd"])
def test_account_file_can_link_to_another_layer(tmp_path: Path, target: str) -> None:
    """Nix builds images this way."""
    upper, lower = tmp_path / "upper", tmp_path / "lower"
    for directory in (upper / "etc", lower / "etc", lower / "store"):
        directory.mkdir(parents=True)
    (upper / "etc/passwd").symlink_to(target)
    (lower / "etc/passwd").write_text("app:x:0:0::/:")
    (lower / "store/passwd").write_text("app:x:77:77::/:")
    assert find_user([str(upper), str(lower)], "app").uid == 77


def test_link_loop_across_layers_is_rejected(tmp_path: Path) -> None:
    for name, target in (("passwd", "other"), ("other", "passwd")):
        (tmp_path / name / "etc").mkdir(parents=True)
        (tmp_path / name / "etc" / name).symlink_to(target)
    with pytest.raises(StartError, match="symbolic links"):
        find_user([str(tmp_path / "passwd"), str(tmp_path / "other")], "0")
