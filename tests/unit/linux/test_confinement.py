"""Helper processes inside the root of an image or a task, tested in a throwaway root."""

from __future__ import annotations

import bz2
import gzip
import lzma
import subprocess
import tarfile
from collections.abc import Callable, Generator
from pathlib import Path
from subprocess import PIPE

import pytest

from cluster.linux.confinement import helper_command
from cluster.runtime import archiver
from cluster.runtime.remount import remount
from deploy.demo.registry.packing import Blob, Entry, archive
from tests.support.prerequisites import USER_NAMESPACES, requires
from tests.unit.paused_processes import mounts, paused_after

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


@pytest.mark.parametrize("root", ["image_root('root')", "task_root({task})"])
def test_confined_process_has_only_file_access_to_its_root(task: int, root: str) -> None:
    with paused_after(HELPER.format(root=root.format(task=task))) as pid:
        process = Path(f"/proc/{pid}")
        status = (process / "status").read_text().splitlines()
        assert {"NoNewPrivs:\t1", "CapPrm:\t000000000000001b"} <= {*status}
        assert {it.name for it in (process / "fd").iterdir()} == {"0", "1", "2"}
        assert {it.name for it in (process / "cwd").iterdir()} == {"planted.py", "protected"}
        assert mounts(pid)["/"] >= {"nodev", "noexec"}
        assert "noexec" not in mounts(task)["/"]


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


async def test_socket_renewal_does_not_unmount_other_mounts(task: int, tmp_path: Path) -> None:
    (tmp_path / "root/socket").symlink_to("/protected")
    (tmp_path / "api").touch()
    assert await remount(task, tmp_path / "api", "/socket")
    assert "/protected" in mounts(task)


@requires(USER_NAMESPACES)
def test_layers_are_unpacked_and_copied_in_a_user_namespace(tmp_path: Path) -> None:
    def run(*arguments: str, content: bytes = b"") -> None:
        subprocess.run(["unshare", "-Ur", *helper_command(*arguments)], input=content, check=True)

    lower = archive([Entry("data/gone"), Entry("data/kept", uid=1000, mode=0o755)])
    upper = archive([Entry("data/.wh.gone"), Entry("data/device", kind=tarfile.CHRTYPE)])
    for name, below, content in (("lower", "", lower), ("upper", "lower/diff", upper)):
        (tmp_path / name).mkdir()
        arguments = ("unpack", name, below, Blob(content).digest, "0")
        run("cluster.images.unpack", *arguments, content=content)
    volume = tmp_path / "volume"
    volume.mkdir()
    layers = (f"{tmp_path}/upper/diff", f"{tmp_path}/lower/diff")
    run("cluster.volumes.copier", "files", "/data", str(volume), *layers)
    assert [(it.name, it.stat().st_mode & 0o777) for it in volume.iterdir()] == [("kept", 0o755)]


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
