"""From a forked process to the task's command: namespaces, user, capabilities, exec.

`run` is called once in the process that becomes the command, pid 2 of its pid namespace, and
never returns. Lean: see `config`.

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
from cluster.runtime.shim.config import HOST_ROOT, ShimConfig
from cluster.runtime.shim.rootfs import StartError, find_command
from cluster.runtime.shim.users import User, find_user

_CAPABILITY_NUMBERS_MAX = 64
_HIDDEN_PATH_HINT = (
    "tasks of image host see the machine's programs, but of /home, /root, /mnt, /run and /tmp only "
    "folders that the node shares (`--share DIR` of `hivewire daemon` and `hivewire local up`)"
)
_PERMISSION_HINT = "it is there, but modes keep the task's user out (`--user` chooses another one)"


def run(config: ShimConfig, failure: int) -> None:
    """Become the task's command; why that failed goes to descriptor `failure` as text."""
    enter(config, failure, _isolate)


def enter(config: ShimConfig, failure: int, prepare: Callable[[ShimConfig], None]) -> None:
    """Call `prepare`, drop privileges and execute the command. Never returns.

    Args:
        launch: The command and its settings.
        failure: Descriptor that receives the error message if any step fails.
        prepare: Completes the move of this process into the task's namespaces and cgroups.
    """
    text = ""
    try:
        os.setsid()
        prepare(config)
        if config.console == terminal.TERMINAL:
            terminal.take(0)
        _exec(config)
    except StartError as error:
        text = str(error)
    except OSError as error:
        text = f"{error.filename or config.arguments[0]}: {(error.strerror or '').lower()}"
    except BaseException as error:  # noqa: BLE001  (nobody else can report it from here)
        text = f"{type(error).__name__}: {error}"
    os.write(failure, text.encode(errors="replace"))
    os._exit(127)


def adjust_oom_score(config: ShimConfig) -> None:
    """Set the OOM score of this process and its future children.

    Call it before entering the task's root, whose /proc cannot be trusted (CVE-2025-52881).
    Without CAP_SYS_RESOURCE, a score below the daemon's own minimum is not applied.
    """
    with contextlib.suppress(PermissionError), open("/proc/self/oom_score_adj", "wb") as file:
        file.write(b"%d" % config.oom_score_adjustment)


def _isolate(config: ShimConfig) -> None:
    for members in config.cgroups:
        with open(members, "w", encoding="ascii") as file:
            file.write("0")
    if config.sandbox:
        namespace = os.open(config.sandbox, os.O_RDONLY | os.O_CLOEXEC)
        syscalls.setns(namespace, CLONE_NEWNET)
    syscalls.unshare(CLONE_NEWNS | CLONE_NEWUTS | CLONE_NEWIPC | CLONE_NEWCGROUP)
    _set_sysctls(config)
    adjust_oom_score(config)
    with contextlib.suppress(OSError):  # an ordinary user has 200 keyrings; no task can use one
        syscalls.join_new_session_keyring()
    socket.sethostname(config.hostname)
    os.umask(0o022)  # before: users of the task search the directories that `build` makes
    mounts.build(config)
    if not config.console:  # the inherited /dev/null is on the host's writable mount
        os.dup2(os.open("/dev/null", os.O_RDONLY), 0)


def _exec(config: ShimConfig) -> None:
    os.umask(0o022)
    user = find_user(["/"], config.user, config.groups)
    environment = {"HOME": user.home} | dict(config.environment)
    for limit, soft, hard in config.rlimits:
        resource.setrlimit(limit, (soft, hard))
    _reduce_privileges(config, user)
    program = _find_program(config, environment["PATH"])
    os.execve(program, config.arguments, environment)  # noqa: S606  (that is the point)


def _set_sysctls(config: ShimConfig) -> None:
    for name, value in config.sysctls:
        if name.startswith("net.") and not config.sandbox:
            raise StartError(f"invalid sysctl {name!r}: the task uses the host's network")
        # /proc/sys can be read-only. The API allows these tasks only the defaults, which relax.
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
        # The daemon found the program: it is not shown, or this user cannot reach it.
        path = f"{os.path.join(directory, config.arguments[0])}/"  # noqa: PTH118  (lean)
        is_shown = any(path.startswith(f"{shared_path}/") for shared_path in config.shared)
        is_private = config.root == HOST_ROOT and config.layer
        hint = _HIDDEN_PATH_HINT if is_private and not is_shown else _PERMISSION_HINT
        raise StartError(f"{error}; {hint}") from error


def _reduce_privileges(config: ShimConfig, user: User) -> None:
    kept = config.capabilities
    for capability in range(_CAPABILITY_NUMBERS_MAX):
        if not kept >> capability & 1 and not syscalls.drop_bounding_capability(capability):
            break
    if config.filter:  # now: who has no privileges may only load it if he can gain none
        syscalls.load_seccomp_filter(config.filter)
    _change_user(config, user)
    # A process that is no longer root lost its capabilities with its user id.
    syscalls.set_capabilities(kept if os.geteuid() == 0 else 0)
    if not config.may_gain_privileges:
        syscalls.set_no_new_privileges()


def _change_user(config: ShimConfig, user: User) -> None:
    try:
        with contextlib.suppress(PermissionError):  # a user namespace with one ID denies it
            os.setgroups(user.groups)
        if (os.geteuid(), os.getegid()) != (user.uid, user.gid):
            for stream in (1, 2):
                os.fchown(stream, user.uid, user.gid)  # /dev/stdout can be opened by its owner
            os.setresgid(user.gid, user.gid, user.gid)
            os.setresuid(user.uid, user.uid, user.uid)
    except OSError as error:
        text = f"cannot run as user {config.user}: {(error.strerror or '').lower()}"
        raise StartError(f"{text}; a daemon without root has only its own user") from error


def _enter_directory(path: str) -> None:
    try:
        os.chdir(path)
    except OSError as error:
        raise StartError(f'working directory "{path}": {(error.strerror or "").lower()}') from error
