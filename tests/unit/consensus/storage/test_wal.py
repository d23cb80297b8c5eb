"""The write-ahead log keeps all synced records and loses only an unsynced tail."""

from pathlib import Path
from random import Random
from typing import Any

import psutil
import pytest

from cluster.consensus.errors import SafetyViolationError, StorageError
from cluster.consensus.members import Member
from cluster.consensus.storage import wal as wal_module
from cluster.consensus.storage.files import Directory, DiskDirectory
from cluster.consensus.storage.frames import COUNT_BYTES, encode_count, read_frames
from cluster.consensus.storage.headers import HEADER_BYTES
from cluster.consensus.storage.wal import BOOTSTRAP_LOG, FILE_NAME, JOINER_LOG, Identity, Wal
from tests.simulation.protocols.raft_disk import SECTOR, PowerCut, SimDirectory
from tests.support.seeds import seeds

pytestmark = pytest.mark.promise("damaged-state")
KEY = bytes(range(32))


def new_log(directory: Directory) -> Wal:
    wal_module.create_log(
        directory,
        identity=Identity("n0", "c", "d", 0, ()),
        entries=BOOTSTRAP_LOG,
        data_key=KEY,
    )
    return Wal(directory, data_key=KEY)


@pytest.fixture
def disk() -> SimDirectory:
    return SimDirectory(Random(0))


def with_count(data: bytes, count: int) -> bytes:
    """Return a log file whose number of synced frames is outdated, as after a power loss."""
    encoded = encode_count(count)
    return data[:HEADER_BYTES] + encoded + data[HEADER_BYTES + len(encoded) :]


def reboot(disk: SimDirectory) -> Wal:
    disk.restart(power_loss=True)
    return Wal(disk, data_key=KEY)


def test_round_trip_on_a_real_disk(tmp_path: Path) -> None:
    directory = DiskDirectory(tmp_path / "raft")
    log = new_log(directory)
    log.append(b"three", 3, 1)
    log.append(b"four", 4, 1)
    log.set_commit_index(3)
    log.save_vote(2, "n1")
    log.truncate_from(4)
    log.append(b"other", 4, 2)
    log.sync()
    log.close()

    again = Wal(directory, data_key=KEY)

    assert again.entries == [*BOOTSTRAP_LOG, (b"three", 3, 1), (b"other", 4, 2)]
    assert (again.term, again.voted_for, again.commit_index) == (2, "n1", 3)
    assert again.identity.boots == 2
    assert (tmp_path / "raft").stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "raft" / FILE_NAME).stat().st_mode & 0o777 == 0o600
    again.close()
    again.close()


def test_log_is_unreadable_without_the_key(tmp_path: Path) -> None:
    directory = DiskDirectory(tmp_path)
    log = new_log(directory)
    log.append(b"a secret of the cluster", 3, 1)
    log.sync()
    log.close()

    assert b"secret" not in directory.read(FILE_NAME)
    with pytest.raises(StorageError, match="wrong key"):
        Wal(directory, data_key=bytes(32))


@pytest.mark.parametrize("seed", seeds(20))
def test_synced_entries_survive_power_loss(seed: int) -> None:
    rng = Random(seed)
    disk = SimDirectory(rng)
    log = new_log(disk)
    synced = log.last_index
    for _ in range(rng.randint(1, 30)):
        log.append(rng.randbytes(rng.randint(1, 900)), log.last_index + 1, 1)
        if rng.random() < 0.4:
            log.sync()
            synced = log.last_index
    expected = log.entries

    again = reboot(disk)

    assert again.last_index >= synced
    assert again.entries == expected[: len(again.entries)]


