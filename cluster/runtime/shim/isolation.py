"""Isolates a forked process and executes the command: namespaces, user, capabilities, seccomp.

`run` is called once in the process that becomes the task's command, which is PID 2 of its PID
namespace. Exec processes use `enter`. Neither returns.

Invariants:
- Privileges are only ever reduced. The command cannot regain them (bounding set, no_new_privs, no
  new namespaces).
- With `ShimConfig.has_user_namespace`, the command has no capability in the node's user namespace.
- Only the three standard descriptors survive execve.
"""
# ruff: noqa: PTH123

import contextlib
import fcntl
import os
import resource
import socket
from collections.abc import Callable

from cluster.linux import apparmor, syscalls
from cluster.linux.syscalls import (
    CLONE_NEWCGROUP,
    CLONE_NEWIPC,
    CLONE_NEWNET,
    CLONE_NEWNS,
    CLONE_NEWUSER,
    CLONE_NEWUTS,
)
from cluster.runtime.shim import mounts, terminal
from cluster.runtime.shim.config import HOST_ROOT, ShimConfig
from cluster.runtime.shim.rootfs import NOT_EXECUTABLE, NOT_FOUND, StartError, find_command
from cluster.runtime.shim.users import User, find_user

_CAPABILITY_NUMBERS_MAX = 64
_SIOCGSKNS, _NS_GET_USERNS = 0x894C, 0xB701
"""Requests that open the network namespace of a socket, and the owner of a namespace."""
_HIDDEN_PATH_HINT = (
    "tasks with image 'host' cannot see /home, /root, /mnt, /run or /tmp; share a directory "
    "with the daemon's setting `share`, or with `hivewire local up --share DIR`"
)
_PERMISSION_HINT = (
    "the path exists, but the task's user has no permission; select another user with `--user`"
)


def run(config: ShimConfig, failure: int) -> None:
    """Create the task's namespaces and mounts, then execute its command. Never returns.

    If a step fails, the error message is written to the descriptor `failure`.
    """
    enter(config, failure, _isolate)


def enter(
    config: ShimConfig,
    failure: int,
    prepare: Callable[[ShimConfig], None],
    before_execve: Callable[[], None] = lambda: None,
) -> None:
    """Call `prepare`, drop privileges and execute the command. Never returns.

    Args:
        config: The command and its settings.
        failure: Descriptor that receives the error message if any step fails.
        prepare: Completes the move of this process into the task's namespaces and cgroups.
        before_execve: Runs with the command's privileges. It must return in a session leader.
    """
    text = ""
    code = 0
    try:
        os.setsid()
        prepare(config)
        if config.console == terminal.TERMINAL:
            terminal.take(0)
        _exec(config, before_execve)
    except StartError as error:
        text, code = str(error), error.code
    except OSError as error:
        text = f"{error.filename or config.arguments[0]}: {(error.strerror or '').lower()}"
    except BaseException as error:  # noqa: BLE001 - this forked child must report every error
        text = f"{type(error).__name__}: {error}"
    os.write(failure, StartError(text, code).encode())
    os._exit(127)


def adjust_oom_score(config: ShimConfig) -> None:
    """Set the OOM score adjustment of this process and its future children.

    Call this before entering the task's root. The value is written through /proc, and a task could
    redirect a write to its own /proc to another file (CVE-2025-52881). Lowering the value below the
    daemon's own minimum requires CAP_SYS_RESOURCE, and is skipped without it.
    """
    with contextlib.suppress(PermissionError), open("/proc/self/oom_score_adj", "wb", 0) as file:
        file.write(b"%d" % config.oom_score_adjustment)


def join_sandbox(config: ShimConfig) -> None:
    """Move this process into the task's network namespace."""
    namespace = os.open(config.sandbox, os.O_RDONLY | os.O_CLOEXEC)
    syscalls.setns(namespace, CLONE_NEWNET)
    os.close(namespace)


def apply_limits_and_user_namespace(config: ShimConfig) -> None:
    """Set the resource limits, then join the task's user namespace if it has one.

    Only the node's user namespace permits raising a limit. Drop capabilities afterward, because
    joining grants all of them in the new namespace. /proc is not used, since it may be the task's.

    Raises:
        StartError: If this process's own user namespace owns its network namespace.
    """
    for limit, soft, hard in config.rlimits:
        resource.setrlimit(limit, (soft, hard))
    if not config.has_user_namespace:
        return
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            network = fcntl.ioctl(probe, _SIOCGSKNS)
        syscalls.setns(fcntl.ioctl(network, _NS_GET_USERNS), CLONE_NEWUSER)  # both close on exec
    except OSError as error:
        raise StartError(
            f"failed to confine NET_ADMIN: the sandbox has no user namespace ({error.strerror})"
        ) from error


