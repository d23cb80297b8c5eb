"""Volumes keep their data and owners, stay private, and cannot be used to fill the disk."""

import errno
import os
import subprocess
import sys
from collections.abc import Generator
from contextlib import closing, nullcontext
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from cluster.linux import syscalls
from cluster.linux.confinement import helper_command
from cluster.model.container import IMAGE_OWNER, VOLUME_OWNER_LABEL, Mount, MountKind
from cluster.model.errors import (
    FailedPreconditionError,
    ForbiddenError,
    MissingSourceError,
    UnimplementedError,
)
from cluster.model.faults import FaultKind
from cluster.model.label_names import STACK_LABEL
from cluster.volumes.catalog import Catalog, VolumeRequest
from cluster.volumes.mounts import ImageFiles, MountRequest, TaskMounts
from cluster.volumes.plan import MountPoint
from cluster.volumes.store import VolumeStore
from tests.support.prerequisites import NAMESPACES, OTHER_USERS, USER_NAMESPACES, requires
from tests.unit.prepared_helpers import failing, prepared
from tests.unit.volumes.monitoring import monitor_once


@pytest.fixture
def store(tmp_path: Path) -> Generator[VolumeStore]:
    with closing(VolumeStore(tmp_path, lambda: 1.0)) as store:
        yield store


@pytest.fixture
def layer(tmp_path: Path) -> Path:
    (tmp_path / "layer/data").mkdir(parents=True)
    (tmp_path / "layer/data/file").write_text("image")
    return tmp_path / "layer"


