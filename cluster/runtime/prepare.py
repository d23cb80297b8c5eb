"""Checks whether a task can run, and what it will see, before it starts.

Called by `process` and `supervised`. It looks at the file system, and writes only to the task's
directory.
"""

from __future__ import annotations

import contextlib
import re
import signal
from collections.abc import Sequence
from pathlib import Path

import msgspec

from cluster.model.container import HOST_IMAGE
from cluster.runtime.base import RunSpec, TaskRuntimeError
from cluster.runtime.id_map import has_group, has_user, is_host_root
from cluster.runtime.shim import rootfs, terminal
from cluster.runtime.shim.config import Mounts, TaskFiles
from cluster.runtime.shim.users import User, find_user
from cluster.volumes.plan import MountPoint

LAYER = "layer"
"""In a task's directory: what it changes of its file system."""
_NOBODY = 65534
"""User and group of tasks of image `host` that name none."""
_TASK_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
_MOUNTS = "mounts.json"
_USER = "user.json"
_HOSTNAME_LENGTH = 12
"""Docker: the first 12 characters of a container's id."""
_LOCALHOST = """\
127.0.0.1\tlocalhost
::1\tlocalhost ip6-localhost ip6-loopback
"""


def check(execution: RunSpec, hidden: Sequence[str]) -> None:
    """Check everything that can be checked before the start.

    hidden: what no task may see, each an absolute path.

    Raises:
        RuntimeFailure: it can never start as asked; the text says why, in Docker's words.
    """
    root = image_root(execution.image)
    if root:
        _check_no_overlap(Path(root), hidden)
    if not execution.arguments:
        raise TaskRuntimeError("No command specified")
    check_groups([root or "/"], execution.options.groups)
    directory = execution.working_directory or "/"
    search_path = dict(execution.environment).get("PATH", rootfs.DEFAULT_PATH)
    try:
        find_user([root or "/"], execution.user)
        rootfs.check_directory(root, directory)
        rootfs.find_command(
            root, execution.arguments[0], search_path=search_path, working_directory=directory
        )
    except rootfs.StartError as error:
        raise TaskRuntimeError(str(error)) from error


def image_root(image: str) -> str:
    """Return the directory that becomes the root; empty: the machine's own.

    Raises:
        RuntimeFailure: the image is neither `host` nor a directory.
    """
    if image == HOST_IMAGE:
        return ""
    path = Path(image)
    if not path.is_absolute() or not path.is_dir():
        raise TaskRuntimeError(f"No such image: {image}")
    return str(path.resolve())


def _check_no_overlap(image: Path, hidden: Sequence[str]) -> None:
    """Refuse an image that shares files with what is hidden, under whatever names."""
    for path in map(Path, hidden):
        if _is_in(path, image) or _is_in(image, path):
            raise TaskRuntimeError(
                f"{image} cannot be an image: it contains, or lies in, the node's own {path}"
            )


def _is_in(path: Path, directory: Path) -> bool:
    """Whether `directory` is `path` or above it; bind mounts give one directory several names."""
    return directory.exists() and any(
        above.exists() and above.samefile(directory) for above in (path, *path.parents)
    )


def user(execution: RunSpec) -> str:
    """Return who runs the task, as `RunSpec.user` says it; empty: the daemon's user."""
    if execution.user or execution.image != HOST_IMAGE:
        return execution.user
    return f"{_NOBODY}:{_NOBODY}" if is_host_root() and has_user(_NOBODY) else ""


def check_groups(layers: Sequence[str], groups: Sequence[str]) -> None:
    """Check additional groups, which a user namespace with a single ID would silently drop.

    Args:
        layers: Directories of the root file system, topmost first.
        groups: Names or IDs.

    Raises:
        RuntimeFailure: If a group is unknown, or is not mapped on this node.
    """
    try:
        gids = find_user(layers, "0:0", groups).groups if groups else ()
    except rootfs.StartError as error:
        raise TaskRuntimeError(str(error)) from error
    for gid in gids:
        if not has_group(gid):
            raise TaskRuntimeError(
                f"failed to add group {gid}: it is not mapped on this rootless node; "
                "install the package uidmap, add a range to /etc/subuid and /etc/subgid, and reboot"
            )