def _isolate(config: ShimConfig) -> None:
    for members in config.cgroups:
        with open(members, "w", encoding="ascii") as file:
            file.write("0")
    if config.sandbox:
        join_sandbox(config)
    syscalls.unshare(CLONE_NEWNS | CLONE_NEWUTS | CLONE_NEWIPC | CLONE_NEWCGROUP)
    _set_sysctls(config)
    adjust_oom_score(config)
    if config.has_apparmor:
        apparmor.enter()
    # An unprivileged user has a quota of 200 keyrings. Failure is safe: tasks cannot use keyrings.
    with contextlib.suppress(OSError):
        syscalls.join_new_session_keyring()
    socket.sethostname(config.hostname)
    os.umask(0o022)  # every user must be able to search the directories that `build` creates
    mounts.build(config)
    if not config.console:  # the inherited /dev/null is on the host's writable mount
        os.dup2(os.open("/dev/null", os.O_RDONLY), 0)


def _exec(config: ShimConfig, before_execve: Callable[[], None]) -> None:
    os.umask(0o022)
    given, names = dict(config.environment), (*config.user.partition(":")[::2], *config.groups)
    is_resolved = "HOME" in given and all(map(str.isdecimal, names))  # as for every health check
    user = find_user([] if is_resolved else ["/"], config.user, config.groups)
    environment = {"HOME": user.home} | given
    apply_limits_and_user_namespace(config)
    _reduce_privileges(config, user)
    program = _find_program(config, environment["PATH"])
    before_execve()
    if config.console == terminal.TERMINAL:
        terminal.control()
    try:
        os.execve(program, config.arguments, environment)  # noqa: S606
    except OSError as error:  # such as a script whose interpreter is missing
        code = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        raise StartError(f"{error.filename}: {(error.strerror or '').lower()}", code) from error


def _set_sysctls(config: ShimConfig) -> None:
    for name, value in config.sysctls:
        if name.startswith("net.") and not config.sandbox:
            raise StartError(f"invalid sysctl {name!r}: the task uses the host's network")
        # /proc/sys can be read-only. Ignoring that is safe: for these tasks the API allows only the
        # default sysctls, which relax restrictions.
        with (
            contextlib.suppress(OSError),
            open(f"/proc/sys/{name.replace('.', '/')}", "wb") as file,
        ):
            file.write(value.encode())


def _find_program(config: ShimConfig, search_path: str) -> str:
    directory = config.working_directory
    try:
        _enter_directory(directory)
        return find_command(
            "", config.arguments[0], search_path=search_path, working_directory=directory
        )
    except StartError as error:
        if not config.root:
            raise
        # The daemon found the program, so it is either hidden from the task or inaccessible to this
        # user.
        path = f"{os.path.join(directory, config.arguments[0])}/"  # noqa: PTH118
        is_shown = any(path.startswith(f"{shared_path}/") for shared_path in config.shared)
        is_private = config.root == HOST_ROOT and config.layer
        hint = _HIDDEN_PATH_HINT if is_private and not is_shown else _PERMISSION_HINT
        raise StartError(f"{error}; {hint}", error.code) from error


def _reduce_privileges(config: ShimConfig, user: User) -> None:
    kept = config.capabilities
    for capability in range(_CAPABILITY_NUMBERS_MAX):
        if not kept >> capability & 1 and not syscalls.drop_bounding_capability(capability):
            break
    # Load the filter first: without capabilities, loading it requires no_new_privs.
    if config.filter:
        syscalls.load_seccomp_filter(config.filter)
    _change_user(config, user)
    # Switching to a non-root UID has already cleared the capabilities.
    syscalls.set_capabilities(kept if os.geteuid() == 0 else 0)
    if not config.may_gain_privileges:
        syscalls.set_no_new_privileges()


def _change_user(config: ShimConfig, user: User) -> None:
    try:
        with contextlib.suppress(PermissionError):  # a user namespace with one ID denies it
            os.setgroups(user.groups)
        if (os.geteuid(), os.getegid()) != (user.uid, user.gid):
            for stream in (1, 2):
                os.fchown(stream, user.uid, user.gid)  # only the owner can reopen /dev/stdout
            os.setresgid(user.gid, user.gid, user.gid)
            os.setresuid(user.uid, user.uid, user.uid)
    except OSError as error:
        text = f"failed to switch to user {config.user}: {(error.strerror or '').lower()}"
        raise StartError(
            f"{text}; a rootless daemon can use only the UIDs that are mapped for it"
        ) from error


def _enter_directory(path: str) -> None:
    try:
        os.chdir(path)
    except OSError as error:
        raise StartError(
            f'failed to enter working directory "{path}": {(error.strerror or "").lower()}'
        ) from error
