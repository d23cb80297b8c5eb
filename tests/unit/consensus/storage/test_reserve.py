"""The Raft log and snapshots on a file system without free blocks or inodes."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

from cluster.consensus.errors import StorageError
from cluster.consensus.storage.encrypted_files import decrypt_padded_file, encrypt_file
from cluster.consensus.storage.headers import FileKind
from cluster.consensus.storage.reserve import ReservedDirectory
from cluster.consensus.storage.snapshots import Snapshot, SnapshotStore
from cluster.consensus.storage.wal import BOOTSTRAP_LOG, Wal, create_log
from tests.e2e import lab
from tests.support.prerequisites import LOOP_DEVICES, NAMESPACES, require
from tests.unit.consensus.storage.identities import IDENTITY, KEY


@pytest.fixture(params=["tmpfs", "ext4"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Generator[Path]:
    require(NAMESPACES)
    how = ["-t", "tmpfs", "-o", "size=32m,nr_inodes=64", "small"]
    if request.param == "ext4":
        require(LOOP_DEVICES)
        image = str(tmp_path / "image")
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-N", "64", image, "32M"], check=True)
        how = ["-o", "loop", image]
    with lab.mounted(tmp_path / "node/disk", how):
        yield tmp_path / "node/disk"


def exhaust(disk: Path) -> None:
    with suppress(OSError), (disk / "filler").open("ab", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    with suppress(OSError):
        while True:
            os.close(tempfile.mkstemp(dir=disk)[0])


def test_writes_snapshots_and_restarts_succeed_on_a_full_disk(disk: Path) -> None:
    entries, snapshot = list(BOOTSTRAP_LOG), None
    create_log(
        ReservedDirectory(disk / "raft"), identity=IDENTITY, entries=BOOTSTRAP_LOG, data_key=KEY
    )
    for size_bytes in (10, 400_000, 900_000, 1000, 10, 800_000, 10):
        directory = ReservedDirectory(disk / "raft")
        wal = Wal(directory, data_key=KEY)
        store = SnapshotStore(directory, data_key=KEY, chunk_bytes=1024)
        assert (wal.entries, store.opened) == (entries, snapshot)
        if snapshot is not None:
            exhaust(disk)
        for content in (os.urandom(size_bytes), b"a", b"b"):
            wal.append(content, wal.last_index + 1, 1)
            wal.sync()
        snapshot = Snapshot(wal.entries[-1], wal.entries[-2], (), os.urandom(size_bytes))
        assert store.publish(store.write(snapshot))
        exhaust(disk)
        wal.drop_before(wal.last_index - 1)
        exhaust(disk)
        entries = wal.entries
        wal.close()


def test_file_left_by_a_crash_leaks_nothing_into_the_log(tmp_path: Path) -> None:
    create_log(ReservedDirectory(tmp_path), identity=IDENTITY, entries=BOOTSTRAP_LOG, data_key=KEY)
    (tmp_path / "log.new").write_bytes(os.urandom(1_500_000))
    for _ in range(3):
        wal = Wal(ReservedDirectory(tmp_path), data_key=KEY)
        wal.close()
        assert wal.entries == list(BOOTSTRAP_LOG)


def test_padded_snapshot_opens_when_its_tag_ends_in_zero() -> None:
    ciphertext = b""
    while not ciphertext.endswith(b"\0"):
        ciphertext = encrypt_file(FileKind.SNAPSHOT, KEY, b"state")
    for padding in (0, 1, 5000):
        assert (
            decrypt_padded_file(FileKind.SNAPSHOT, KEY, "file", ciphertext + bytes(padding))
            == b"state"
        )
    with pytest.raises(StorageError):
        decrypt_padded_file(FileKind.SNAPSHOT, KEY, "file", ciphertext + b"\1\0")
