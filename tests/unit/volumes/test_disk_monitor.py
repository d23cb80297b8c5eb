"""Which disks the node records and monitors for its tasks. A tmpfs stands for a lasting disk."""

import asyncio
import errno
import os
import shlex
import shutil
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.aio.task_group import TaskGroup
from cluster.linux import mount_table, syscalls
from cluster.linux.mount_table import MountEntry
from cluster.model.faults import Fault, FaultBoard, FaultKind, storage_fault
from cluster.volumes import task_disks
from cluster.volumes.disk_records import DiskRecord, DiskUnavailableError
from cluster.volumes.task_disks import Records, Source, TaskDisks
from tests.unit.polling import wait_until
from tests.unit.volumes.monitoring import monitor_once

pytestmark = pytest.mark.usefixtures("canary")


class Node:
    """The disks of a node whose records are in memory."""

    def __init__(self) -> None:
        self.records: dict[str, DiskRecord] = {}
        self.is_full = False
        self.write_count = 0
        self.disks = TaskDisks(StorageGuard(Path("/node")), self._load, self._save)

    async def _load(self) -> Records:
        return dict(self.records)

    async def _save(self, changes: Mapping[str, DiskRecord]) -> None:
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.write_count += 1
        self.records |= changes

    async def start(self, *sources: Source) -> None:
        await self.disks.begin("task", "db", sources)

    async def refusal(self, *sources: Source) -> tuple[FaultKind, str]:
        with pytest.raises(DiskUnavailableError) as raised:
            await self.start(*sources)
        return raised.value.kind, raised.value.disk

    async def monitor(self) -> set[Fault]:
        return await monitor_once(self.disks)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(task_disks, "_VOLATILE", {"ramfs"})
    monkeypatch.setattr(task_disks, "_WITHOUT_DATA", {"ramfs", "proc"})
    return Node()


