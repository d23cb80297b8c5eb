"""A task opens the devices that it lists, with their permissions, and no others.

The tests' devices have no driver, so an open that passes all checks fails with ENXIO.
"""

import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from cluster.model.container import ContainerOptions, Mount, MountKind
from cluster.model.syntax.devices import Device
from cluster.runtime import device_mounts
from cluster.runtime.base import RunSpec, TaskRuntimeError
from cluster.runtime.cgroups import Cgroups
from cluster.volumes.plan import DeviceGrant, MountPoint
from tests.support.prerequisites import (
    DEVICE_CGROUPS,
    DEVICE_FILES,
    LOOP_DEVICES,
    OTHER_USERS,
    requires,
)
from tests.unit.runtime.cgroup_versions import cgroups
from tests.unit.runtime.harness import KINDS, Harness

__all__ = ["cgroups"]
pytestmark = requires(DEVICE_FILES, OTHER_USERS)
needs_device_access = requires(LOOP_DEVICES, DEVICE_CGROUPS)
MAJOR, GROUP = 60, 4242
"""The major number is reserved for local use."""
OPENED, NO_RULE, DENIED = (
    "No such device or address",
    "Operation not permitted",
    "Permission denied",
)


@pytest.fixture
def dev() -> Iterator[Path]:
    """Yield a directory like a host's /dev. It is not in /tmp, which is often `nodev`."""
    dev = Path(tempfile.mkdtemp(dir="/var/tmp"))
    (dev / "bus/1").mkdir(parents=True)
    (dev / "empty").mkdir()
    for minor, name in enumerate(("a", "b", "c", "other", "bus/1/usb")):
        os.mknod(dev / name, stat.S_IFCHR, os.makedev(MAJOR, minor))
        (dev / name).chmod(0o660)
    os.mknod(dev / "bus/disk", stat.S_IFBLK, os.makedev(MAJOR, 0))
    (dev / "bus/link").symlink_to("../other")
    (dev / "by-id").symlink_to("a")
    (dev / "loop").symlink_to("loop")
    yield dev
    shutil.rmtree(dev)


def listing(source: Path, permissions: str = "rwm") -> ContainerOptions:
    return ContainerOptions(devices=(Device(str(source), "/dev/own", permissions),))


def errors(output: str) -> list[str]:
    return [line.rpartition(": ")[2] for line in output.splitlines()]


@pytest.mark.promise("devices")
@pytest.mark.parametrize("kind", KINDS)
@needs_device_access
async def test_only_listed_devices_open(
    harness: Harness, cgroups: Cgroups, dev: Path, kind: str
) -> None:
    harness.cgroups = cgroups
    listed = {"by-id": "r", "b": "wm", "c": "m", "bus": "rwm"}
    devices = tuple(Device(str(dev / name), f"/dev/{name}", it) for name, it in listed.items())
    options = ContainerOptions(devices=devices, capabilities_added=("CAP_MKNOD",))
    mounts = (Mount(MountKind.BIND, "/mnt", str(dev), is_read_only=True),)
    expected = {
        "true < by-id": OPENED,
        "true > by-id": NO_RULE,
        "true <> by-id": NO_RULE,
        "true > b": OPENED,
        "true < b": NO_RULE,
        "true < c": NO_RULE,
        "true <> bus/1/usb": OPENED,
        "echo bus/*": "bus/1",
        "true < /mnt/other": DENIED,
        f"mknod other c {MAJOR} 3; true < other": NO_RULE,
        f"mknod disk b {MAJOR} 0; true < disk": NO_RULE,
    }
    script = "; ".join(["cd /dev", *expected])
    task = await harness.start(kind, options=options, mounts=mounts)
    for output in (
        await harness.run(kind, script, options=options, mounts=mounts),
        await harness.execute(task, script),
    ):
        assert errors(output) == list(expected.values())


@pytest.mark.parametrize("kind", ["container", "host"])
@needs_device_access
async def test_user_gets_the_group_of_a_device_unless_it_is_roots(
    harness: Harness, dev: Path, kind: str
) -> None:
    script, options = "true <> /dev/own", listing(dev / "a")
    assert errors(await harness.run(kind, script, options=options, user="7:7")) == [DENIED]
    os.chown(dev / "a", 0, GROUP)
    assert errors(await harness.run(kind, script, options=options, user="7:7")) == [OPENED]
    task = await harness.start(kind, options=options, user="7:7")
    for user in ("", "8:8"):
        assert errors(await harness.execute(task, script, user=user)) == [OPENED]


