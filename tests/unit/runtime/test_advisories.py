"""One test for each class of docs/security/defenses.md. Attacks target only canaries."""

import asyncio
import contextlib
import os
import sysconfig
from pathlib import Path

import pytest

from cluster.formats.images.image import ImageConfig
from cluster.model.container import ContainerOptions, Mount, MountKind
from cluster.runtime import launcher
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.shim.mount_points import MountPoints
from cluster.runtime.stats import processes_of
from tests.support.deadlines import DEADLINE_S
from tests.support.prerequisites import OTHER_USERS, requires
from tests.unit.runtime.harness import KINDS, Harness

SHOW_IDS = "echo $(grep -E '^(Uid|Gid|Groups)' /proc/self/status)"
SHOW_FILE_SYSTEMS = "stat -f -c %T /dev /proc /sys; head -c9 /proc/interrupts; stat -c %F /dev/null"
FILE_SYSTEMS = "tmpfs\nproc\nsysfs\ncharacter special file\n"
every_kind = pytest.mark.parametrize("kind", KINDS)
every_image = pytest.mark.parametrize("kind", ["container", "directory"])


@pytest.fixture
def outside(tmp_path: Path) -> Path:
    """Return a directory of the host that contains one canary, named `ptmx`."""
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/ptmx").write_text("canary")
    return tmp_path / "outside"


def assert_untouched(outside: Path) -> None:
    assert [path.name for path in outside.iterdir()] == ["ptmx"]
    assert (outside / "ptmx").read_text() == "canary"


@pytest.mark.promise("user-lookup")
@requires(OTHER_USERS)
@every_image
async def test_numeric_user_is_not_a_name(harness: Harness, kind: str) -> None:
    (harness.root / "etc/passwd").write_text("5:x:0:0::/:\n")
    (harness.root / "etc/group").write_text("6:x:0:\n")
    expected = "Uid: 5 5 5 5 Gid: 6 6 6 6 Groups: 6\n"
    assert await harness.run(kind, SHOW_IDS, user="5:6") == expected
    assert await harness.execute(await harness.start(kind), SHOW_IDS, user="5:6") == expected


@pytest.mark.promise("user-lookup")
@requires(OTHER_USERS)
async def test_group_id_does_not_overflow(harness: Harness) -> None:
    (harness.root / "etc/passwd").write_text("app:x:5:6::/:\n")
    (harness.root / "etc/group").write_text(f"huge:x:{2**32}:app\n")
    assert (await harness.run("container", SHOW_IDS, user="app")).endswith("Groups: 6\n")


@pytest.mark.promise("user-lookup")
@pytest.mark.parametrize("name", ["passwd", "group"])
async def test_fifo_as_account_file_does_not_block(harness: Harness, name: str) -> None:
    fifo = harness.root / "etc" / name
    os.mkfifo(fifo)
    try:
        async with asyncio.timeout(DEADLINE_S):
            task = await harness.start("container")
            assert await harness.execute(task, "echo ok", user="0") == "ok\n"
    finally:
        os.close(os.open(fifo, os.O_RDWR))  # releases a blocked reader


@pytest.mark.promise("mount-points")
async def test_account_file_cannot_link_to_host(harness: Harness, outside: Path) -> None:
    (outside / "passwd").write_text("root:x:0:0::/canary:\n")
    task = await harness.start("directory")
    await harness.execute(task, f"ln -s /proc/1/root{outside}/passwd /etc/passwd")
    with pytest.raises(TaskRuntimeError, match="failed to read /etc/passwd"):
        await harness.execute(task, "echo $HOME", user="0")


@pytest.mark.promise("task-isolation")
@every_kind
async def test_no_descriptor_is_inherited(harness: Harness, kind: str) -> None:
    script = "ls /proc/$$/fd; true"
    assert await harness.run(kind, script) == "0\n1\n2\n"
    assert await harness.execute(await harness.start(kind), script) == "0\n1\n2\n"


@pytest.mark.promise("task-isolation")
async def test_working_directory_cannot_be_outside_root(harness: Harness, outside: Path) -> None:
    script = f"cat {'../' * 20}{outside}/ptmx"
    task = await harness.start("directory")
    for directory in ("/proc/1/root", *(f"/proc/self/fd/{number}" for number in range(3, 16))):
        with pytest.raises(TaskRuntimeError, match="working directory"):
            await harness.execute(task, script, working_directory=directory)
        with contextlib.suppress(TaskRuntimeError):
            output = await harness.run("container", script, working_directory=directory)
            assert "canary" not in output


@every_kind
async def test_host_device_files_are_read_only(harness: Harness, kind: str) -> None:
    task = await harness.start(kind, mounts=(Mount(MountKind.BIND, "/run/null", "/dev/null"),))
    assert await harness.execute(task, "echo > /dev/null; echo > /run/null") == ""
    process = Path(f"/proc/{processes_of(harness.runtime.pid(task.task_id))[0].pid}")
    files = ("dev/null", "dev/full", "proc/interrupts", "proc/keys", "etc/shadow", "run/null")
    assert not writable_host_devices(process, "fd/0", *(f"root/{file}" for file in files))


def writable_host_devices(directory: Path, *names: str) -> list[Path]:
    """Return the files through which chmod would change a device file of the host."""
    return [
        path
        for path in (directory / name for name in names)
        if path.exists()
        and any(map(path.samefile, ("/dev/null", "/dev/full")))
        and not os.statvfs(path).f_flag & os.ST_RDONLY
    ]