@pytest.mark.promise("private-data-root")
def test_volumes_are_closed_to_other_users_when_data_root_is_open(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    catalog = Catalog(tmp_path, lambda: 1.0)
    catalog.create("db", {}, {})
    assert catalog.docker_root.stat().st_mode & 0o077 == 0


def test_volumes_that_a_user_copied_in_are_closed_before_the_first_write(tmp_path: Path) -> None:
    (tmp_path / "docker/volumes/db/_data").mkdir(parents=True)
    (tmp_path / "docker").chmod(0o755)
    assert Catalog(tmp_path, lambda: 1.0).docker_root.stat().st_mode & 0o077 == 0


@requires(USER_NAMESPACES, OTHER_USERS)
def test_rootless_copy_keeps_mapped_owners(tmp_path: Path, layer: Path) -> None:
    volume = tmp_path / "volume"
    volume.mkdir()
    os.chown(layer / "data", 999, 998)
    os.chown(layer / "data/file", 2000, 2000)
    copy = helper_command("cluster.volumes.copier", "files", "/data", str(volume), str(layer))
    command = ["unshare", "--user", "sh", "-c", 'echo; read _; exec "$@"', "sh", *copy]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{process.pid}/{name}").write_text("0 0 1\n1 1 999")
        process.communicate(b"\n")
    assert process.returncode == 0
    assert (volume.stat().st_uid, volume.stat().st_gid) == (999, 998)
    assert (volume / "file").stat().st_uid == 0


@requires(OTHER_USERS)
async def test_owner_label_applies_only_to_an_empty_volume(
    tmp_path: Path, store: VolumeStore, layer: Path
) -> None:
    mounts = TaskMounts(store, socket=tmp_path / "api", private=[])
    data = Catalog(tmp_path, lambda: 1.0).data("db")
    for task, owner in (("first", "999:998"), ("second", "5")):
        mount = Mount(MountKind.VOLUME, "/data", "db", labels=((VOLUME_OWNER_LABEL, owner),))
        await mounts.prepare(task, [mount], ImageFiles((str(layer),)))
        assert (data.stat().st_uid, data.stat().st_gid) == (999, 998)
        (data / task).touch()
    assert {it.name for it in data.iterdir()} == {"first", "second"}


@requires(OTHER_USERS)
@requires(NAMESPACES)
async def test_volume_for_a_directory_gets_the_owner_but_not_the_files_of_the_image(
    tmp_path: Path, store: VolumeStore, layer: Path
) -> None:
    os.chown(layer / "data", 472, 473)
    mounts = TaskMounts(store, socket=tmp_path / "api", private=[])
    mount = Mount(MountKind.VOLUME, "/data", "db", labels=((VOLUME_OWNER_LABEL, IMAGE_OWNER),))
    await mounts.prepare("task", [mount], ImageFiles((str(layer),)))
    data = Catalog(tmp_path, lambda: 1.0).data("db")
    assert (data.stat().st_uid, data.stat().st_gid) == (472, 473)
    assert not list(data.iterdir())


@requires(NAMESPACES)
@pytest.mark.parametrize("writer", ["nocopy", "host"])
async def test_interrupted_copy_is_not_repeated_over_task_data(
    tmp_path: Path, store: VolumeStore, layer: Path, writer: str
) -> None:
    catalog = Catalog(tmp_path, lambda: 1.0)
    catalog.create("db", {}, {})
    catalog.set_being_filled("db", is_being_filled=True)
    mounts = TaskMounts(store, socket=tmp_path / "api", private=[])
    mount = Mount(MountKind.VOLUME, "/data", "db", is_not_copied=writer == "nocopy")
    await mounts.prepare("writer", [mount], ImageFiles())
    (catalog.data("db") / "file").write_text("task")
    mount = Mount(MountKind.VOLUME, "/data", "db")
    await mounts.prepare("next", [mount], ImageFiles((str(layer),)))
    assert (catalog.data("db") / "file").read_text() == "task"


@pytest.mark.usefixtures("canary")
async def test_copy_cannot_fill_the_disk(store: VolumeStore, layer: Path) -> None:
    os.truncate(layer / "data/file", 300 * 1024**2)  # the throwaway root has 512 MiB
    volume = (await store.attach("task", [VolumeRequest("/data", "db")]))["/data"]
    with pytest.raises(FailedPreconditionError, match="no space left"):
        await store.fill(volume, "/data", [str(layer)], (0, 0))
    assert not list(volume.path.iterdir())
    assert not (await store.find("db")).is_being_filled


@pytest.mark.usefixtures("canary")
async def test_small_tmpfs_volume_is_filled(store: VolumeStore, layer: Path) -> None:
    options = {"type": "tmpfs", "device": "tmpfs", "o": "size=1m"}
    volume = (await store.attach("task", [VolumeRequest("/data", "db", options=options)]))["/data"]
    await store.fill(volume, "/data", [str(layer)], (0, 0))
    assert (volume.path / "file").read_text() == "image"


@pytest.mark.parametrize(
    ("flags", "is_read_only", "expected"),
    [("rbind", False, ()), ("bind,ro", False, ("ro",)), ("bind", True, ("ro",))],
)
async def test_bound_directory_is_mounted_like_a_bind_mount(
    tmp_path: Path, store: VolumeStore, flags: str, is_read_only: bool, expected: tuple[str, ...]
) -> None:
    (directory := tmp_path / "srv").mkdir()
    mounts = TaskMounts(store, socket=tmp_path / "api", private=[directory / "keys"])
    options = (("type", "none"), ("o", flags), ("device", str(directory)))
    mount = Mount(MountKind.VOLUME, "/v", "db", is_read_only=is_read_only, driver_options=options)
    (point,) = await mounts.prepare("task", [mount], ImageFiles())
    assert point == MountPoint("/v", str(directory), ("rbind", *expected), hidden=("/keys",))


@pytest.mark.usefixtures("canary")
@pytest.mark.parametrize("is_repeated", [False, True])
def test_copy_stops_before_the_file_that_does_not_fit(layer: Path, is_repeated: bool) -> None:
    """A first copy does not even begin."""
    os.truncate(layer / "data/file", 300 * 1024**2)
    (layer / "data/small").touch()
    (volume := layer.with_name("volume")).mkdir()
    if is_repeated:
        (volume / "earlier").touch()
    command = helper_command("cluster.volumes.copier", "files", "/data", str(volume), str(layer))
    assert b"no space left" in subprocess.run(command, capture_output=True, check=False).stderr
    assert {it.name for it in volume.iterdir()} == ({"earlier", "small"} if is_repeated else set())


@pytest.mark.usefixtures("canary")
async def test_task_gets_an_empty_volume_on_a_nearly_full_disk(
    store: VolumeStore, layer: Path
) -> None:
    (layer / "data/file").unlink()
    syscalls.mount("none", "/", "", syscalls.MS_REMOUNT, "size=10m")
    volume = (await store.attach("task", [VolumeRequest("/data", "db")]))["/data"]
    await store.fill(volume, "/data", [str(layer)], (0, 0))


COPY_WITH_FAILING_SYNC = """
import sys
from cluster.linux import syscalls
from cluster.volumes import copier
syscalls.sync_file_system = lambda _: sys.exit("failed to sync")
copier.main("files", "/data", *sys.argv[1:])
"""


@pytest.mark.usefixtures("canary")
@pytest.mark.parametrize("has_files", [True, False])
def test_copy_waits_for_the_disk_only_if_it_has_files(layer: Path, has_files: bool) -> None:
    (volume := layer.with_name("volume")).mkdir()
    if not has_files:
        (layer / "data/file").unlink()
    result = subprocess.run(
        [sys.executable, "-S", "-c", COPY_WITH_FAILING_SYNC, volume, layer],
        env={"PYTHONPATH": str(Path(__file__).parents[3])},
        capture_output=True,
        check=False,
    )
    assert result.stderr == (b"failed to sync\n" if has_files else b"")


@pytest.mark.usefixtures("canary")
@pytest.mark.parametrize("function", ["os.lchown", "os.listxattr", "syscalls.open_in_mount"])
def test_copy_fails_rather_than_omit_files_or_metadata(layer: Path, function: str) -> None:
    (volume := layer.with_name("volume")).mkdir()
    arguments = ("cluster.volumes.copier", "files", "/data", str(volume), str(layer))
    command = prepared(failing(function, errno.EIO), *arguments)
    assert b"Input/output" in subprocess.run(command, capture_output=True, check=False).stderr


def test_copy_skips_the_files_of_a_mount_in_the_image(canary: Path, layer: Path) -> None:
    (volume := layer.with_name("volume")).mkdir()
    (layer / "data/mounted").mkdir()
    syscalls.mount(str(canary.parent), str(layer / "data/mounted"), "", syscalls.MS_BIND)
    command = helper_command("cluster.volumes.copier", "files", "/data", str(volume), str(layer))
    subprocess.run(command, check=True)
    assert {it.name for it in volume.iterdir()} == {"file", "mounted"}
    assert not list((volume / "mounted").iterdir())


@pytest.mark.usefixtures("canary")
async def test_files_of_the_image_are_not_copied_with_nocopy(
    store: VolumeStore, layer: Path
) -> None:
    mounts = TaskMounts(store, socket=layer.with_name("api"), private=[])
    mount = Mount(MountKind.VOLUME, "/data", "db", is_not_copied=True)
    await mounts.prepare("task", [mount], ImageFiles((str(layer),)))
    assert not list(store.mount_point(await store.find("db")).iterdir())


@pytest.mark.usefixtures("canary")
async def test_reader_does_not_cancel_the_repetition_of_a_copy(
    tmp_path: Path, store: VolumeStore, layer: Path
) -> None:
    catalog = Catalog(tmp_path, lambda: 1.0)
    catalog.create("db", {}, {})
    catalog.set_being_filled("db", is_being_filled=True)
    (catalog.data("db") / "file").write_text("ima")
    mounts = TaskMounts(store, socket=tmp_path / "api", private=[])
    reader = Mount(MountKind.VOLUME, "/data", "db", is_read_only=True, is_not_copied=True)
    for task, mount in (("reader", reader), ("next", Mount(MountKind.VOLUME, "/data", "db"))):
        await mounts.prepare(task, [mount], ImageFiles((str(layer),)))
    assert (catalog.data("db") / "file").read_text() == "image"


async def test_volume_cannot_be_bound_to_the_private_files_of_the_node(
    tmp_path: Path, store: VolumeStore
) -> None:
    mounts = TaskMounts(store, socket=tmp_path / "api", private=[tmp_path])
    options = (("type", "none"), ("o", "bind"), ("device", str(tmp_path)))
    mount = Mount(MountKind.VOLUME, "/v", "db", driver_options=options)
    with pytest.raises(ForbiddenError, match="private to the hivewire daemon"):
        await mounts.prepare("task", [mount], ImageFiles())


@pytest.mark.usefixtures("canary")
@pytest.mark.parametrize("flag", ["bind=", "rbind=", "X-mount.subdir=../../.."])
async def test_file_system_option_cannot_bind_the_private_files_of_the_node(
    tmp_path: Path, store: VolumeStore, flag: str
) -> None:
    mounts = TaskMounts(store, socket=tmp_path / "api", private=[tmp_path])
    options = (("type", "tmpfs"), ("o", f"rw,{flag}"), ("device", str(tmp_path)))
    mount = Mount(MountKind.VOLUME, "/v", "db", driver_options=options)
    with pytest.raises(UnimplementedError, match=f'mount option "{flag}" is not supported'):
        await mounts.prepare("task", [mount], ImageFiles())


async def test_docker_directory_is_created_for_a_task_that_binds_it(
    tmp_path: Path, store: VolumeStore
) -> None:
    mounts = TaskMounts(store, socket=tmp_path / "api", private=[tmp_path])
    mount = Mount(MountKind.BIND, "/logs", "/var/lib/docker/containers")
    (point,) = await mounts.prepare("task", [mount], ImageFiles())
    assert point.source == str(store.docker_root / "containers")
    assert store.docker_root.stat().st_mode & 0o077 == 0


async def test_bind_mount_masks_only_the_outermost_private_path_and_creates_nothing(
    tmp_path: Path, store: VolumeStore
) -> None:
    """A mask inside another one would have no mount point."""
    private = [tmp_path / "state", tmp_path / "state/keys"]
    mounts = TaskMounts(store, socket=tmp_path / "api", private=private)
    mount = Mount(MountKind.BIND, "/host", str(tmp_path))
    (point,) = await mounts.prepare("task", [mount], ImageFiles())
    assert point.hidden == ("/state",)
    assert not store.docker_root.exists()


async def test_adopted_task_takes_its_stacks_label_off_an_external_volume(
    tmp_path: Path, store: VolumeStore
) -> None:
    await store.create("db", {STACK_LABEL: "shop"}, {})
    request = MountRequest("task", [Mount(MountKind.VOLUME, "/data", "db")], stack="shop")
    await TaskMounts(store, socket=tmp_path / "api", private=()).resume(request)
    assert (await store.find("db")).labels == {}


async def test_task_is_prepared_again_without_writing_to_the_disk(
    tmp_path: Path, store: VolumeStore
) -> None:
    """A container can then start again on a full disk."""
    mounts = TaskMounts(store, socket=tmp_path / "api", private=())
    wanted = [Mount(MountKind.VOLUME, "/data", "db", is_not_copied=True)]
    points = await mounts.prepare("task", wanted, ImageFiles())
    (tmp_path / "volumes.json.next").mkdir()  # makes each write fail
    assert await mounts.prepare("task", wanted, ImageFiles()) == points


async def test_volume_is_mounted_if_the_data_root_is_in_the_directory_of_docker(
    tmp_path: Path, store: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.volumes.mounts.DOCKER_ROOT", tmp_path)
    mounts = TaskMounts(store, socket=tmp_path / "api", private=())
    wanted = [Mount(MountKind.VOLUME, "/data", "db", is_not_copied=True)]
    (point,) = await mounts.prepare("task", wanted, ImageFiles())
    assert point.source == str(store.mount_point(await store.find("db")))


async def test_server_that_refuses_a_mount_is_a_fault_until_it_accepts_one(
    tmp_path: Path, store: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.volumes.store.run", AsyncMock(side_effect=["Host is down", ""]))
    options = (("type", "nfs"), ("o", "addr=127.0.0.1"), ("device", ":/srv"))
    wanted = [Mount(MountKind.VOLUME, "/data", "db", is_not_copied=True, driver_options=options)]
    mounts = TaskMounts(store, socket=tmp_path / "api", private=())
    with pytest.raises(FailedPreconditionError, match=r"^failed to mount local volume db: Host is"):
        await mounts.prepare("task", wanted, ImageFiles(), "db.1")
    assert {it.kind for it in await monitor_once(store.disks)} == {FaultKind.STORAGE_HUNG}
    await mounts.prepare("task", wanted, ImageFiles(), "db.1")
    assert not await monitor_once(store.disks)


@pytest.mark.parametrize("creates_source", [True, False])
async def test_missing_source_is_created_only_on_request(
    tmp_path: Path, store: VolumeStore, creates_source: bool
) -> None:
    mounts, source = TaskMounts(store, socket=tmp_path / "api", private=()), tmp_path / "new"
    mount = Mount(MountKind.BIND, "/data", str(source), creates_source=creates_source)
    with nullcontext() if creates_source else pytest.raises(MissingSourceError):
        await mounts.prepare("task", [mount], ImageFiles())
    assert source.exists() == creates_source
