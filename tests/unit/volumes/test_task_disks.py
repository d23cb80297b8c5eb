"""A bound replica starts with its data or not at all, and a faulty disk affects no other task."""

import asyncio
import shutil
import subprocess
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.aio.task_group import TaskGroup
from cluster.linux import mount_table, syscalls
from cluster.model.container import Mount, MountKind
from cluster.model.errors import FailedPreconditionError
from cluster.model.faults import Fault, FaultBoard, FaultKind, storage_fault
from cluster.model.label_names import STACK_LABEL
from cluster.volumes import task_disks
from cluster.volumes.catalog import data_directory
from cluster.volumes.disk_records import DiskUnavailableError
from cluster.volumes.mounts import ImageFiles, MountRequest, TaskMounts
from cluster.volumes.store import VolumeStore
from tests.support.disks import SECOND_DISK, private_mounts, second_disk
from tests.support.prerequisites import requires
from tests.unit.polling import wait_until
from tests.unit.volumes.archive_process import helper

pytestmark = [pytest.mark.promise("missing-disk"), requires(SECOND_DISK)]
LAYOUTS = [
    "bind",
    "bind below",
    "symlink",
    "bind volume",
    "at _data",
    "at volume",
    "at all volumes",
]
OTHER = Mount(MountKind.VOLUME, "/data", "other")


class Daemon:
    """The volume store of a daemon, whose tasks are only prepared."""

    def __init__(self, directory: Path, runner: asyncio.Runner) -> None:
        self.directory = directory
        self.root = directory / "node"
        self.run = runner.run
        self.board = FaultBoard()
        self._open()

    def _open(self) -> None:
        self.store = VolumeStore(self.root, float, storage=StorageGuard(self.root, 2.0))
        self.mounts = TaskMounts(self.store, socket=self.root / "api", private=())

    def restart(self) -> None:
        self.store.close()
        self._open()

    def start(self, mount: Mount, task: str = "task", *, is_bound: bool = True) -> Path:
        """Go through the steps of the runtime, and return the directory that the task gets."""
        request = MountRequest(task, [mount], "db.1", [mount.target] if is_bound else [])
        self.run(self.mounts.check(request))
        (point,) = self.run(self.mounts.prepare(task, [mount], ImageFiles()))
        self.run(self.mounts.begin(request))
        return Path(point.source)

    def refusal(self, mount: Mount, *, is_bound: bool = True) -> tuple[FaultKind, str]:
        with pytest.raises(DiskUnavailableError) as raised:
            self.start(mount, is_bound=is_bound)
        assert f"`sudo hivewire volume create {raised.value.disk}`" in str(raised.value)
        return raised.value.kind, raised.value.disk

    def monitor_until(self, *faults: Fault) -> None:
        """Run the monitor until a round of it reports exactly these faults."""
        self.board.set("disks of tasks", [Fault(FaultKind.HOST_CHANGED)])

        async def monitor() -> None:
            async with TaskGroup() as group:
                running = group.create_task(self.store.disks.monitor(self.board))
                await wait_until(lambda: set(self.board.current()) == set(faults))
                running.cancel()

        self.run(monitor())

    def lay_out(self, layout: str) -> tuple[Path, Mount]:
        """Return a mount point, and a mount whose data is on the disk there."""
        disk, data = self.directory / "srv", data_directory(self.root, "db")
        bind = Mount(MountKind.BIND, "/data", str(disk), creates_source=True)
        volume = Mount(MountKind.VOLUME, "/data", "db")
        options = (("type", "none"), ("o", "bind"), ("device", str(disk)))
        link = self.directory / "link"
        link.symlink_to("srv/pg")
        return {
            "bind": (disk, bind),
            "bind below": (disk, replace(bind, source=f"{disk}/pg")),
            "symlink": (disk, replace(bind, source=str(link))),
            "bind volume": (disk, replace(volume, driver_options=options)),
            "at _data": (data, volume),
            "at volume": (data.parent, volume),
            "at all volumes": (data.parent.parent, volume),
        }[layout]