@pytest.mark.parametrize("cut", range(12))
def test_synced_entries_survive_power_loss_at_any_step(disk: SimDirectory, cut: int) -> None:
    log = new_log(disk)
    for index in range(3, 13):
        log.append(b"%d" % index, index, 1)
    log.set_commit_index(10)
    log.sync()
    disk.cut_after = cut

    def work() -> None:
        for index in range(13, 20):
            log.append(b"%d" % index, index, 1)
            log.sync()
            log.drop_before(index - 5)

    with pytest.raises(PowerCut):
        work()
    again = reboot(disk)

    last = log.last_index
    assert again.last_index in {last - 1, last}
    assert [e[0] for e in again.entries_from(13)] == [
        b"%d" % index for index in range(13, again.last_index + 1)
    ]


def test_writes_fail_permanently_after_failed_sync(disk: SimDirectory) -> None:
    log = new_log(disk)
    log.append(b"x", 3, 1)
    disk.fail_after = 1
    with pytest.raises(StorageError):
        log.sync()
    disk.fail_after = None

    with pytest.raises(StorageError):
        log.sync()
    with pytest.raises(StorageError):
        log.reset([(b"x", 7, 1)])


def test_failed_rewrite_leaves_the_old_log(disk: SimDirectory) -> None:
    log = new_log(disk)
    for index in range(3, 9):
        log.append(b"x", index, 1)
    log.sync()
    disk.fail_after = 2
    with pytest.raises(StorageError):
        log.drop_before(7)
    log.append(b"x", 9, 1)
    with pytest.raises(StorageError):
        log.sync()

    assert reboot(disk).last_index == 8


def test_corrupt_log_raises(disk: SimDirectory) -> None:
    log = new_log(disk)
    for index in range(3, 6):
        log.append(b"x" * 50, index, 1)
        log.sync()
    data = disk.read(FILE_NAME).rstrip(b"\0")
    for position in range(len(data)):
        file = disk.create(FILE_NAME)
        file.append(data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :])
        with pytest.raises(StorageError):
            Wal(disk, data_key=KEY)


def test_unsupported_format_error_names_both_versions(disk: SimDirectory) -> None:
    new_log(disk)
    data = disk.read(FILE_NAME)
    disk.create(FILE_NAME).append(data[:8] + bytes(7) + b"\x63" + data[16:])

    with pytest.raises(
        StorageError,
        match=r"the Raft log is from a newer release .*format version 99, expected 2",
    ):
        Wal(disk, data_key=KEY)


def test_zero_fill_is_not_read_as_frames(tmp_path: Path) -> None:
    directory = DiskDirectory(tmp_path)
    log = new_log(directory)
    index = log.last_index
    while len(directory.read(FILE_NAME)) < 600_000:  # exceeds the zero fill twice
        index += 1
        log.append(bytes(9_000), index, 1)
        log.sync()
    log.close()

    assert directory.read(FILE_NAME).endswith(bytes(8))
    assert Wal(directory, data_key=KEY).entries == log.entries


def test_large_log_survives_rewrite_in_several_frames(disk: SimDirectory) -> None:
    log = new_log(disk)
    for index in range(3, 9):
        log.append(bytes(400_000), index, 1)
    log.drop_before(3)

    assert len(list(read_frames(disk.read(FILE_NAME), HEADER_BYTES + COUNT_BYTES))) == 3
    assert reboot(disk).entries == log.entries


@pytest.mark.parametrize("index", [2, 4])
def test_noncontiguous_append_is_a_safety_violation(disk: SimDirectory, index: int) -> None:
    log = new_log(disk)

    with pytest.raises(SafetyViolationError):
        log.append(b"x", index, 1)


def test_truncating_committed_entries_is_a_violation(disk: SimDirectory) -> None:
    log = new_log(disk)
    log.append(b"x", 3, 1)
    log.set_commit_index(3)

    with pytest.raises(SafetyViolationError):
        log.truncate_from(3)


def test_commit_index_is_persisted_with_next_frame(disk: SimDirectory) -> None:
    log = new_log(disk)
    log.append(b"x", 3, 1)
    log.sync()
    syncs = log.syncs

    log.set_commit_index(3)
    log.sync()

    assert log.syncs == syncs
    log.append(b"y", 4, 1)
    log.sync()
    assert reboot(disk).commit_index == 3