@pytest.mark.promise("mount-points")
@pytest.mark.parametrize("name", ["dev", "proc", "sys"])
async def test_kernel_directory_cannot_be_symlink(
    harness: Harness, outside: Path, name: str
) -> None:
    (harness.root / name).symlink_to(outside)
    (harness.root / outside.relative_to("/")).mkdir(parents=True)
    assert await harness.run("container", SHOW_FILE_SYSTEMS) == FILE_SYSTEMS
    with pytest.raises(TaskRuntimeError, match="is a symbolic link"):
        await harness.start("directory")
    assert_untouched(outside)


@pytest.mark.promise("mount-points")
@pytest.mark.parametrize("volume", ["/dev", "//dev", "/etc/../proc", "/sys"])
async def test_image_volume_cannot_replace_kernel_directory(
    harness: Harness, outside: Path, volume: str
) -> None:
    (harness.root / "dev").mkdir()
    (harness.root / "dev/null").symlink_to(outside / "ptmx")
    (harness.root / "dev/console").symlink_to(outside / "created")
    harness.config = ImageConfig(volumes=(volume,))
    options = ContainerOptions(has_tty=True)
    output = await harness.run("container", SHOW_FILE_SYSTEMS, options=options)
    assert_untouched(outside)
    assert output.split() == FILE_SYSTEMS.split()


@pytest.mark.promise("mount-points")
@every_image
@pytest.mark.parametrize("target", ["/", "/dev", "/proc/sys"])
async def test_symlink_cannot_redirect_mount(harness: Harness, kind: str, target: str) -> None:
    (harness.root / "data").symlink_to(target)
    with pytest.raises(TaskRuntimeError, match="invalid mount target"):
        await harness.start(kind, mounts=(Mount(MountKind.TMPFS, "/data"),))


@pytest.mark.promise("mount-points")
async def test_symlink_in_volume_cannot_replace_dev(harness: Harness, outside: Path) -> None:
    shared = outside.with_name("shared")
    shared.mkdir()
    (shared / "link").symlink_to("/dev")
    mounts = (
        Mount(MountKind.BIND, "/a", str(shared)),
        Mount(MountKind.BIND, "/a/link", str(outside)),
    )
    assert await harness.run("container", SHOW_FILE_SYSTEMS, mounts=mounts) == FILE_SYSTEMS
    assert_untouched(outside)


@pytest.mark.promise("mount-points")
async def test_symlink_in_volume_cannot_replace_root(harness: Harness, outside: Path) -> None:
    (outside / "link").symlink_to("/")
    for name in ("dev", "proc", "sys"):
        (harness.root / name).mkdir()
    (harness.root / "dev/null").touch()
    mounts = (
        Mount(MountKind.BIND, "/a", str(outside)),
        Mount(MountKind.BIND, "/a/link", str(harness.root)),
    )
    with pytest.raises(TaskRuntimeError):
        await harness.start("container", mounts=mounts)


async def test_command_line_of_task_is_truncated(harness: Harness) -> None:
    task = await harness.start("directory", f"sleep 1000; : {'x' * 100_000}")
    assert len(processes_of(harness.runtime.pid(task.task_id))[0].command) < 10_000


@pytest.mark.promise("mount-points")
@pytest.mark.parametrize("create", ["file", "directory"])
def test_mount_point_race_creates_nothing_outside(
    tmp_path: Path, outside: Path, monkeypatch: pytest.MonkeyPatch, create: str
) -> None:
    def swap(_directory: str) -> None:
        (tmp_path / "root/volume").rmdir()
        (tmp_path / "root/volume").symlink_to(outside)

    (tmp_path / "root/volume").mkdir(parents=True)
    mount_points = MountPoints(ShimConfig(), str(tmp_path / "root"))
    monkeypatch.setattr(mount_points, "make_writable", swap)  # runs between check and use
    with pytest.raises(OSError, match="symbolic links"):
        getattr(mount_points, create)("/volume/new")
    assert_untouched(outside)


@pytest.mark.promise("mount-points")
async def test_exec_terminal_ignores_replaced_ptmx(harness: Harness, outside: Path) -> None:
    task = await harness.start("directory")
    assert await harness.execute(task, f"ln -sf /proc/1/root{outside}/ptmx /dev/ptmx") == ""
    assert await harness.execute(task, "echo ok", has_tty=True) == "ok\r\n"


@pytest.mark.promise("task-isolation")
@every_kind
async def test_sys_and_cgroups_are_read_only(harness: Harness, kind: str) -> None:
    script = "grep -E ' /sys(/fs/cgroup)? ' /proc/self/mounts"
    mounts = [line.split() for line in (await harness.run(kind, script)).splitlines()]
    topmost = {mount[1]: mount[3].split(",")[0] for mount in mounts}
    assert set(topmost.values()) == {"ro"}


IMPORT_BEFORE_DROPPING_PRIVILEGES = """
import contextlib, sys
sys.path.insert(0, sys.argv[1])
from cluster.runtime.shim import isolation, zygote
def find_user(*arguments, original=isolation.find_user):
    with contextlib.suppress(ImportError):
        import canary
    return original(*arguments)
isolation.find_user = find_user
zygote.main(sys.argv[1:], sys.orig_argv)
"""


@pytest.mark.promise("file-helpers")
@every_image
async def test_lazy_import_does_not_load_code_from_task(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    library = harness.root / sysconfig.get_path("stdlib").lstrip("/")
    library.mkdir(parents=True, exist_ok=True)
    (library / "canary.py").write_text("open('/imported', 'wb').close()")
    monkeypatch.setattr(launcher, "_PROGRAM", IMPORT_BEFORE_DROPPING_PRIVILEGES)
    assert "imported" not in await harness.execute(await harness.start(kind), "ls /")