def pinned_user(directory: Path, layers: Sequence[str], name: str, groups: Sequence[str]) -> User:
    """Resolve a task's user once, so that every exec gets the identity of the first process.

    Args:
        directory: The task's directory, which stores the result.
        layers: Directories of the root file system, topmost first.
        name: `USER` or `USER:GROUP`.
        groups: Additional groups.

    Raises:
        RuntimeFailure: If the user or a group cannot be resolved.
    """
    record = directory / _USER
    with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
        return User(*msgspec.json.decode(record.read_bytes(), type=tuple[int, int, list[int], str]))
    try:
        found = find_user(layers, name, groups)
    except rootfs.StartError as error:
        raise TaskRuntimeError(str(error)) from error
    with contextlib.suppress(OSError):  # exec must work on a full disk
        record.write_bytes(msgspec.json.encode((found.uid, found.gid, found.groups, found.home)))
    return found


def console(execution: RunSpec) -> str:
    """Return what the task has besides its outputs (see `Launch`)."""
    if execution.options.has_tty:
        return terminal.TERMINAL
    return terminal.INPUT if execution.options.is_stdin_open else ""


def log_bytes_max(execution: RunSpec) -> str:
    """Return how much of the task's output is kept, as `Launch` has it."""
    driver = execution.log_driver
    return "0" if driver.name == "none" else str(driver.bytes_max or "")


def hostname(execution: RunSpec) -> str:
    """Return the host name that the task sees."""
    return execution.hostname or execution.task_id[:_HOSTNAME_LENGTH]


def etc_files(execution: RunSpec) -> dict[str, str]:
    """Return the files to bind into /etc, text by name; without a DNS server no resolv.conf."""
    hosts = [f"{address}\t{name}\n" for address, name in execution.init_hosts]
    files = {
        "hostname": f"{hostname(execution)}\n",
        "hosts": _LOCALHOST + "".join(hosts),
    }
    if execution.dns_servers:
        lines = [f"nameserver {server}" for server in execution.dns_servers]
        if execution.dns_search:
            lines.append(" ".join(["search", *execution.dns_search]))
        if execution.dns_options:
            lines.append(" ".join(["options", *execution.dns_options]))
        files["resolv.conf"] = "\n".join(lines) + "\n"
    return files


def save_mounts(directory: Path, mounts: Sequence[MountPoint]) -> None:
    """Write down, until the start, what the task whose directory it is mounts, in order."""
    (directory / _MOUNTS).write_bytes(msgspec.json.encode(mounts))


def load_mounts(directory: Path) -> Sequence[MountPoint]:
    """Return what `save_mounts` has written down."""
    try:
        return msgspec.json.decode((directory / _MOUNTS).read_bytes(), type=list[MountPoint])
    except FileNotFoundError:
        return ()


def shim_mounts(mounts: Sequence[MountPoint]) -> Mounts:
    """Return mounts as `Launch` has them."""
    return tuple((it.target, it.source, ",".join(it.options), *it.hidden) for it in mounts)


def shim_files(execution: RunSpec) -> TaskFiles:
    """Return secrets and configs as `Launch` has them."""
    return tuple((f.path, f.content, f.uid, f.gid, f.mode) for f in execution.files)


def signal_number(name: str) -> int:
    """Return the number of a signal given as `SIGTERM`, `TERM` or `15`; empty is SIGTERM.

    Raises:
        RuntimeFailure: there is no such signal.
    """
    upper = (name or "SIGTERM").upper()
    if upper.isdecimal() and int(upper) in signal.valid_signals():
        return int(upper)
    full = upper if upper.startswith("SIG") else f"SIG{upper}"
    if full not in signal.Signals.__members__:
        raise TaskRuntimeError(f"Invalid signal: {name}")
    return int(signal.Signals[full])


def is_task_id(task_id: str) -> bool:
    """Whether `task_id` can name a directory."""
    return _TASK_ID.fullmatch(task_id) is not None