@pytest.fixture
def daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[Daemon]:
    monkeypatch.setattr(mount_table, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(task_disks, "MONITOR_INTERVAL_S", 0.1)
    with private_mounts(), asyncio.Runner() as runner:
        daemon = Daemon(tmp_path, runner)
        yield daemon
        daemon.store.close()


def faults_of(kind: FaultKind, mount_point: Path) -> list[Fault]:
    return [storage_fault(kind, str(mount_point), service) for service in ("", "db")]


@pytest.mark.remedy("storage-missing", "storage-empty")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_bound_replica_gets_its_rows_or_is_refused(daemon: Daemon, layout: str) -> None:
    mount_point, mount = daemon.lay_out(layout)
    with second_disk(mount_point) as disk:
        if layout == "at volume":
            daemon.run(daemon.store.create("db", {}, {}))
        (daemon.start(mount) / "rows").write_text("rows")
        daemon.run(daemon.mounts.release("task"))
        assert mount_point.is_mount()
        with disk.missing():
            daemon.restart()
            assert daemon.refusal(mount) == (FaultKind.STORAGE_MISSING, str(mount_point))
            assert daemon.refusal(mount, is_bound=False)[0] is FaultKind.STORAGE_MISSING
            daemon.monitor_until(*faults_of(FaultKind.STORAGE_MISSING, mount_point))
            assert not list(mount_point.iterdir())
        daemon.run(daemon.store.report_damage(daemon.board))
        assert (daemon.start(mount) / "rows").read_text() == "rows"
        daemon.monitor_until()

        disk.replace()
        daemon.restart()
        assert daemon.refusal(mount) == (FaultKind.STORAGE_EMPTY, str(mount_point))
        assert [it.name for it in mount_point.iterdir()] == ["lost+found"]
        assert not daemon.run(daemon.store.accept_disk("/another/disk"))
        assert daemon.run(daemon.store.accept_disk(str(mount_point)))
        (daemon.start(mount) / "new").touch()
        daemon.monitor_until()
        with disk.missing():
            assert daemon.refusal(mount)[0] is FaultKind.STORAGE_MISSING


@pytest.mark.parametrize("is_remote", [False, True])
def test_only_the_replica_itself_may_empty_its_directory(daemon: Daemon, is_remote: bool) -> None:
    """A remote disk has no birth times, so the monitor has to see the files come and go."""
    mount_point, mount = daemon.lay_out("bind")
    with second_disk(mount_point, is_remote=is_remote) as disk:
        rows = daemon.start(mount) / "rows"
        for change in (rows.touch, rows.unlink):
            change()
            daemon.monitor_until()
        daemon.start(mount)
        rows.write_text("rows")
        daemon.monitor_until()
        backup = Path(shutil.copy(rows, daemon.directory))
        daemon.run(daemon.mounts.release("task"))
        disk.replace()
        (mount_point / "base").mkdir()  # as a provisioning script does
        assert daemon.refusal(mount)[0] is FaultKind.STORAGE_EMPTY
        shutil.copy(backup, rows)
        assert (daemon.start(mount) / "rows").read_text() == "rows"


def test_lost_directory_is_given_up_without_the_others_on_its_disk(daemon: Daemon) -> None:
    mount_point, database = daemon.lay_out("bind below")
    cache = replace(database, source=f"{mount_point}/cache")
    with second_disk(mount_point):
        (mount_point / "other").touch()
        for mount in (database, cache):
            directory = daemon.start(mount)
            (directory / "rows").touch()
            shutil.rmtree(directory)
        assert daemon.refusal(database) == (FaultKind.STORAGE_EMPTY, database.source)
        assert daemon.refusal(cache) == (FaultKind.STORAGE_EMPTY, cache.source)
        assert daemon.run(daemon.store.accept_disk(cache.source))
        daemon.start(cache)
        assert daemon.refusal(database)[0] is FaultKind.STORAGE_EMPTY


def test_directory_that_has_no_files_may_be_created_again(daemon: Daemon) -> None:
    """A checkout or a restore of the host replaces it, and loses nothing."""
    mount_point, mount = daemon.lay_out("bind below")
    with second_disk(mount_point):
        directory = daemon.start(mount)
        daemon.monitor_until()
        directory.rmdir()
        daemon.start(mount)
        daemon.monitor_until()

        (directory / "rows").touch()
        daemon.monitor_until()
        shutil.rmtree(directory)
        directory.mkdir()
        daemon.monitor_until()
        assert daemon.refusal(mount)[0] is FaultKind.STORAGE_EMPTY


def test_directory_that_is_replaced_before_its_files_are_seen_is_lost(daemon: Daemon) -> None:
    mount_point, mount = daemon.lay_out("bind below")
    with second_disk(mount_point):
        directory = daemon.start(mount)
        (directory / "rows").touch()
        directory.rename(mount_point / "moved")
        directory.mkdir()
        daemon.monitor_until()
        assert daemon.refusal(mount)[0] is FaultKind.STORAGE_EMPTY


def test_files_of_a_short_task_on_a_remote_disk_are_recorded(daemon: Daemon) -> None:
    mount_point, mount = daemon.lay_out("bind")
    with second_disk(mount_point, is_remote=True) as disk:
        (daemon.start(mount) / "rows").touch()
        daemon.run(daemon.mounts.release("task"))
        daemon.monitor_until()
        disk.replace()
        assert daemon.refusal(mount)[0] is FaultKind.STORAGE_EMPTY


def test_files_in_the_bare_mount_point_do_not_pass_for_the_disk(daemon: Daemon) -> None:
    mount_point, mount = daemon.lay_out("bind volume")
    with second_disk(mount_point) as disk:
        daemon.start(mount)
        disk.unmount()
        (mount_point / "rows").write_text("written under 0.5.0")
        assert daemon.refusal(mount)[0] is FaultKind.STORAGE_MISSING
        daemon.run(daemon.store.create("db", {}, {}))  # a script that runs at each boot
        assert daemon.refusal(mount)[0] is FaultKind.STORAGE_MISSING
        assert daemon.run(daemon.store.accept_disk(str(mount_point)))
        assert daemon.start(mount) == mount_point


@pytest.mark.parametrize("kind", [FaultKind.STORAGE_MISSING, FaultKind.STORAGE_EMPTY])
def test_printed_remedy_works_after_the_refused_task_is_gone(
    daemon: Daemon, kind: FaultKind
) -> None:
    mount_point, mount = daemon.lay_out("symlink")
    with second_disk(mount_point) as disk:
        (daemon.start(mount) / "rows").write_text("rows")
        assert not daemon.run(daemon.store.accept_disk(str(mount_point))), "nothing is lost yet"
        if kind is FaultKind.STORAGE_MISSING:
            disk.unmount()
        else:
            disk.replace()
        assert daemon.refusal(mount, is_bound=False) == (kind, str(mount_point))
        daemon.restart()
        assert daemon.run(daemon.store.accept_disk(str(mount_point)))
        assert not list(daemon.start(mount, is_bound=False).iterdir())


def test_task_of_the_previous_release_is_recorded_while_it_runs(daemon: Daemon) -> None:
    mount_point, mount = daemon.lay_out("bind")
    with second_disk(mount_point) as disk:
        daemon.run(daemon.mounts.resume(MountRequest("old", [mount], "db.1", ["/data"])))
        daemon.monitor_until()
        daemon.restart()
        disk.unmount()
        assert daemon.refusal(mount)[0] is FaultKind.STORAGE_MISSING


@pytest.mark.parametrize("declared", [{}, {STACK_LABEL: "shop"}], ids=["external", "own"])
def test_task_of_the_previous_release_has_its_external_volume_recorded(
    daemon: Daemon, declared: dict[str, str]
) -> None:
    daemon.run(daemon.store.create("shop_data", {STACK_LABEL: "shop"}, {}))
    mount = Mount(MountKind.VOLUME, "/data", "shop_data", labels=tuple(declared.items()))
    daemon.run(daemon.mounts.resume(MountRequest("old", [mount], "db.1", stack="shop")))
    daemon.restart()
    assert daemon.run(daemon.store.find("shop_data")).labels == declared


def test_fstab_protects_a_slot_without_a_record(daemon: Daemon) -> None:
    mount_point, mount = daemon.lay_out("bind below")
    mount_table.FSTAB.write_text(f"LABEL=pg {mount_point} ext4 nofail 0 2\n")
    assert daemon.refusal(mount) == (FaultKind.STORAGE_MISSING, str(mount_point))
    assert daemon.run(daemon.store.accept_disk(str(mount_point)))
    assert daemon.start(mount) == mount_point / "pg"


@pytest.mark.parametrize("is_declared", [True, False])
def test_disk_below_a_bound_directory_is_needed_too(daemon: Daemon, is_declared: bool) -> None:
    """A ZFS dataset or a systemd mount unit is not in /etc/fstab."""
    directory, mount = daemon.lay_out("bind")
    inner = directory / "db"
    lines = (f"LABEL=x {it} ext4 nofail 0 2\n" for it in (inner, directory / "never-mounted"))
    mount_table.FSTAB.write_text("".join(lines) if is_declared else "")
    with second_disk(inner) as disk:
        (daemon.start(mount) / "db/rows").write_text("rows")
        with disk.missing():
            daemon.restart()
            assert daemon.refusal(mount) == (FaultKind.STORAGE_MISSING, str(inner))
            daemon.start(replace(mount, is_read_only=True), "monitoring", is_bound=False)
        assert (daemon.start(mount) / "db/rows").read_text() == "rows"
        disk.replace()
        assert daemon.refusal(mount) == (FaultKind.STORAGE_EMPTY, str(inner))
        disk.unmount()
        assert daemon.refusal(mount)[0] is FaultKind.STORAGE_MISSING
        assert daemon.run(daemon.store.accept_disk(str(inner)))
        daemon.start(mount)


def test_disk_below_a_linked_directory_is_needed_too(daemon: Daemon) -> None:
    directory, mount = daemon.lay_out("symlink")
    with second_disk(directory / "pg/wal") as disk:
        (daemon.start(mount) / "wal/rows").write_text("rows")
        with disk.missing():
            daemon.restart()
            assert daemon.refusal(mount) == (FaultKind.STORAGE_MISSING, str(disk.mount_point))
        assert (daemon.start(mount) / "wal/rows").read_text() == "rows"


def test_temporary_mount_below_a_bound_directory_may_disappear(daemon: Daemon) -> None:
    directory, mount = daemon.lay_out("bind")
    (scratch := directory / "scratch").mkdir(parents=True)
    syscalls.mount("tmpfs", str(scratch), "tmpfs", 0)
    (daemon.start(mount) / "rows").write_text("rows")
    subprocess.run(["umount", scratch], check=True)
    assert (daemon.start(mount) / "rows").read_text() == "rows"


def test_private_mount_of_a_user_below_a_bound_directory_is_ignored(daemon: Daemon) -> None:
    """Not even root can look into a user's FUSE mount, such as that of sshfs."""
    directory, mount = daemon.lay_out("bind")
    (private := directory / "private").mkdir(parents=True)
    with Path("/dev/fuse").open("r+b", buffering=0) as device:
        options = f"fd={device.fileno()},rootmode=40000,user_id=1000,group_id=1000"
        syscalls.mount("sshfs", str(private), "fuse.sshfs", 0, options)
        (daemon.start(mount) / "rows").write_text("rows")
    subprocess.run(["umount", private], check=True)
    assert (daemon.start(mount) / "rows").read_text() == "rows"


def test_late_disk_of_all_volumes_keeps_their_options(daemon: Daemon) -> None:
    mount_point, _ = daemon.lay_out("at all volumes")
    options = {"type": "none", "o": "bind", "device": "/srv/pg"}
    with second_disk(mount_point) as disk:
        made = daemon.run(daemon.store.create("db", {"a": "b"}, options))
        with disk.missing():
            daemon.restart()
            with suppress(DiskUnavailableError):
                daemon.run(daemon.store.create("new", {}, {}))
        daemon.run(daemon.store.report_damage(daemon.board))
        assert daemon.run(daemon.store.find("db")) == made


@pytest.mark.parametrize("layout", ["symlink", "bind volume", "at _data", "at volume"])
def test_hung_server_delays_only_its_tasks(daemon: Daemon, layout: str) -> None:
    mount_point, mount = daemon.lay_out(layout)
    with second_disk(mount_point, is_remote=True) as disk:
        daemon.run(daemon.store.create("db", {}, dict(mount.driver_options)))
        (daemon.start(mount) / "rows").write_text("rows")
        with disk.hung():
            daemon.restart()
            daemon.start(OTHER, "neighbor")
            daemon.run(daemon.mounts.release("neighbor"))
            assert [it.name for it in daemon.run(daemon.store.volumes())] == ["db", "other"]
            with pytest.raises(StorageTimeoutError, match=f"at {mount_point} does not respond"):
                daemon.start(mount)
            daemon.monitor_until(*faults_of(FaultKind.STORAGE_HUNG, mount_point))
            assert daemon.run(daemon.store.size_bytes("db")) in (0, -1)
            daemon.run(daemon.mounts.release("task"))
        daemon.monitor_until()
        assert (daemon.start(mount) / "rows").read_text() == "rows"


def test_full_or_read_only_disk_is_a_fault_of_the_services_that_write(daemon: Daemon) -> None:
    mount_point, mount = daemon.lay_out("bind")
    with second_disk(mount_point) as disk:
        daemon.start(replace(mount, is_read_only=True), "reader")
        with disk.full():
            daemon.monitor_until()
            daemon.start(mount)
            daemon.monitor_until(*faults_of(FaultKind.STORAGE_FULL, mount_point))
        daemon.monitor_until()
        disk.turn_read_only()
        daemon.monitor_until(*faults_of(FaultKind.STORAGE_READ_ONLY, mount_point))


def test_anonymous_file_system_is_unmounted_with_its_task(daemon: Daemon) -> None:
    options = (("type", "tmpfs"), ("device", "tmpfs"))
    daemon.start(Mount(MountKind.VOLUME, "/data", driver_options=options))
    daemon.run(daemon.mounts.release("task"))
    assert str(daemon.root) not in mount_table.read_mountinfo()


@pytest.mark.parametrize(
    ("failure", "is_reported"),
    [
        ("mount timed out after 60 s", True),
        ("mount: /x: mount(2) system call failed: Connection refused.", True),
        ("mount: /x: unknown filesystem type 'nfs'.", False),
    ],
)
def test_server_that_is_down_at_mount_time_is_a_fault_of_the_service(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch, failure: str, is_reported: bool
) -> None:
    results = [failure, ""]

    async def run_mount(*_arguments: str, **_options: object) -> str:
        return results.pop(0)

    monkeypatch.setattr("cluster.volumes.store.run", run_mount)
    monkeypatch.setattr(task_disks, "LINGER_S", 0.0)  # the attempt takes longer
    options = (("type", "nfs"), ("o", "addr=127.0.0.1"), ("device", ":/srv"))
    mounts = [Mount(MountKind.VOLUME, "/data", "files", driver_options=options)]
    path = str(data_directory(daemon.root, "files"))
    with pytest.raises(FailedPreconditionError, match="failed to mount local volume files"):
        daemon.run(daemon.mounts.prepare("first", mounts, ImageFiles(), "db.1"))
    faults = [storage_fault(FaultKind.STORAGE_HUNG, path, service) for service in ("", "db")]
    daemon.monitor_until(*(faults if is_reported else ()))
    daemon.run(daemon.mounts.prepare("second", mounts, ImageFiles(), "db.1"))
    daemon.monitor_until()


def test_digest_of_a_copy_shows_what_its_disk_has_stored(tmp_path: Path) -> None:
    with private_mounts(), second_disk(tmp_path / "srv") as disk:
        (disk.path / "file").write_bytes(b"intact rows")
        intact = helper("digest", disk.path).stdout
        disk.corrupt(b"intact rows", b"broken rows")
        assert helper("digest", disk.path).stdout not in (intact, b"")
