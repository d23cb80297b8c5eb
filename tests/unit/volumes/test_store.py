"""Filling, sharing, mounting and releasing the volumes of tasks."""

import asyncio
import os
import subprocess
import threading
from collections.abc import AsyncGenerator
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from cluster.aio.local_events import LocalEvents
from cluster.aio.task_group import TaskGroup
from cluster.linux import syscalls
from cluster.linux.confinement import helper_command
from cluster.model.errors import FailedPreconditionError, InvalidArgumentError
from cluster.model.faults import FaultBoard
from cluster.volumes.catalog import VolumeRequest
from cluster.volumes.store import AttachedVolume, VolumeStore, run
from tests.support.prerequisites import NAMESPACES, OTHER_USERS, requires
from tests.unit.polling import wait_until
from tests.unit.trees import nest

needs_root = requires(NAMESPACES, OTHER_USERS)
ROOT = (0, 0)


@pytest.fixture
async def store(tmp_path: Path) -> AsyncGenerator[VolumeStore]:
    store = VolumeStore(tmp_path / "node", lambda: 1.0)
    yield store
    store.close()


@pytest.fixture
def layers(tmp_path: Path) -> list[str]:
    """Return two layers, of which the upper one replaces a file and adds symlinks."""
    upper, lower = tmp_path / "upper", tmp_path / "lower"
    for layer in (upper, lower):
        (layer / "var/lib/db").mkdir(parents=True)
    (lower / "var/lib/db/kept").write_text("old")
    (lower / "var/lib/db/gone").touch()
    (upper / "var/lib/db/kept").write_text("new")
    (upper / "var/lib/db/out").symlink_to("/etc/passwd")
    (upper / "var/lib/db").chmod(0o750)
    (upper / "settings").symlink_to("../../../../../../../../../../etc")
    return [str(upper), str(lower)]


async def attach(store: VolumeStore, task: str, name: str, **options: str) -> AttachedVolume:
    return (await store.attach(task, [VolumeRequest("/v", name, options=options)]))["/v"]


@needs_root
async def test_empty_volume_is_filled_from_image_once(
    store: VolumeStore, layers: list[str]
) -> None:
    os.mknod(f"{layers[0]}/var/lib/db/gone", 0o020000)  # a whiteout (overlayfs.rst)
    os.chown(f"{layers[0]}/var/lib/db", 33, 44)
    tasks = [await attach(store, f"task{number}", "db") for number in range(4)]
    await asyncio.gather(*(store.fill(it, "/var/lib/db", layers, ROOT) for it in tasks))
    path = tasks[0].path
    assert {file.name for file in path.iterdir()} == {"kept", "out"}
    assert (path / "kept").read_text() == "new"
    assert (path / "out").readlink() == Path("/etc/passwd")
    has = path.stat()
    assert (has.st_uid, has.st_gid, has.st_mode & 0o7777) == (33, 44, 0o750)
    (path / "kept").write_text("the task's")
    await store.fill(tasks[0], "/var/lib/db", layers, ROOT)
    assert (path / "kept").read_text() == "the task's"


@pytest.mark.promise("file-helpers")
@needs_root
async def test_image_symlink_cannot_copy_host_files(store: VolumeStore, layers: list[str]) -> None:
    volume = await attach(store, "task", "settings")
    await store.fill(volume, "/settings", layers, ROOT)
    assert list(volume.path.iterdir()) == []


@pytest.mark.usefixtures("canary")
async def test_volume_stays_empty_if_the_image_has_a_file_at_its_target(
    store: VolumeStore, layers: list[str]
) -> None:
    volume = await attach(store, "task", "db")
    await store.fill(volume, "/var/lib/db/kept", layers[:1], ROOT)
    assert list(volume.path.iterdir()) == []