@needs_device_access
async def test_task_cannot_change_the_mode_of_a_device(harness: Harness, dev: Path) -> None:
    output = await harness.run("host", "chmod 666 /dev/own", options=listing(dev / "a"))
    assert errors(output) == ["Read-only file system"]


@needs_device_access
async def test_link_is_resolved_again_for_a_restart(
    harness: Harness, cgroups: Cgroups, dev: Path
) -> None:
    harness.cgroups = cgroups
    devices = listing(dev / "by-id").devices
    options = ContainerOptions(devices=devices, capabilities_added=("CAP_MKNOD",))
    task = await harness.start("container", options=options)
    await harness.runtime.stop(task.task_id, signal="SIGKILL", grace_s=60)
    (dev / "by-id").unlink()
    (dev / "by-id").symlink_to("b")
    await harness.runtime.reset(task)
    await harness.runtime.start(task, None)
    script = f"cd /dev; true < own; mknod old c {MAJOR} 0; true < old"
    assert errors(await harness.execute(task, script)) == [OPENED, NO_RULE]


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("missing", "this node lacks it"),
        ("loop", "this node lacks it"),
        ("bus/disk", "expected a character device"),
        ("empty", "expected a character device"),
        ("/dev/zero", "every task may use it"),
    ],
)
@needs_device_access
async def test_task_is_rejected_with_the_name_of_its_device(
    harness: Harness, dev: Path, name: str, error: str
) -> None:
    with pytest.raises(TaskRuntimeError, match=f"{name}: {error}"):
        await harness.start("container", options=listing(dev / name, "r"))
    assert not await harness.runtime.adopt()


@pytest.mark.parametrize("directory", ["", "bus", "bus/1"])
async def test_task_that_could_replace_its_device_is_rejected(
    harness: Harness, dev: Path, directory: str
) -> None:
    mounts = (Mount(MountKind.BIND, "/mnt", str(dev / directory)),)
    with pytest.raises(TaskRuntimeError, match="read-only"):
        await harness.start("container", options=listing(dev / "bus"), mounts=mounts)


def test_task_that_could_redirect_a_link_to_its_device_is_rejected(dev: Path) -> None:
    (dev / "first").symlink_to("empty/second/usb")
    (dev / "empty/second").symlink_to("../bus/1")
    mounts = [MountPoint("/mnt", str(dev / "empty"), ("rbind",))]
    assert device_mounts.with_devices(mounts, listing(dev / "by-id").devices, has_cgroup=True)
    with pytest.raises(TaskRuntimeError, match="could replace it"):
        device_mounts.with_devices(mounts, listing(dev / "first").devices, has_cgroup=True)


