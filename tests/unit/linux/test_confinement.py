"""Helper processes inside the root of an image or a task, tested in a throwaway root."""

import asyncio
import bz2
import errno
import gzip
import lzma
import resource
import subprocess
import sys
import tarfile
from collections.abc import Callable, Generator
from pathlib import Path
from subprocess import PIPE

import pytest

from cluster.linux import syscalls
from cluster.linux.confinement import MEMORY_BYTES_MAX, helper_command
from cluster.runtime import archiver
from cluster.runtime.remount import remount
from deploy.demo.registry.packing import Blob, Entry, archive
from tests.support.disks import MS_SHARED
from tests.support.prerequisites import USER_NAMESPACES, requires
from tests.unit.paused_processes import ENVIRONMENT, mounts, paused_after

pytestmark = pytest.mark.usefixtures("canary")

TASK = """
from cluster.linux.syscalls import *
unshare(CLONE_NEWNS)
mount("root", "root", "", MS_BIND)
mount("tmpfs", "root/protected", "tmpfs", MS_RDONLY)
os.chdir("root")
pivot_root(".", ".")
unmount(".", MNT_DETACH)
"""
HELPER = """
from cluster.linux.confinement import *
leaked = os.open("/", os.O_RDONLY)
confine({root}, FILE_CAPABILITIES)
sys.path.append("/")
with contextlib.suppress(ImportError):
    import planted
"""


@pytest.fixture
def task(tmp_path: Path) -> Generator[int]:
    """Return the PID of a process whose root is `tmp_path/root`."""
    (tmp_path / "root/protected").mkdir(parents=True)
    (tmp_path / "root/planted.py").write_text("print('imported')")
    with paused_after(TASK) as pid:
        yield pid


def run_program(program: str) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-S", "-c", program]
    return subprocess.run(command, capture_output=True, env=ENVIRONMENT, check=False)


@pytest.mark.promise("file-helpers")
@pytest.mark.parametrize("root", ["image_root('root')", "task_root({task})"])
def test_confined_process_has_only_file_access_to_its_root(task: int, root: str) -> None:
    with paused_after(HELPER.format(root=root.format(task=task))) as pid:
        process = Path(f"/proc/{pid}")
        status = (process / "status").read_text().splitlines()
        assert {"NoNewPrivs:\t1", "CapPrm:\t000000000000001b"} <= {*status}
        assert resource.prlimit(pid, resource.RLIMIT_AS) == (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)
        assert {it.name for it in (process / "fd").iterdir()} == {"0", "1", "2"}
        assert {it.name for it in (process / "cwd").iterdir()} == {"planted.py", "protected"}
        assert mounts(pid)["/"] >= {"nodev", "noexec"}
        assert "noexec" not in mounts(task)["/"]


@pytest.mark.parametrize("is_read_only", [False, True])
def test_image_is_entered_on_a_host_with_shared_mounts(tmp_path: Path, is_read_only: bool) -> None:
    syscalls.mount("none", "/", "", syscalls.MS_REC | MS_SHARED)  # as systemd does
    root = f"image_root({str(tmp_path)!r}, is_read_only={is_read_only})"
    with paused_after(HELPER.format(root=root)) as pid:
        assert ("ro" in mounts(pid)["/"]) == is_read_only
        assert not tmp_path.is_mount()


def test_confined_process_cannot_be_inspected_without_cap_sys_ptrace(task: int) -> None:
    def is_open(pid: int) -> bool:
        command = ["setpriv", "--bounding-set=-sys_ptrace", "readlink", f"/proc/{pid}/cwd"]
        return subprocess.run(command, check=False).returncode == 0

    with (
        paused_after(HELPER.format(root=f"task_root({task})")) as confined,
        paused_after("", ["setpriv", "--bounding-set=-sys_ptrace"]) as other,
    ):
        assert is_open(other)
        assert not is_open(confined)


FAILING_NODEV = """
from cluster.linux import syscalls
def fail(_):
    raise OSError({}, "failed")
syscalls.make_nodev = fail
"""


@pytest.mark.parametrize(("code", "is_entered"), [(errno.ENOSYS, True), (errno.EPERM, False)])
def test_task_is_entered_without_nodev_only_on_an_old_kernel(
    task: int, code: int, is_entered: bool
) -> None:
    result = run_program(FAILING_NODEV.format(code) + HELPER.format(root=f"task_root({task})"))
    assert (result.returncode == 0) == is_entered


NOISY = """
import locale, warnings
from cluster.linux.confinement import disable_code_loading
disable_code_loading()
warnings.warn("printing this would read the source file")
raise ValueError(f"locale {locale.setlocale(locale.LC_CTYPE)}\\n\\x1b[2J")
"""