@needs_root
async def test_interrupted_copy_is_repeated(
    store: VolumeStore, layers: list[str], tmp_path: Path
) -> None:
    volume = await attach(store, "task", "db")
    (Path(layers[1]) / "var/lib/db/large").write_bytes(bytes(64_000_000))
    copying = asyncio.ensure_future(store.fill(volume, "/var/lib/db", layers, ROOT))  # noqa: TID251
    await wait_until(lambda: list(volume.path.iterdir()))
    copying.cancel()
    await asyncio.wait([copying])
    successor = VolumeStore(tmp_path / "node", lambda: 1.0)
    await successor.fill(volume, "/var/lib/db", layers, ROOT)
    assert {file.name for file in volume.path.iterdir()} == {"kept", "out", "gone", "large"}
    assert (volume.path / "large").stat().st_size == 64_000_000
    successor.close()


@needs_root
async def test_tmpfs_volume_is_mounted_while_tasks_use_it(store: VolumeStore) -> None:
    options = {"type": "tmpfs", "device": "tmpfs", "o": "size=1m"}
    first = await attach(store, "task1", "cache", **options)
    second = await attach(store, "task2", "cache", **options)
    assert first == second
    assert first.path.is_mount()
    await store.release("task1")
    assert first.path.is_mount()
    await store.release("task2")
    assert not first.path.is_mount()


@needs_root
async def test_mount_failure_is_reported(store: VolumeStore) -> None:
    options = {"type": "nfs", "device": ":/srv", "o": "addr=127.0.0.1,soft,timeo=1,retrans=0"}
    with pytest.raises(FailedPreconditionError, match="failed to mount local volume remote: mount"):
        await attach(store, "task", "remote", **options)