@pytest.fixture(params=[True, False], ids=["birth times", "no birth times"])
def _birth_times(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if not request.param:

        def none(_path: str) -> int:
            return 0

        monkeypatch.setattr(syscalls, "birth_time_ns", none)


@pytest.fixture
def _identities(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each directory an identity, also on a kernel whose tmpfs has no birth times."""
    monkeypatch.setattr(syscalls, "birth_time_ns", Mock(return_value=1))


def mount(path: str, *files: str, kind: str = "tmpfs", flags: int = 0) -> None:
    Path(path).mkdir(parents=True, exist_ok=True)
    syscalls.mount(kind, path, kind, flags, "size=1m" if kind == "tmpfs" else "")
    write(*files)


def write(*files: str) -> None:
    for file in map(Path, files):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("rows")


def hang(monkeypatch: pytest.MonkeyPatch, mount_point: str) -> None:
    usage = StorageGuard.usage

    async def hanging(guard: StorageGuard, entry: MountEntry) -> os.statvfs_result:
        if entry.point == mount_point:
            raise StorageTimeoutError(mount_point)
        return await usage(guard, entry)

    monkeypatch.setattr(StorageGuard, "usage", hanging)


def bound(path: str) -> Source:
    return Source(path, is_written=True, is_bound=True)


def faults_of(kind: FaultKind, disk: str) -> set[Fault]:
    return {storage_fault(kind, disk, service) for service in ("", "db")}


async def test_only_writable_lasting_disks_inside_bound_data_are_a_part_of_it(node: Node) -> None:
    for path in ("/srv", "/srv/wal", "/srv/docker/volumes/nfs/_data", "/elsewhere"):
        mount(path)
    mount("/srv/snapshot", flags=syscalls.MS_RDONLY)
    mount("/srv/scratch", kind="ramfs")
    assert await node.disks.disks_below(bound("/srv")) == [Source("/srv/wal", is_bound=True)]
    for other in (bound("/"), Source("/srv", is_bound=True), Source("/srv", is_written=True)):
        assert await node.disks.disks_below(other) == []


@pytest.mark.parametrize("typed", ["/srv/Données 2", "/srv/Donn_es_2"], ids=["real", "from 0.6"])
async def test_remedy_names_a_disk_with_spaces_and_accents(node: Node, typed: str) -> None:
    disk = "/srv/Données 2"
    mount("/srv")
    mount(disk, f"{disk}/rows")
    await node.start(bound(disk))
    mount(disk)
    with pytest.raises(DiskUnavailableError) as raised:
        await node.start(bound(disk))
    assert shlex.split(str(raised.value).split("`")[1])[-2:] == ["create", disk]
    assert await node.monitor() == faults_of(FaultKind.STORAGE_EMPTY, disk)
    assert await node.disks.accept(typed)
    await node.start(bound(disk))


async def test_one_command_gives_up_all_directories_of_a_replaced_disk(node: Node) -> None:
    sources = (bound("/srv/data"), bound("/srv/wal"))
    mount("/srv", "/srv/data/rows", "/srv/wal/rows")
    await node.start(*sources)
    mount("/srv")
    assert await node.refusal(*sources) == (FaultKind.STORAGE_EMPTY, "/srv")
    assert await node.monitor() == faults_of(FaultKind.STORAGE_EMPTY, "/srv")
    assert not await node.disks.accept("/other")
    assert await node.disks.accept("/srv")
    assert await node.monitor() == set()
    await node.start(*sources)


async def test_giving_up_a_missing_disk_keeps_the_others_needed(node: Node) -> None:
    for disk in ("/first", "/second"):
        mount(disk, f"{disk}/data/rows")
        await node.start(bound(f"{disk}/data"))
        syscalls.unmount(disk, 0)
    assert await node.disks.accept("/first")
    await node.start(bound("/first/data"))
    assert await node.refusal(Source("/second/other")) == (FaultKind.STORAGE_MISSING, "/second")


async def test_giving_up_a_directory_keeps_the_rest_of_its_disk_needed(node: Node) -> None:
    mount("/srv", "/srv/cache/rows", "/srv/data/rows")
    await node.start(bound("/srv/cache"), bound("/srv/data"))
    shutil.rmtree("/srv/cache")
    assert await node.disks.accept("/srv/cache")
    await node.start(bound("/srv/cache"))
    syscalls.unmount("/srv", 0)
    assert await node.refusal(bound("/srv/data")) == (FaultKind.STORAGE_MISSING, "/srv")


async def test_file_system_in_memory_may_be_empty_but_not_missing(node: Node) -> None:
    mount("/srv", "/srv/rows", kind="ramfs")
    await node.start(bound("/srv"))
    await node.monitor()
    syscalls.unmount("/srv", 0)
    assert await node.refusal(bound("/srv")) == (FaultKind.STORAGE_MISSING, "/srv")
    mount("/srv", kind="ramfs")
    await node.start(bound("/srv"))


async def test_directory_of_an_unbound_task_is_not_protected(node: Node) -> None:
    mount("/srv", "/srv/rows")
    await node.start(Source("/srv", is_written=True))
    await node.monitor()
    syscalls.unmount("/srv", 0)
    await node.start(Source("/srv", is_written=True))


@pytest.mark.usefixtures("_birth_times")
@pytest.mark.parametrize("has_ended", [False, True])
async def test_files_that_a_replica_has_written_are_needed(node: Node, has_ended: bool) -> None:
    mount("/srv")
    await node.start(bound("/srv"))
    await node.monitor()
    write("/srv/rows")
    if has_ended:
        node.disks.end("task")
    await node.monitor()
    mount("/srv")
    await node.monitor()
    assert await node.refusal(bound("/srv")) == (FaultKind.STORAGE_EMPTY, "/srv")


@pytest.mark.usefixtures("_birth_times")
async def test_replica_may_delete_its_own_files(node: Node) -> None:
    mount("/srv", "/srv/data/queue/job")
    await node.start(bound("/srv/data"))
    shutil.rmtree("/srv/data/queue")
    await node.monitor()
    await node.start(bound("/srv/data"))


@pytest.mark.usefixtures("_identities")
async def test_other_disk_is_refused_after_a_replica_has_deleted_its_files(node: Node) -> None:
    mount("/srv", "/srv/queue/job")
    await node.start(bound("/srv"))
    shutil.rmtree("/srv/queue")
    await node.monitor()
    mount("/srv")
    assert await node.refusal(bound("/srv")) == (FaultKind.STORAGE_EMPTY, "/srv")


@pytest.mark.usefixtures("_birth_times")
@pytest.mark.parametrize("has_ended", [False, True])
async def test_monitor_does_not_forget_the_files_of_a_deleted_directory(
    node: Node, has_ended: bool
) -> None:
    mount("/srv", "/srv/data/rows", "/srv/other")
    await node.start(bound("/srv/data"))
    shutil.rmtree("/srv/data")
    if has_ended:
        node.disks.end("task")
        (Path("/srv") / "data").mkdir()
    await node.monitor()
    assert await node.refusal(bound("/srv/data")) == (FaultKind.STORAGE_EMPTY, "/srv/data")


async def test_disk_is_monitored_until_some_time_after_its_task_has_ended(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_disks, "LINGER_S", 0.0)
    mount("/srv", flags=syscalls.MS_RDONLY)
    mount("/read", flags=syscalls.MS_RDONLY)
    mount("/scratch", kind="ramfs")
    await node.start(bound("/srv"), *map(Source, ("/read", "/scratch", "/node", "/proc")))
    assert await node.monitor() == faults_of(FaultKind.STORAGE_READ_ONLY, "/srv")
    assert node.disks.usage.keys() == {"/srv", "/read"}
    assert not await node.disks.has_hung_data("task")
    node.disks.end("task")
    assert await node.monitor() == set()
    assert not node.disks.usage


async def test_failed_mount_is_a_fault_until_it_succeeds_or_expires(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    for mount_point in ("/down", "/recovered"):
        node.disks.report_server_down(mount_point, "db")
    node.disks.clear_server_down("/recovered")
    monkeypatch.setattr(task_disks, "SERVER_DOWN_S", 0.0)
    node.disks.report_server_down("/expired", "db")
    assert await node.monitor() == faults_of(FaultKind.STORAGE_HUNG, "/down")


async def test_restored_copy_is_accepted_in_place_of_the_directory(node: Node) -> None:
    mount("/srv", "/srv/rows")
    await node.start(bound("/srv"))
    mount("/srv")
    with pytest.raises(DiskUnavailableError, match="data in /srv: its files are gone"):
        await node.disks.check("task", "db", [bound("/srv")])
    write("/srv/rows")
    await node.start(bound("/srv"))
    assert await node.monitor() == set()


async def test_fstab_protects_only_a_bound_directory_without_a_record(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    write("/srv/recorded/rows")
    await node.start(bound("/srv/recorded"))
    monkeypatch.setattr(mount_table, "FSTAB", Path("/") / "fstab")
    mount_table.FSTAB.write_text("LABEL=pg /srv ext4 nofail 0 2\n")
    await node.start(bound("/srv/recorded"), Source("/srv/unbound"))
    with pytest.raises(DiskUnavailableError, match="nothing is mounted at /srv"):
        await node.start(bound("/srv/new"))
    assert await node.disks.accept("/srv")
    await node.start(bound("/srv/new"), bound("/srv/another"))


async def test_unbound_task_changes_no_record(node: Node) -> None:
    mount("/srv", "/srv/data/rows")
    await node.start(bound("/srv/data"))
    node.disks.end("task")
    await node.monitor()
    recorded = dict(node.records)
    mount("/srv", "/srv/data/other")
    await node.disks.begin("reader", "backup", [Source("/srv/data")])
    await node.monitor()
    assert node.records == recorded


async def test_task_of_the_previous_daemon_is_recorded_once_its_disk_is_there(node: Node) -> None:
    node.records["/srv/other"] = DiskRecord("/srv")
    node.disks.resume("task", "db", [bound("/srv/data")])
    assert await node.monitor() == faults_of(FaultKind.STORAGE_MISSING, "/srv")
    mount("/srv", "/srv/data/rows")
    assert await node.monitor() == set()
    mount("/srv")
    assert await node.refusal(bound("/srv/data")) == (FaultKind.STORAGE_EMPTY, "/srv")


async def test_idle_monitor_notices_a_refused_task_and_a_failed_mount(node: Node) -> None:
    node.records["/srv"], board = DiskRecord("/srv"), FaultBoard()
    missing = faults_of(FaultKind.STORAGE_MISSING, "/srv")
    async with TaskGroup() as group:
        running = group.create_task(node.disks.monitor(board))
        await asyncio.sleep(0)
        await node.refusal(bound("/srv"))
        await wait_until(lambda: set(board.current()) == missing, timeout_s=3)
        node.disks.report_server_down("/nfs", "db")
        await wait_until(lambda: set(board.current()) > missing, timeout_s=3)
        await node.disks.accept("/srv")
        await wait_until(lambda: missing.isdisjoint(board.current()), timeout_s=3)
        running.cancel()


@pytest.mark.parametrize("hung", ["/srv", "/logs"])
async def test_hung_disk_is_a_fault_until_it_responds(
    node: Node, monkeypatch: pytest.MonkeyPatch, hung: str
) -> None:
    sources = (bound("/srv"), Source("/logs"))
    for source in sources:
        mount(source.path)
    await node.start(*sources)
    await node.monitor()
    with monkeypatch.context() as patch:
        hang(patch, hung)
        with pytest.raises(StorageTimeoutError):
            await node.disks.check("next", "db", sources)
        assert await node.monitor() == faults_of(FaultKind.STORAGE_HUNG, hung)
        assert hung not in node.disks.usage
        assert await node.disks.has_hung_data("task") == (hung == "/srv")
        assert not await node.disks.has_hung_data("unknown")
    assert await node.monitor() == set()


async def test_unchanged_records_need_no_space_in_the_data_root(node: Node) -> None:
    mount("/srv", "/srv/rows")
    await node.start(bound("/srv"))
    node.is_full = True
    await node.start(bound("/srv"))
    assert not await node.disks.accept("/srv")


async def test_idle_monitor_records_an_adopted_task_and_its_last_files_at_once(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_disks, "MONITOR_INTERVAL_S", 3600)
    mount("/srv")
    async with TaskGroup() as group:
        running = group.create_task(node.disks.monitor(FaultBoard()))
        await asyncio.sleep(0)
        node.disks.resume("task", "db", [bound("/srv")])
        await wait_until(lambda: node.disks.usage, timeout_s=3)
        write("/srv/rows")
        node.disks.end("task")
        await wait_until(lambda: node.records["/srv"].has_files, timeout_s=3)
        running.cancel()


async def test_task_that_never_started_changes_no_record(node: Node) -> None:
    mount("/srv", "/srv/rows")
    await node.disks.check("task", "db", [bound("/srv")])
    node.disks.end("task")
    await node.monitor()
    assert not node.records


async def test_giving_up_the_files_of_a_disk_keeps_it_needed(node: Node) -> None:
    mount("/srv", "/srv/data/rows")
    await node.start(bound("/srv/data"))
    node.records["/srv/empty"] = DiskRecord("/srv")
    mount("/srv")
    assert await node.disks.accept("/srv")
    for _ in range(2):
        syscalls.unmount("/srv", 0)
    assert await node.refusal(bound("/srv/empty")) == (FaultKind.STORAGE_MISSING, "/srv")


async def test_disk_is_given_up_while_another_one_hangs(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    mount("/hung")
    node.records |= {it: DiskRecord(it) for it in ("/hung", "/srv")}
    hang(monkeypatch, "/hung")
    assert await node.disks.accept("/srv")


async def test_refusal_names_the_first_missing_disk(node: Node) -> None:
    node.records |= {it: DiskRecord(it) for it in ("/first", "/second")}
    assert (await node.refusal(bound("/first"), bound("/second")))[1] == "/first"


async def test_missing_disk_is_only_hung_once_it_is_mounted(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.records["/srv"] = DiskRecord("/srv")
    await node.refusal(bound("/srv"))
    mount("/srv")
    hang(monkeypatch, "/srv")
    with pytest.raises(StorageTimeoutError):
        await node.start(bound("/srv"))
    assert await node.monitor() == faults_of(FaultKind.STORAGE_HUNG, "/srv")


async def test_target_of_a_link_is_monitored_once_the_links_disk_responds(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    mount("/srv", flags=syscalls.MS_RDONLY)
    mount("/links")
    (Path("/links") / "data").symlink_to("/srv")
    source = Source("/links/data", is_written=True)
    with monkeypatch.context() as patch:
        patch.setattr(StorageGuard, "locate", Mock(side_effect=StorageTimeoutError("/links")))
        with pytest.raises(StorageTimeoutError):
            await node.start(source)
    await node.start(source)
    assert await node.monitor() == faults_of(FaultKind.STORAGE_READ_ONLY, "/srv")


async def test_file_system_of_a_volume_is_checked_only_while_it_is_mounted(node: Node) -> None:
    source = Source("/nfs", is_written=True, is_bound=True, is_mounted_on_demand=True)
    mount("/nfs", "/nfs/rows")
    await node.start(source)
    syscalls.unmount("/nfs", 0)
    await node.disks.check("next", "db", [source])
    mount("/nfs")
    assert await node.refusal(source) == (FaultKind.STORAGE_EMPTY, "/nfs")


async def test_directory_of_a_volume_is_recorded_only_on_another_disk(node: Node) -> None:
    """On the disk of the data root, an empty record would let the catalog give the volume up."""
    mount("/node/own", "/node/own/rows", "/node/plain/rows")
    paths = ("/node/own", "/node/plain")
    await node.start(*(Source(it, is_bound=True, is_volume_directory=True) for it in paths))
    await node.monitor()
    assert node.records.keys() == {"/node/own"}


async def test_unbound_task_starts_if_the_daemon_may_not_read_its_directory(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An NFS server may deny root the access that it grants to the task's user."""
    monkeypatch.setattr(task_disks, "read_contents", Mock(side_effect=PermissionError))
    await node.start(Source("/srv"))


async def test_volume_that_is_back_in_the_data_root_is_left_to_the_catalog(node: Node) -> None:
    source = Source("/node/db", is_bound=True, is_volume_directory=True)
    node.records[source.path] = DiskRecord()
    write("/node/db/rows")
    await node.start(source)
    await node.monitor()
    shutil.rmtree(source.path)
    await node.start(source)


async def test_directory_is_recorded_once_it_exists(node: Node) -> None:
    mount("/srv")
    await node.start(bound("/srv/data"))
    assert not node.records
    write("/srv/data/rows")
    await node.monitor()
    mount("/srv")
    assert await node.refusal(bound("/srv/data")) == (FaultKind.STORAGE_EMPTY, "/srv")


@pytest.mark.usefixtures("_identities")
@pytest.mark.parametrize("was_seen_empty", [True, False])
async def test_directory_may_be_replaced_only_if_it_was_seen_empty_after_its_task(
    node: Node, was_seen_empty: bool
) -> None:
    mount("/srv", "/srv/other")
    (data := Path("/srv") / "data").mkdir()
    await node.start(bound(str(data)))
    if was_seen_empty:
        node.disks.end("task")
        await node.monitor()
    data.rename("/srv/moved")
    data.mkdir()
    await node.monitor()
    with nullcontext() if was_seen_empty else pytest.raises(DiskUnavailableError):
        await node.start(bound(str(data)))


@pytest.mark.usefixtures("_identities")
async def test_replica_may_delete_its_files_after_the_monitor_has_seen_them(node: Node) -> None:
    mount("/srv")
    await node.start(bound("/srv"))
    write("/srv/queue/job")
    await node.monitor()
    shutil.rmtree("/srv/queue")
    await node.start(bound("/srv"))


async def test_monitor_writes_only_records_that_have_changed(node: Node) -> None:
    mount("/srv")
    await node.start(bound("/srv"))
    await node.monitor()
    before = node.write_count
    await node.monitor()
    assert node.write_count == before


@pytest.mark.parametrize("kind", [FaultKind.STORAGE_MISSING, FaultKind.STORAGE_HUNG])
async def test_adopted_task_is_checked_again_once_its_disk_is_back(
    node: Node, monkeypatch: pytest.MonkeyPatch, kind: FaultKind
) -> None:
    node.records["/srv"] = DiskRecord("/srv", "another disk", has_files=True)
    node.disks.resume("task", "db", [bound("/srv")])
    with monkeypatch.context() as patch:
        if kind is FaultKind.STORAGE_HUNG:
            mount("/srv")
            hang(patch, "/srv")
        assert await node.monitor() == faults_of(kind, "/srv")
    mount("/srv")
    assert await node.monitor() == faults_of(FaultKind.STORAGE_EMPTY, "/srv")


async def test_monitor_stays_on_the_mounted_disk_when_a_link_changes(node: Node) -> None:
    mount("/srv", flags=syscalls.MS_RDONLY)
    (link := Path("/") / "link").symlink_to("/srv")
    await node.start(Source(str(link), is_written=True))
    link.unlink()
    assert await node.monitor() == faults_of(FaultKind.STORAGE_READ_ONLY, "/srv")


async def test_files_of_an_unbound_task_are_not_needed_by_a_replica(node: Node) -> None:
    mount("/srv", "/srv/rows")
    node.records["/srv"] = DiskRecord("/srv")
    await node.start(Source("/srv", is_written=True))
    await node.monitor()
    mount("/srv")
    await node.start(bound("/srv"))


async def test_read_only_kernel_interface_is_no_fault(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_disks, "_KERNEL_INTERFACES", {"ramfs"})
    mount("/kernel", kind="ramfs", flags=syscalls.MS_RDONLY)
    await node.start(Source("/kernel", is_written=True))
    assert await node.monitor() == set()


async def test_missing_disk_is_given_up_also_for_a_link_that_led_to_it(node: Node) -> None:
    node.records |= dict.fromkeys(("/srv/data", "/deleted-link"), DiskRecord("/srv"))
    assert await node.disks.accept("/srv")
    await node.start(bound("/srv/data"))


async def test_refusal_cannot_be_accepted_after_it_has_expired(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_disks, "LINGER_S", 0.0)
    node.records["/srv"] = DiskRecord("/srv")
    await node.refusal(bound("/srv"))
    await node.monitor()
    mount("/srv")
    assert not await node.disks.accept("/srv")


async def test_private_mount_of_a_user_is_no_part_of_bound_data(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    private = MountEntry("2", "1", "0:2", "/", "/srv/private", "fuse.sshfs", is_of_other_user=True)
    monkeypatch.setattr(task_disks, "read_mounts", lambda: [private])
    assert await node.disks.disks_below(bound("/srv")) == []


async def test_adopted_task_has_not_lost_its_files_when_a_link_changes(node: Node) -> None:
    mount("/srv", "/srv/v1/rows")
    (Path("/srv") / "v2").mkdir()
    (link := Path("/srv") / "current").symlink_to("v1")
    source = replace(bound(str(link)), mounted_path="/srv/v1")
    await node.start(source)
    link.unlink()
    link.symlink_to("v2")
    node.disks.resume("task", "db", [source])
    assert await node.monitor() == set()
    assert await node.refusal(bound(str(link))) == (FaultKind.STORAGE_EMPTY, str(link))