def test_helper_has_the_builtin_locale_and_prints_only_a_plain_error() -> None:
    assert run_program(NOISY).stderr == b"ValueError: locale C??[2J\n"


@pytest.mark.promise("file-helpers")
@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress])
def test_cp_stays_inside_task_and_creates_no_devices(
    task: int, tmp_path: Path, canary: Path, compress: Callable[[bytes], bytes]
) -> None:
    (tmp_path / "root/out").symlink_to("../" * 20)
    content = archive([Entry("disk", kind=tarfile.BLKTYPE), Entry(f"out{canary}", b"inside")])
    subprocess.run(archiver.command(task, "unpack", "/"), input=compress(content), check=True)
    assert not (tmp_path / "root/disk").exists()
    packed = subprocess.check_output(archiver.command(task, "pack", f"/out{canary.parent}"))
    assert b"inside" in packed


async def test_socket_renewal_replaces_the_mount_in_the_task(tmp_path: Path) -> None:
    (tmp_path / "root/protected").mkdir(parents=True)
    (tmp_path / "root/socket").touch()
    (tmp_path / "api").write_text("new")
    with paused_after(f"{TASK}mount('/socket', '/socket', '', MS_BIND)") as pid:
        assert await remount(pid, tmp_path / "api", "/socket") == ""
        assert await asyncio.to_thread(Path(f"/proc/{pid}/root/socket").read_text) == "new"


@pytest.mark.promise("file-helpers")
async def test_socket_renewal_does_not_unmount_other_mounts(task: int, tmp_path: Path) -> None:
    (tmp_path / "root/socket").symlink_to("/protected")
    (tmp_path / "api").touch()
    assert await remount(task, tmp_path / "api", "/socket")
    assert "/protected" in mounts(task)


@requires(USER_NAMESPACES)
def test_layers_are_unpacked_and_copied_in_a_user_namespace(tmp_path: Path) -> None:
    def run(*arguments: str, content: bytes = b"") -> None:
        subprocess.run(["unshare", "-Ur", *helper_command(*arguments)], input=content, check=True)

    kept, device = Entry("data/kept", uid=1000, mode=0o755), Entry("data/dev", kind=tarfile.CHRTYPE)
    lower = archive([Entry("data/gone/file"), kept, Entry("replaced/old")])
    upper = archive([Entry("data/.wh.gone"), device, Entry(".wh.replaced"), Entry("replaced/new")])
    for name, below, content in (("lower", "", lower), ("upper", "lower/diff", upper)):
        (tmp_path / name).mkdir()
        arguments = ("unpack", name, below, Blob(content).digest, "0")
        run("cluster.images.unpack", *arguments, content=content)
    volume = tmp_path / "volume"
    volume.mkdir()
    layers = (f"{tmp_path}/upper/diff", f"{tmp_path}/lower/diff")
    run("cluster.volumes.copier", "files", "/data", str(volume), *layers)
    assert [(it.name, it.stat().st_mode & 0o777) for it in volume.iterdir()] == [("kept", 0o755)]
    run("cluster.volumes.copier", "files", "/replaced", str(volume), *layers)
    assert {it.name for it in volume.iterdir()} == {"kept", "new"}


FILTERED = """
import errno, socket
from cluster.linux.allowed_calls import file_filter
from cluster.linux.confinement import *
confine(image_root(os.getcwd()), FILE_CAPABILITIES, seccomp=file_filter())
open("file", "w").close()
for attempt in (socket.socket, os.fork, lambda: os.kill(1, 0), lambda: syscalls.unshare(1 << 28)):
    try:
        sys.exit(f"allowed: {attempt()}")
    except OSError as error:
        assert error.errno == errno.ENOSYS
"""


@pytest.mark.promise("file-helpers")
def test_file_helper_has_no_sockets_processes_or_namespaces(tmp_path: Path) -> None:
    with paused_after(FILTERED):
        assert (tmp_path / "file").exists()


SIGNALING = """
import fcntl, signal
from cluster.linux.allowed_calls import file_filter
from cluster.linux.confinement import *
confine(image_root(os.getcwd()), FILE_CAPABILITIES, seccomp=file_filter())
reader, writer = os.pipe()
with contextlib.suppress(OSError):
    fcntl.fcntl(reader, fcntl.F_SETOWN, {victim})
    fcntl.fcntl(reader, fcntl.F_SETSIG, signal.SIGKILL)
fcntl.fcntl(reader, fcntl.F_SETFL, os.O_ASYNC)
os.write(os.dup(writer), b"x")
"""


def test_file_helper_cannot_send_signals_through_a_pipe() -> None:
    with (
        subprocess.Popen(["cat"], stdin=PIPE) as victim,
        paused_after(SIGNALING.format(victim=victim.pid)),
    ):
        victim.communicate()
    assert victim.returncode == 0