@pytest.mark.usefixtures("canary")
async def test_missing_export_fails_the_mount_despite_nofail(
    store: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The overlay stands for an NFS server that lacks the export: both fail with ENOENT."""
    monkeypatch.setattr("cluster.formats.volumes.driver.FILE_SYSTEMS", ("overlay",))
    options = {"type": "overlay", "device": ":/srv", "o": "nofail,lowerdir=/absent:/missing"}
    with pytest.raises(FailedPreconditionError, match="failed to mount local volume remote"):
        await attach(store, "task", "remote", **options)


@pytest.mark.usefixtures("canary")
async def test_device_is_not_taken_for_an_option_of_mount(store: VolumeStore) -> None:
    volume = await attach(store, "task", "cache", type="tmpfs", device="--version")
    assert volume.path.is_mount()


async def test_anonymous_volume_is_deleted_with_its_task(store: VolumeStore) -> None:
    volume = await attach(store, "task", "")
    (volume.path / "file").write_text("x" * 1000)
    assert await store.size_bytes(volume.name) == 1000
    await store.release("task")
    assert not volume.path.exists()
    assert await store.volumes() == []


async def test_deeply_nested_volume_is_measured_and_removed(
    store: VolumeStore, tmp_path: Path
) -> None:
    volume = await attach(store, "task", "")
    nest(volume.path, 1100, b"12345")
    assert await store.size_bytes(volume.name) == 5
    await store.release("task")
    assert not list((tmp_path / "node").rglob("d"))


@pytest.mark.usefixtures("canary")
async def test_copy_keeps_links_and_modes_but_no_devices(
    store: VolumeStore, tmp_path: Path
) -> None:
    data = tmp_path / "layer/data"
    (data / "bin").mkdir(parents=True)
    (data / "bin/su").touch()
    (data / "bin/su").chmod(0o4711)
    (data / "link").hardlink_to(data / "bin/su")
    os.mkfifo(data / "fifo")
    os.utime(data / "bin/su", (1, 2))
    os.mknod(data / "device", 0o020666)  # 0:0 has no driver
    volume = await attach(store, "task", "db")
    await store.fill(volume, "/../../data", [str(data.parent)], ROOT)
    assert {it.name for it in volume.path.iterdir()} == {"bin", "link", "fifo"}
    assert (volume.path / "link").samefile(volume.path / "bin/su")
    assert (volume.path / "link").stat().st_mode & 0o7777 == 0o4711
    assert (volume.path / "link").stat().st_mtime == 2


@pytest.mark.promise("file-helpers")
@pytest.mark.parametrize("link", ["/canary", "../" * 20 + "canary"], ids=["absolute", "relative"])
def test_copy_cannot_follow_link_out_of_volume(tmp_path: Path, canary: Path, link: str) -> None:
    """Another task of the volume has replaced a directory with a link."""
    layer, volume = tmp_path / "layer", tmp_path / "volume"
    for directory in (layer / "data/swapped", layer / "canary", volume):
        directory.mkdir(parents=True)
    (layer / "data/swapped" / canary.name).write_text("overwritten")
    (volume / "swapped").symlink_to(link)
    command = helper_command("cluster.volumes.copier", "files", "/data", str(volume), str(layer))
    assert b"swapped/file" in subprocess.run(command, capture_output=True, check=False).stderr
    assert not list((layer / "canary").iterdir())


async def test_bound_directory_must_exist_and_keeps_its_owner(
    store: VolumeStore, tmp_path: Path
) -> None:
    options = {"type": "none", "o": "bind", "device": str(tmp_path / "srv")}
    with pytest.raises(FailedPreconditionError, match="srv is not a directory"):
        await attach(store, "task", "db", **options)
    (tmp_path / "srv").mkdir()
    volume = await attach(store, "task", "db", **options)
    await store.fill(volume, "/v", (), (70, 70))
    assert volume.path == tmp_path / "srv"
    assert volume.path.stat().st_uid == os.geteuid()


@pytest.mark.usefixtures("canary")
async def test_copy_that_failed_halfway_is_repeated(store: VolumeStore, layers: list[str]) -> None:
    volume = await attach(store, "task", "db", type="tmpfs", device="tmpfs", o="size=1m")
    large = Path(layers[1]) / "var/lib/db/large"
    large.write_bytes(bytes(2_000_000))
    with pytest.raises(FailedPreconditionError, match="No space left"):
        await store.fill(volume, "/var/lib/db", layers[1:], ROOT)
    large.write_text("small")
    await store.fill(volume, "/var/lib/db", layers[1:], ROOT)
    assert (volume.path / "large").read_text() == "small"


@pytest.mark.usefixtures("canary")
async def test_copy_keeps_only_the_attributes_that_an_image_may_set(
    store: VolumeStore, layers: list[str]
) -> None:
    for name in ("user.note", "user.overlay.origin"):
        os.setxattr(f"{layers[0]}/var/lib/db/kept", name, b"value")
    volume = await attach(store, "task", "db")
    await store.fill(volume, "/var/lib/db", layers[:1], ROOT)
    assert os.listxattr(volume.path / "kept") == ["user.note"]


@pytest.mark.usefixtures("canary")
async def test_volume_without_support_for_attributes_is_filled(
    store: VolumeStore, layers: list[str]
) -> None:
    os.setxattr(f"{layers[0]}/var/lib/db/kept", "user.note", b"value")
    volume = await attach(store, "task", "db")
    syscalls.mount("ramfs", str(volume.path), "ramfs", 0)
    await store.fill(volume, "/var/lib/db", layers[:1], ROOT)
    assert (volume.path / "kept").read_text() == "new"


async def test_damage_is_reported_until_it_is_repaired(
    store: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.volumes.store.RECHECK_S", 0.001)
    data, board = (await attach(store, "task", "db")).path, FaultBoard()
    data.rmdir()
    data.touch()
    async with TaskGroup() as group:
        group.create_task(store.report_damage(board))
        await wait_until(board.current)
        data.unlink()
        data.mkdir()
    assert not board.current()


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo warning >&2", ""),
        ("echo cause >&2; echo hint >&2; exit 1", "cause"),
        ("exit 3", "sh failed with exit code 3"),
    ],
)
async def test_command_fails_by_its_exit_status(script: str, expected: str) -> None:
    assert await run("sh", "-c", script, timeout_s=60) == expected


async def test_command_is_killed_when_it_is_canceled(tmp_path: Path) -> None:
    """A copy would otherwise go on writing to a volume that a task already uses."""
    file = tmp_path / "pid"
    # The output blocks until `run` reads it. Before that, asyncio itself would kill the process.
    script = f"head -c 1000000 /dev/zero >&2; echo $$ >{file}; exec sleep 99"
    async with TaskGroup() as group:
        running = group.create_task(run("sh", "-c", script, timeout_s=99))
        await wait_until(lambda: file.exists() and file.read_text())
        process = psutil.Process(int(file.read_text()))
        running.cancel()
    assert not process.is_running()


async def test_volume_with_invalid_options_is_not_created(store: VolumeStore) -> None:
    with pytest.raises(InvalidArgumentError, match="invalid option"):
        await store.create("db", {}, {"shared": "true"})
    assert await store.volumes() == []


async def test_kept_anonymous_volume_outlives_its_task(store: VolumeStore) -> None:
    volume = await attach(store, "task", "")
    await store.set_kept("task", is_kept=True)
    await store.release("task")
    assert volume.path.is_dir()


async def test_server_of_a_volume_is_passed_to_the_kernel_by_address(
    store: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def mount(*arguments: str, **_options: object) -> str:
        return "" if {"addr=127.0.0.1,rw", "addr=::1,rw"} & {*arguments} else "Invalid argument"

    monkeypatch.setattr("cluster.volumes.store.run", mount)
    await attach(store, "task", "remote", type="nfs", device=":/srv", o="addr=localhost,,rw")


async def test_creation_and_deletion_of_a_volume_are_events(tmp_path: Path) -> None:
    events, seen = LocalEvents(), list[tuple[object, ...]]()
    events.subscribe(lambda kind, action, name, _attributes, _: seen.append((kind, action, name)))
    with closing(VolumeStore(tmp_path, lambda: 1.0, events)) as store:
        for _ in range(2):
            await store.create("db", {}, {})
        await store.remove("db")
    assert seen == [("volume", "create", "db"), ("volume", "destroy", "db")]


async def test_volumes_of_a_task_are_listed_only_once_the_catalog_is_read(
    store: VolumeStore, tmp_path: Path
) -> None:
    """The event loop asks, and must not wait for a disk."""
    volume = await attach(store, "task", "db")
    with closing(VolumeStore(tmp_path / "node", lambda: 1.0)) as restarted:
        assert restarted.used_by("task") == {}
        await restarted.volumes()
        assert restarted.used_by("task") == {"/v": ("db", volume.path)}


@pytest.mark.usefixtures("canary")
async def test_tmpfs_volume_keeps_its_files_if_a_task_attaches_during_the_release(
    store: VolumeStore,
) -> None:
    volume = await attach(store, "old", "cache", type="tmpfs", device="tmpfs")
    (volume.path / "file").touch()
    await asyncio.gather(store.release("old"), attach(store, "new", "cache"))
    assert (volume.path / "file").exists()


async def test_damage_is_not_checked_again_before_the_interval_ends(
    store: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.volumes.store.RECHECK_S", 3600)
    data, board = (await attach(store, "task", "db")).path, FaultBoard()
    data.rmdir()
    data.touch()
    async with TaskGroup() as group:
        running = group.create_task(store.report_damage(board))
        await wait_until(board.current)
        data.unlink()
        for _ in range(3):  # these queue behind any further check
            await store.volumes()
        running.cancel()
    assert board.current()


async def test_closed_store_leaves_no_thread(store: VolumeStore) -> None:
    before = set(threading.enumerate())
    await store.volumes()
    started = set(threading.enumerate()) - before
    store.close()
    await wait_until(lambda: not any(it.is_alive() for it in started), timeout_s=5)
