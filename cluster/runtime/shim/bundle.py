"""Starts a container: mounts its root file system, then runs crun.

Called once by `main`. All mounts are made in the shim's own mount namespace, so none is left behind
after a crash. crun exits as soon as the container's command runs. The command then becomes a child
of the shim, which is PID 1 of the enclosing PID namespace; the container has its own PID namespace
nested in it.

Invariant: secrets, configs and the OCI configuration, which includes the environment variables, are
never written to disk.
"""
# ruff: noqa: PTH103, PTH108, PTH116, PTH119, PTH123

import contextlib
import os
import signal
import socket
import stat
from collections.abc import Callable

from cluster.linux import apparmor, syscalls
from cluster.linux.kernel_paths import KERNEL_DIRECTORIES
from cluster.linux.syscalls import CLONE_NEWCGROUP, CLONE_NEWNS, MNT_DETACH, MS_REC, MS_SLAVE
from cluster.runtime.shim import binds, isolation, secret_mounts, terminal
from cluster.runtime.shim.config import Mounts, ShimConfig
from cluster.runtime.shim.environment import (
    CGROUP_ROOT,
    MTAB,
    create_docker_files,
    has_unified_cgroups,
    stage_cgroups,
)
from cluster.runtime.shim.layers import RESTRICTED_FLAGS, mount_image
from cluster.runtime.shim.rootfs import (
    NOT_EXECUTABLE,
    NOT_FOUND,
    StartError,
    program_name,
    resolve_mount_target,
)

BUNDLE = "bundle"
"""Subdirectory of the task's directory that holds the OCI bundle and crun's state."""
MOUNTS = "mounts"
"""Subdirectory of the OCI bundle in which a container's mounts are set up before it starts.

Each mount is named after its index in `ShimConfig.mounts`.
"""
FILES = "files"
"""Subdirectory of the bundle with the secrets and configs; see `secret_mounts.stage`."""
_TERMINALS = "terminals"
"""Socket in the bundle on which crun sends the master end of the container's terminal."""
CGROUPS = "cgroups"
"""Subdirectory of the bundle that becomes /sys/fs/cgroup on cgroup v1 and hybrid hosts."""
_REASON_BYTES_MAX = 4096
_NOT_FOUND_VERDICTS = (" not found", " in $PATH")
_NOT_EXECUTABLE_VERDICTS = (" exists but it is not executable", " is not a regular file")


def start(config: ShimConfig, source: int, output: int, errors: int) -> tuple[int, bytes]:
    """Mount a container's file systems, then create and start the container with crun.

    Args:
        config: The task's launch parameters.
        source: Descriptor that becomes standard input. If the task has a terminal, it is a socket
            that receives the terminal's master end.
        output: Descriptor that becomes standard output.
        errors: Descriptor that becomes standard error.

    Returns:
        The container's PID and an empty message, or 0 and an error message.
    """
    bundle = f"{config.directory}/{BUNDLE}"
    try:
        groups = [os.open(path, os.O_WRONLY | os.O_CLOEXEC) for path in config.cgroups]
        _mount(config, bundle)
    except OSError as error:
        return 0, f"{error.filename}: {error.strerror}".encode()
    except StartError as error:
        return 0, str(error).encode()
    log = f"{bundle}/log"
    terminals = _listen(bundle) if config.console == terminal.TERMINAL else None
    crun = [*config.arguments, "--root", f"{bundle}/state", "--log", log]
    name, environment = os.path.basename(config.directory), dict(config.environment)
    create = [
        *crun, "create", "--pid-file", f"{bundle}/pid", "--bundle", bundle,
        *(("--console-socket", f"{bundle}/{_TERMINALS}") if terminals else ()), name,
    ]  # fmt: skip

    def run_create() -> None:
        # crun 1.8 takes a score of 0 to mean "inherit". The shim keeps the daemon's score.
        isolation.adjust_oom_score(config)
        _join_task(config, groups, log)
        _exec(create, environment, (source, output, errors))

    is_created = _in_child(run_create)
    for group in groups:
        os.close(group)
    if not is_created:
        return 0, _reason(log, config.program)
    with open(f"{bundle}/pid", encoding="ascii") as file:
        pid = int(file.read())
    if failure := _secure_root(pid, bundle):
        return 0, failure
    if not _in_child(lambda: _exec([*crun, "start", name], environment, ())):
        return 0, _reason(log, config.program)
    if terminals:
        _forward_terminal(terminals, source)
    return pid, b""


