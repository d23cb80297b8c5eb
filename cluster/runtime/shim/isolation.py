"""From a forked process to the task's command: namespaces, user, capabilities, exec.

`run` is called once in the process that becomes the command, pid 2 of its pid namespace, and
never returns. Lean: see `launch`.

Invariants: privileges only ever shrink; the command can neither get back what it lost (bounding
set, no_new_privs, no new namespaces) nor administer its network namespace (no CAP_NET_ADMIN); no
descriptor but the three standard ones survives exec.
"""
# ruff: noqa: PTH123

from __future__ import annotations

import contextlib
import os
import resource
import socket
from collections.abc import Callable

from cluster.linux import syscalls
from cluster.linux.syscalls import (
    CLONE_NEWCGROUP,
    CLONE_NEWIPC,
    CLONE_NEWNET,
    CLONE_NEWNS,
    CLONE_NEWUTS,
)
from cluster.runtime.shim import mounts, terminal
from cluster.runtime.shim.config import MACHINE, ShimConfig
from cluster.runtime.shim.rootfs import StartError, find_command
from cluster.runtime.shim.users import User, find_user

_CAPABILITY_NUMBERS_MAX = 64
_UNSEEN = (
    "tasks of image host see the machine's programs, but of /home, /root, /mnt, /run and /tmp only "
    "folders that the node shares (`--share DIR` of `hivewire daemon` and `hivewire local up`)"
)
_CLOSED = "it is there, but modes keep the task's user out (`--user` chooses another one)"


def run(launch: ShimConfig, failure: int) -> None:
    """Become the task's command; why that failed goes to descriptor `failure` as text."""
    enter(launch, failure, _isolate)


def enter(launch: ShimConfig, failure: int, prepare: Callable[[ShimConfig], None]) -> None:
    """Call `prepare`, drop privileges and execute the command. Never returns.

    Args:
        launch: The command and its settings.
        failure: Descriptor that receives the error message if any step fails.
        prepare: Completes the move of this process into the task's namespaces and cgroups.
    """
    text = ""
    try:
        os.setsid()
        prepare(launch)
        if launch.console == terminal.TERMINAL:
            terminal.take(0)
        _become(launch)
    except StartError as error:
        text = str(error)
    except OSError as error:
        text = f"{error.filename or launch.arguments[0]}: {(error.strerror or '').lower()}"
    except BaseException as error:  # noqa: BLE001  (nobody else can report it from here)
        text = f"{type(error).__name__}: {error}"
    os.write(failure, text.encode(errors="replace"))
    os._exit(127)


def adjust_oom_score(launch: ShimConfig) -> None:
    """Set the OOM score of this process and its future children.

    Call it before entering the task's root, whose /proc cannot be trusted (CVE-2025-52881).
    Without CAP_SYS_RESOURCE, a score below the daemon's own minimum is not applied.
    """
    with contextlib.suppress(PermissionError), open("/proc/self/oom_score_adj", "wb") as file:
        file.write(b"%d" % launch.oom_score_adjustment)


def _isolate(launch: ShimConfig) -> None:
    for members in launch.cgroups:
        with open(members, "w", encoding="ascii") as file:
            file.write("0")
    if launch.sandbox:
        namespace = os.open(launch.sandbox, os.O_RDONLY | os.O_CLOEXEC)
        syscalls.setns(namespace, CLONE_NEWNET)
    syscalls.unshare(CLONE_NEWNS | CLONE_NEWUTS | CLONE_NEWIPC | CLONE_NEWCGROUP)
    _set_sysctls(launch)
    adjust_oom_score(launch)
    with contextlib.suppress(OSError):  # an ordinary user has 200 keyrings; no task can use one
        syscalls.join_new_session_keyring()
    socket.sethostname(launch.hostname)
    os.umask(0o022)  # before: users of the task search the directories that `build` makes
    mounts.build(launch)
    if not launch.console:  # the inherited /dev/null is on the host's writable mount
        os.dup2(os.open("/dev/null", os.O_RDONLY), 0)


def _become(launch: ShimConfig) -> None:
    os.umask(0o022)
    user = find_user(["/"], launch.user, launch.groups)
    environment = {"HOME": user.home} | dict(launch.environment)
    for limit, soft, hard in launch.rlimits:
        resource.setrlimit(limit, (soft, hard))
    _reduce_privileges(launch, user)
    program = _find_program(launch, environment["PATH"])
    os.execve(program, launch.arguments, environment)  # noqa: S606  (that is the point)


def _set_sysctls(launch: ShimConfig) -> None:
    for name, value in launch.sysctls:
        if name.startswith("net.") and not launch.sandbox:
            raise StartError(f"invalid sysctl {name!r}: the task uses the host's network")
        # /proc/sys can be read-only. The API allows these tasks only the defaults, which relax.
        with (
            contextlib.suppress(OSError),
            open(f"/proc/sys/{name.replace('.', '/')}", "wb") as file,
        ):
            file.write(value.encode())


def _find_program(launch: ShimConfig, search_path: str) -> str:
    directory = launch.working_directory
    try:
        _enter_directory(directory)
        return find_command(
            "", launch.arguments[0], search_path=search_path, working_directory=directory
        )
    except StartError as error:
        if not launch.root:
            raise
        # The daemon found the program: it is not shown, or this user cannot reach it.
        path = f"{os.path.join(directory, launch.arguments[0])}/"  # noqa: PTH118  (lean)
        is_shown = any(path.startswith(f"{folder}/") for folder in launch.shared)
        is_private = launch.root == MACHINE and launch.layer
        hint = _UNSEEN if is_private and not is_shown else _CLOSED
        raise StartError(f"{error}; {hint}") from error


def _reduce_privileges(launch: ShimConfig, user: User) -> None:
    kept = launch.capabilities
    for capability in range(_CAPABILITY_NUMBERS_MAX):
        if not kept >> capability & 1 and not syscalls.drop_bounding_capability(capability):
            break
    if launch.filter:  # now: who has no privileges may only load it if he can gain none
        syscalls.filter_calls(launch.filter)
    _change_user(launch, user)
    # A process that is no longer root lost its capabilities with its user id.
    syscalls.set_capabilities(kept if os.geteuid() == 0 else 0)
    if not launch.may_gain_privileges:
        syscalls.set_no_new_privileges()


def _change_user(launch: ShimConfig, user: User) -> None:
    try:
        with contextlib.suppress(PermissionError):  # a user namespace with one ID denies it
            os.setgroups(user.groups)
        if (os.geteuid(), os.getegid()) != (user.uid, user.gid):
            for stream in (1, 2):
                os.fchown(stream, user.uid, user.gid)  # /dev/stdout can be opened by its owner
            os.setresgid(user.gid, user.gid, user.gid)
            os.setresuid(user.uid, user.uid, user.uid)
    except OSError as error:
        text = f"cannot run as user {launch.user}: {(error.strerror or '').lower()}"
        raise StartError(f"{text}; a daemon without root has only its own user") from error


def _enter_directory(path: str) -> None:
    try:
        os.chdir(path)
    except OSError as error:
        raise StartError(f'working directory "{path}": {(error.strerror or "").lower()}') from error