def test_task_that_could_replace_its_device_in_a_chroot_is_rejected(
    dev: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = tmp_path / "mountinfo"
    table.write_text(f"1 0 0:5 / {dev} rw\n2 0 0:5 / {tmp_path}/chroot/dev rw\n")
    monkeypatch.setattr(device_mounts, "read_mountinfo", table.read_text)
    mounts = [MountPoint("/mnt", str(tmp_path), ("rbind",))]
    with pytest.raises(TaskRuntimeError, match="could replace it"):
        device_mounts.with_devices(mounts, listing(dev / "a").devices, has_cgroup=True)


def test_group_without_access_to_a_device_is_not_added(dev: Path) -> None:
    os.chown(dev / "a", 0, GROUP)
    (dev / "a").chmod(0o600)
    (mount,) = device_mounts.with_devices((), listing(dev / "a").devices, has_cgroup=True)
    assert mount.device is not None
    assert not mount.device.group


@needs_device_access
async def test_target_in_a_read_only_mount_must_exist(harness: Harness, dev: Path) -> None:
    async def run(target: str) -> str:
        mounts = (Mount(MountKind.BIND, "/dev/host", str(dev), is_read_only=True),)
        options = ContainerOptions(devices=(Device(str(dev / "a"), target),))
        return await harness.run("container", f"true < {target}", options=options, mounts=mounts)

    with pytest.raises(TaskRuntimeError, match="use a target that exists"):
        await run("/dev/host/new")
    assert errors(await run("/dev/host/a")) == [OPENED]


async def test_start_fails_if_the_device_has_become_a_directory(
    harness: Harness, dev: Path
) -> None:
    task = RunSpec(f"d{os.getpid()}", "web.1", "host", ("true",), options=listing(dev / "a"))
    await harness.runtime.prepare(task)
    (dev / "a").unlink()
    (dev / "bus").rename(dev / "a")
    with pytest.raises(TaskRuntimeError, match="no longer a character device"):
        await harness.runtime.start(task, None)


@needs_device_access
async def test_permissions_need_a_device_cgroup(harness: Harness, dev: Path) -> None:
    harness.cgroups = Cgroups(0)
    with pytest.raises(TaskRuntimeError, match="Use rw"):
        await harness.start("container", options=listing(dev / "a", "r"))
    output = await harness.run("container", "true <> /dev/own", options=listing(dev / "a", "rw"))
    assert errors(output) == [OPENED]


def test_rootless_node_must_own_a_private_device(
    dev: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device_mounts, "is_in_user_namespace", lambda: True)
    devices = listing(dev / "a").devices
    os.chown(dev / "a", 7, GROUP)
    with pytest.raises(TaskRuntimeError, match="owner"):
        device_mounts.with_devices((), devices, has_cgroup=False)
    os.chown(dev / "a", 0, GROUP)
    (mount,) = device_mounts.with_devices((), devices, has_cgroup=False)
    assert mount.device is not None
    assert not mount.device.group


def granted(source: Path, *mounts: MountPoint, target: str = "/dev/own") -> list[MountPoint]:
    devices = [Device(str(source), target, "rw")]
    return list(device_mounts.with_devices(mounts, devices, has_cgroup=True))


def test_directory_grants_its_character_devices_and_replaces_mounts(dev: Path) -> None:
    kept, replaced = (MountPoint(it, "", ()) for it in ("/cache", "/dev/own/1/usb"))
    first, device = granted(dev / "bus", kept, replaced)
    assert first == kept
    assert (device.target, device.source) == (replaced.target, str(dev / "bus/1/usb"))


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("loop", "this node lacks it"),
        ("bus/disk", "expected a character device"),
        ("", "a directory with 1 to 4 of them"),
    ],
)
def test_source_is_rejected_with_no_devices_or_too_many(
    dev: Path, monkeypatch: pytest.MonkeyPatch, name: str, error: str
) -> None:
    monkeypatch.setattr(device_mounts, "DIRECTORY_DEVICES_MAX", 4)
    with pytest.raises(TaskRuntimeError, match=error):
        granted(dev / name)


def test_device_is_granted_beside_mounts_that_cannot_replace_it(dev: Path) -> None:
    mounts = (
        MountPoint("/read-only", str(dev), ("rbind", "ro")),
        MountPoint("/file", str(dev / "a"), ("bind",)),
        MountPoint("/memory", "", ()),
    )
    assert granted(dev / "a", *mounts)[-1].device


@pytest.mark.parametrize(
    ("source", "options", "name", "is_accepted"),
    [
        ("bus", ("ro",), "new", False),
        ("bus", ("ro",), "disk", True),
        ("bus", (), "new", True),
        ("", ("ro",), "new", True),
    ],
    ids=["missing", "existing", "writable", "tmpfs"],
)
def test_target_is_rejected_only_if_it_cannot_be_created(
    dev: Path, source: str, options: tuple[str, ...], name: str, is_accepted: bool
) -> None:
    mount = MountPoint("/mnt", source and str(dev / source), options)
    rejection = pytest.raises(TaskRuntimeError, match="use a target that exists")
    with nullcontext() if is_accepted else rejection:
        granted(dev / "a", mount, target=f"/mnt/{name}")


@pytest.mark.parametrize(
    ("name", "has_cgroup", "cause"),
    [("/dev/zero", True, "every task may use it"), ("a", False, "this node has no device cgroups")],
)
def test_permissions_are_rejected_only_if_they_cannot_be_enforced(
    dev: Path, name: str, has_cgroup: bool, cause: str
) -> None:
    assert device_mounts.with_devices((), listing(dev / "a", "r").devices, has_cgroup=True)
    assert device_mounts.with_devices((), listing(dev / name).devices, has_cgroup=has_cgroup)
    with pytest.raises(TaskRuntimeError, match=cause):
        device_mounts.with_devices((), listing(dev / name, "r").devices, has_cgroup=has_cgroup)


@pytest.mark.parametrize(("mode", "group"), [(0o660, GROUP), (0o664, GROUP), (0o666, 0)])
def test_group_of_a_device_is_added_unless_all_users_have_access(
    dev: Path, mode: int, group: int
) -> None:
    os.chown(dev / "a", 0, GROUP)
    (dev / "a").chmod(mode)
    assert granted(dev / "a")[0].device == DeviceGrant(MAJOR, 0, "rw", group)


def test_target_is_accepted_beside_a_read_only_mount(dev: Path) -> None:
    assert granted(dev / "a", MountPoint("/mnt", str(dev / "empty"), ("ro",)))[-1].device