def _in_child(function: Callable[[], None]) -> bool:
    """Call `function` in a child process, and return whether the child succeeded."""
    child = os.fork()
    if child == 0:
        code = 127
        try:
            function()
            code = 0
        finally:
            os._exit(code)
    return os.waitpid(child, 0)[1] == 0


def _secure_root(pid: int, bundle: str) -> bytes:
    """Verify the root of a created container and make it nodev. Return an error message, if any."""
    with contextlib.suppress(OSError):  # the container has died
        if not os.path.samestat(os.stat(f"/proc/{pid}/root"), os.stat(f"{bundle}/rootfs")):
            return b"invalid mount target: a symbolic link in a volume resolves to /"
        if _in_child(lambda: _restrict_mounts(pid)):
            return b""
    return b"failed to remount the container's root file system with nodev"


def _restrict_mounts(pid: int) -> None:
    """Set nodev on the root of a created container: crun clears it, and OCI has no such option."""
    syscalls.setns(os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY), CLONE_NEWNS)
    syscalls.make_nodev("/", is_recursive=False)
    # In a user namespace, crun binds the host's device files instead of creating new ones.
    for device in filter(os.path.ismount, binds.SAFE_DEVICES):
        syscalls.make_read_only(device)
    # crun 1.8 gives standard input to the task's user, even if that is the container's /dev/null.
    with contextlib.suppress(OSError):  # it is the host's, and has kept its owner
        os.chown(os.devnull, 0, 0, follow_symlinks=False)


