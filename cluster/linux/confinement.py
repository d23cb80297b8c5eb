"""Confines the helper processes that work inside the root of an image or a task.

Start a helper with `helper_command` and an empty environment. It imports everything it needs, then
calls `confine`, the only way in which helpers enter an untrusted root.

Invariants after `confine`: the node's file system is not in the mount namespace, so no path leads
to it (CVE-2018-15664). Neither Python nor the C library loads code from the new root
(CVE-2019-14271). Only the requested capabilities and descriptors remain, and none can be regained.
"""

import _locale  # `locale` imports `re`, which would enlarge the shim of every task
import contextlib
import errno
import os
import resource
import sys
import warnings
from collections.abc import Callable, Collection
from functools import partial

from cluster.linux import apparmor, syscalls
from cluster.linux.syscalls import CLONE_NEWNS, MS_BIND, MS_NODEV, MS_NOEXEC, MS_NOSUID, MS_REC

MEMORY_BYTES_MAX = 1024**3
"""Limit on the memory of a helper process."""
ERROR_CHARS_MAX = 500
FILE_CAPABILITIES = 0b11011
"""Bit mask of the capabilities for working with files: CHOWN, DAC_OVERRIDE, FOWNER and FSETID.

MKNOD is left out. So is DAC_READ_SEARCH, because it allows open_by_handle_at(2), which can open
files outside the process's root directory.
"""
CAP_SYS_ADMIN = 1 << 21
CAP_SETFCAP = 1 << 31
_STANDARD_STREAMS = (0, 1, 2)
_PROGRAM = """\
import sys
sys.path.insert(0, sys.argv[1])
sys.path += {libraries!r}
sys.modules.update(pwd=None, grp=None)  # looking up a name loads NSS libraries
from {module} import main
main(*sys.argv[2:])
"""

type Root = Callable[[], None]
"""A function that changes the root of the process. See `image_root` and `task_root`."""


def helper_command(module: str, *arguments: str) -> tuple[str, ...]:
    """Return the command that calls `main(*arguments)` of a module in a new interpreter."""
    packages = os.path.realpath(f"{os.path.realpath(__file__)}/../../..")
    libraries = [it for it in sys.path if it.endswith("-packages")]  # `-S` leaves them out
    program = _PROGRAM.format(module=module, libraries=libraries)
    return (sys.executable, "-I", "-S", "-X", "utf8", "-c", program, packages, *arguments)


def image_root(directory: str, overlay: str = "", *, is_read_only: bool = False) -> Root:
    """Return a function that makes an image's files the root directory of the calling process.

    Pass the result to `confine`. The files are mounted nodev, noexec and nosuid.

    Args:
        directory: Directory with the image's files, or the mount point if `overlay` is given.
        overlay: overlayfs mount options that combine several layers, or empty for no overlay.
        is_read_only: Whether to mount the files read-only.
    """
    return partial(_enter_image, directory, overlay, syscalls.MS_RDONLY if is_read_only else 0)


def task_root(pid: int, *, changes_mounts: bool = False) -> Root:
    """Return a function that moves the calling process into a running task's root file system.

    Pass the result to `confine`.

    Args:
        pid: PID of any process of the task.
        changes_mounts: If True, join the task's mount namespace, so that mount changes affect the
            task. If False, use a private copy of that namespace, mounted nodev and noexec.
    """
    return partial(_join_task if changes_mounts else _join_copy_of_task, pid)


def confine(
    root: Root,
    capabilities: int,
    keep: Collection[int] = (),
    memory_limit: int = resource.RLIMIT_AS,
    seccomp: bytes = b"",
    *,
    memory_bytes: int = MEMORY_BYTES_MAX,
) -> None:
    """Permanently lock this process into an untrusted root directory and drop its privileges.

    The process must have a single thread. Afterward, an uncaught exception prints one line to
    standard error instead of a traceback.

    Args:
        root: The root to enter. It also becomes the working directory.
        capabilities: Capabilities to retain; bit n is capability n.
        keep: Descriptors to retain besides the standard streams.
        memory_limit: The resource limit that is set to `memory_bytes`.
        seccomp: A filter from `allowed_calls`, or empty for none.

    Raises:
        OSError: If a step fails. The process must then exit.
    """
    disable_code_loading()
    resource.setrlimit(memory_limit, (memory_bytes, memory_bytes))
    for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        if descriptor not in (*_STANDARD_STREAMS, *keep):
            with contextlib.suppress(OSError):  # the descriptor of the listing is already closed
                os.close(descriptor)
    syscalls.set_undumpable()
    syscalls.set_no_new_privileges()
    root()
    syscalls.set_capabilities(capabilities)
    if seccomp:
        syscalls.load_seccomp_filter(seccomp)


def disable_code_loading() -> None:
    """Stop Python from reading modules, codecs and source files for the rest of the process.

    This keeps the process from running code that it finds in an untrusted root directory. Blocking
    imports alone is insufficient: to print a traceback or warning, Python reads the source file and
    loads the codec named in its encoding declaration.
    """
    _locale.setlocale(_locale.LC_ALL, "C")  # other locales load gconv libraries on demand
    warnings.simplefilter("ignore")
    sys.meta_path.clear()
    sys.path.clear()
    sys.tracebacklimit = 0
    sys.excepthook = _print_error
    sys.unraisablehook = lambda _: None


def _print_error(kind: type[BaseException], error: BaseException, _traceback: object) -> None:
    text = f"{kind.__name__}: {error}"[:ERROR_CHARS_MAX]
    sys.stderr.write("".join(it if it.isprintable() else "?" for it in text) + "\n")


def _enter_image(directory: str, overlay: str, flags: int) -> None:
    flags |= MS_NODEV | MS_NOEXEC | MS_NOSUID
    syscalls.unshare(CLONE_NEWNS)
    syscalls.mount("none", "/", "", MS_REC | syscalls.MS_PRIVATE)
    if overlay:
        syscalls.mount("overlay", directory, "overlay", flags, overlay)
    else:
        syscalls.mount(directory, directory, "", MS_BIND | MS_REC)
        syscalls.mount("none", directory, "", syscalls.MS_REMOUNT | MS_BIND | flags)
    os.chdir(directory)
    syscalls.pivot_root(".", ".")
    syscalls.unmount(".", syscalls.MNT_DETACH)  # the old root, stacked on the new one
    os.chdir("/")


def _join_task(pid: int) -> None:
    if apparmor.profile_of(pid) == apparmor.PROFILE:
        apparmor.enter()
    process = syscalls.pidfd_open(pid)
    syscalls.setns(process, CLONE_NEWNS)
    os.close(process)


def _join_copy_of_task(pid: int) -> None:
    """Join a nodev copy of the task's mounts: its device cgroup does not apply to helpers."""
    _join_task(pid)
    syscalls.unshare(CLONE_NEWNS)
    try:
        syscalls.make_nodev("/")
        syscalls.make_noexec("/")
    except OSError as error:
        if error.errno != errno.ENOSYS:  # before Linux 5.12; `tar_stream` also checks file types
            raise