def test_contacts_of_joining_manager_are_persisted(disk: SimDirectory) -> None:
    contact = Member("n1", "host", 2377)
    wal_module.create_log(
        disk,
        identity=Identity("n2", "c", "d", 0, (contact,)),
        entries=JOINER_LOG,
        data_key=KEY,
    )

    assert Wal(disk, data_key=KEY).identity.contacts == (contact,)


def test_logs_with_the_same_content_and_key_have_different_ciphertext() -> None:
    """Frame numbers are the nonces, so equal ciphertext would mean that a nonce is reused."""
    first, second = SimDirectory(Random(0)), SimDirectory(Random(0))
    new_log(first)
    new_log(second)
    assert first.read(FILE_NAME)[HEADER_BYTES:] != second.read(FILE_NAME)[HEADER_BYTES:]


def test_truncated_log_is_not_taken_for_a_torn_write(disk: SimDirectory) -> None:
    log = new_log(disk)
    for index in range(3, 40):  # exceeds the first zero fill
        log.append(b"x" * 10_000, index, 1)
        log.sync()
    data = with_count(disk.read(FILE_NAME), 1)  # the file's size alone must reveal it
    end = len(data.rstrip(b"\0"))
    for size in (HEADER_BYTES, 100, 1000, end // 2, end - 20_000, end - 1):
        disk.create(FILE_NAME).append(data[:size])
        with pytest.raises(StorageError, match="truncated"):
            Wal(disk, data_key=KEY)
    disk.create(FILE_NAME).append(data[: end + 100])  # only zeros are lost
    assert Wal(disk, data_key=KEY).entries == log.entries


@pytest.mark.parametrize("is_cut", [False, True])
def test_zeros_in_place_of_synced_records_are_not_taken_for_a_torn_write(
    tmp_path: Path, is_cut: bool
) -> None:
    directory, path = DiskDirectory(tmp_path), tmp_path / FILE_NAME
    log = new_log(directory)
    for index in range(3, 6):
        log.append(b"x" * 600, index, 1)
        log.sync()
    log.save_vote(2, "n1")
    log.close()
    data = path.read_bytes()
    end = len(data.rstrip(b"\0"))
    for kept in range(HEADER_BYTES, end, 8):
        path.write_bytes(data[:kept].ljust(end + 16 if is_cut else len(data), b"\0"))
        with pytest.raises(StorageError, match="corrupt"):
            Wal(directory, data_key=KEY)


@pytest.mark.parametrize("count", [1, 2])
def test_torn_append_is_dropped_even_if_the_last_count_was_not_durable(
    disk: SimDirectory, count: int
) -> None:
    log = new_log(disk)
    for index in (3, 4):
        log.append(b"x" * 2000, index, 1)
        log.sync()
    data = with_count(disk.read(FILE_NAME), count)
    disk.create(FILE_NAME).append(data[:3072].ljust(len(data), b"\0"))
    assert Wal(disk, data_key=KEY).last_index == 3


IDENTITY = Identity("n0", "c", "d", 0, ())
FIRST, SECOND = (wal_module._Append(index, 1, b"") for index in (1, 2))
INCONSISTENT_LOGS: dict[str, list[object]] = {
    "gap": [IDENTITY, FIRST, wal_module._Append(3, 1, b"")],
    "truncation-without-entries": [IDENTITY, wal_module._Truncate(1), FIRST],
    "truncation-past-the-end": [IDENTITY, FIRST, SECOND, wal_module._Truncate(3)],
    "no-identity": [FIRST],
    "no-entries": [IDENTITY],
    "commit-past-the-end": [IDENTITY, FIRST, wal_module._Commit(2)],
    "unknown-record": [IDENTITY, FIRST, [99]],
}


@pytest.mark.parametrize("name", INCONSISTENT_LOGS)
def test_authentic_but_inconsistent_log_is_not_loaded(disk: SimDirectory, name: str) -> None:
    records: list[Any] = INCONSISTENT_LOGS[name]
    if not isinstance(records[-1], wal_module._Commit):
        records = [*records, wal_module._Commit(1)]  # ends the first write
    wal_module._write_new(disk, KEY, records)
    with pytest.raises(StorageError, match=r"the Raft log is corrupt: (?!it was truncated)"):
        Wal(disk, data_key=KEY)


def test_entries_are_durable_only_below_the_first_unsynced_change(disk: SimDirectory) -> None:
    """A leader counts itself toward a quorum up to there."""
    log = new_log(disk)
    log.append(b"x", 3, 1)
    log.append(b"x", 4, 1)
    assert log.unsynced_from == 3
    write = log.begin_sync()
    assert write is not None
    write()
    assert log.unsynced_from == 5

    log.set_commit_index(3)
    log.append(b"x", 5, 1)
    log.begin_sync()  # adds the commit index to the pending records
    assert log.unsynced_from == 5


def test_truncation_past_the_end_leaves_a_loadable_log(disk: SimDirectory) -> None:
    log = new_log(disk)
    log.truncate_from(3)
    log.sync()
    assert reboot(disk).entries == list(BOOTSTRAP_LOG)


def test_truncating_compacted_entries_is_a_violation(disk: SimDirectory) -> None:
    log = new_log(disk)
    log.reset([(b"x", 7, 1), (b"x", 8, 1)])
    log.set_commit_index(2)
    with pytest.raises(SafetyViolationError):
        log.truncate_from(7)


def test_vote_is_durable_once_it_is_saved(disk: SimDirectory) -> None:
    new_log(disk).save_vote(2, "n1")
    again = reboot(disk)
    assert (again.term, again.voted_for) == (2, "n1")


def test_dropping_entries_that_are_gone_keeps_the_log(disk: SimDirectory) -> None:
    log = new_log(disk)
    log.drop_before(0)
    assert log.entries == list(BOOTSTRAP_LOG)


def test_compaction_and_closing_leave_no_descriptor_open(tmp_path: Path) -> None:
    before = psutil.Process().num_fds()
    log = new_log(DiskDirectory(tmp_path))
    log.drop_before(2)
    log.close()
    assert psutil.Process().num_fds() <= before


def test_torn_write_within_the_zero_fill_is_not_taken_for_a_truncation(disk: SimDirectory) -> None:
    """The zeros ahead of the frames are renewed only when they are used up."""
    log = new_log(disk)
    for index in range(3, 6):
        log.append(b"x" * 2000, index, 1)
        log.sync()
    data = with_count(disk.read(FILE_NAME), 1)
    end = len(data.rstrip(b"\0"))
    torn_at = end - end % SECTOR
    disk.create(FILE_NAME).append(data[:torn_at].ljust(len(data), b"\0"))
    assert Wal(disk, data_key=KEY).last_index == 4


def test_log_that_is_truncated_within_its_first_write_raises(disk: SimDirectory) -> None:
    log = new_log(disk)
    for index in range(3, 6):
        log.append(bytes(1024 * 1024), index, 1)  # one frame each
    log.drop_before(2)
    data = with_count(disk.read(FILE_NAME), 1)
    disk.create(FILE_NAME).append(data[:1_500_000])
    with pytest.raises(StorageError, match="truncated"):
        Wal(disk, data_key=KEY)


def test_write_that_is_torn_in_its_new_zero_fill_is_not_taken_for_a_truncation(
    disk: SimDirectory,
) -> None:
    log = new_log(disk)
    log.append(b"x" * 300_000, 3, 1)  # exceeds the first zero fill
    log.sync()
    data = with_count(disk.read(FILE_NAME), 1)
    end = len(data.rstrip(b"\0"))
    disk.create(FILE_NAME).append(data[: end + 8])  # the frame itself may end in zeros
    assert Wal(disk, data_key=KEY).entries == log.entries