def _listen(bundle: str) -> socket.socket:
    """Return a listening socket in the bundle, even if its path exceeds the `sun_path` limit."""
    listener = socket.socket(socket.AF_UNIX)
    directory = os.open(bundle, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    listener.bind(f"/proc/self/fd/{directory}/{_TERMINALS}")
    os.close(directory)
    listener.listen(1)
    return listener


def _forward_terminal(terminals: socket.socket, receiver: int) -> None:
    """Receive the terminal's master end from crun and send it to the socket `receiver`."""
    connection, _ = terminals.accept()
    ours = terminal.receive(connection)
    with socket.socket(fileno=os.dup(receiver)) as channel:
        socket.send_fds(channel, [b"\0"], [ours])
    os.close(ours)
    connection.close()
    terminals.close()


def _join_task(config: ShimConfig, groups: list[int], log: str) -> None:
    """Join the task's cgroups, AppArmor profile and user namespace. A failure is logged.

    If the OCI configuration named the namespace instead, crun 1.8 would bind each mount without its
    submounts, which include the masks over the node's private files. If it named the profile, crun
    1.14 would stack it on the host's profile for crun, through which host profiles still attach.
    """
    try:
        for group in groups:
            os.write(group, b"0")
        if config.has_apparmor:
            apparmor.enter()
        if config.has_user_namespace:
            isolation.apply_limits_and_user_namespace(config)
    except (StartError, OSError, ValueError) as error:
        with open(log, "w", encoding="utf-8") as file:
            file.write(str(error))
        raise


def _exec(arguments: list[str], environment: dict[str, str], streams: tuple[int, ...]) -> None:
    """Execute crun, whose standard streams the container inherits."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores both signals
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    os.execve(arguments[0], arguments, environment)  # noqa: S606


def _reason(log: str, program: str) -> bytes:
    """Return the last error message in crun's log."""
    try:
        with open(log, "rb") as file:
            lines = file.read(_REASON_BYTES_MAX).strip().splitlines()
    except OSError:
        lines = []
    if not lines:
        return b"failed to start the container: crun logged no error"
    return _translated(lines[-1].decode(errors="replace"), program).encode()


def _translated(logged: str, program: str) -> StartError:
    """Translate crun's error for a command that cannot be executed into a code and runc's wording.

    Docker clients match on that wording: they exit with 127 if the command is missing, and with 126
    if it is not executable.
    """
    subject, _, rest = logged.partition("`")
    name, _, verdict = rest.rpartition("`")  # the name may contain any of crun's words
    if subject in ("executable file ", "cannot find ") and verdict.startswith(_NOT_FOUND_VERDICTS):
        why = "no such file or directory" if "/" in name else "executable file not found in $PATH"
        return StartError(f'exec: "{program_name(name)}": {why}', NOT_FOUND)
    if subject == "the path " and verdict.startswith(_NOT_EXECUTABLE_VERDICTS):
        return StartError(f'exec: "{name}": permission denied', NOT_EXECUTABLE)
    if subject == "cannot open " and name.endswith(program):  # crun says this of other files too
        return StartError(f'exec: "{program}"{verdict.lower()}', NOT_EXECUTABLE)
    if logged.startswith("open executable: "):  # crun 1.8 omits the name
        return StartError("exec: permission denied", NOT_EXECUTABLE)
    return StartError(logged)


def _mount(config: ShimConfig, bundle: str) -> None:
    syscalls.unshare(CLONE_NEWNS | CLONE_NEWCGROUP)
    syscalls.mount("none", "/", "", MS_REC | MS_SLAVE)  # unmounts on the host propagate here
    # crun needs the PIDs of this namespace
    syscalls.mount("proc", "/proc", "proc", RESTRICTED_FLAGS)
    os.makedirs(bundle, exist_ok=True)
    syscalls.mount("tmpfs", bundle, "tmpfs", RESTRICTED_FLAGS, "mode=0700")
    if not has_unified_cgroups():
        stage_cgroups(config.cgroups, f"{bundle}/{CGROUPS}")
        # crun rejects hybrid cgroup hosts, even though its cgroup manager is disabled.
        with contextlib.suppress(OSError):  # fails in a user namespace; the next mount covers it
            syscalls.unmount(CGROUP_ROOT, MNT_DETACH)
        syscalls.mount("cgroup2", CGROUP_ROOT, "cgroup2", RESTRICTED_FLAGS)
    with open(f"{bundle}/config.json", "wb") as file:
        file.write(config.container)
    root = f"{bundle}/rootfs"
    os.makedirs(root)
    if not mount_image(config.layers, root, config.layer, is_volatile=config.is_volatile):
        raise OSError(0, "failed to mount the writable layer with overlayfs", config.layer)
    _replace_kernel_directories(root)
    binds.stage(_with_image_modes(config.mounts, root), config.files, f"{bundle}/{MOUNTS}")
    if config.files:
        secret_mounts.stage(config.files, f"{bundle}/{FILES}")
    with_mtab = all(target != MTAB for target, *_ in (*config.mounts, *config.files))
    _in_child(lambda: create_docker_files(root, with_mtab=with_mtab))
    for target, *_ in config.mounts:
        resolve_mount_target(root, target)


def _with_image_modes(mounts: Mounts, root: str) -> Mounts:
    """Replace the option `IMAGE_MODE` with the mode of the target in `root`, if root owns that.

    Another owner is a user to which the container switches. That user could not write to the tmpfs
    with the directory's mode, because a tmpfs belongs to root by default.
    """
    replaced: list[tuple[str, ...]] = []
    for target, source, words, *hidden in mounts:
        options = words.split(",")
        if binds.IMAGE_MODE in options:
            options.remove(binds.IMAGE_MODE)
            with contextlib.suppress(OSError):
                status = os.lstat(resolve_mount_target(root, target))
                if status.st_uid == 0:
                    options.append(f"mode={stat.S_IMODE(status.st_mode):o}")
        replaced.append((target, source, ",".join(options), *hidden))
    return tuple(replaced)


def _replace_kernel_directories(root: str) -> None:
    """Make /dev, /proc and /sys directories: crun would follow symlinks out of the image."""
    for path in (root + directory for directory in KERNEL_DIRECTORIES):
        if os.path.lexists(path) and not stat.S_ISDIR(os.lstat(path).st_mode):
            os.unlink(path)
        os.makedirs(path, exist_ok=True)
