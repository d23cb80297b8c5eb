"""Validates a task before it starts, and derives its user, /etc files and shim parameters.

Used by `supervised` and the task drivers. It reads the file system, but writes only to the task's
directory.
"""

import contextlib
import os
import re
import socket
import zlib
from collections.abc import Sequence
from pathlib import Path

import msgspec

from cluster.linux.damage import DamagedFileError
from cluster.linux.state_version import encode_json, read_json
from cluster.model.container import HOST_IMAGE, MountKind, find_signal
from cluster.model.ids import TaskId
from cluster.model.syntax.log_forwarding import (
    FORWARDING_OPTIONS,
    log_tag,
    syslog_facility,
    syslog_receiver,
)
from cluster.model.task import Reason, container_id
from cluster.runtime.base import RunSpec, TaskRuntimeError
from cluster.runtime.id_map import has_group, has_user, is_host_root
from cluster.runtime.shim import rootfs, terminal
from cluster.runtime.shim.config import LogForwarding, Mounts, TaskFiles
from cluster.runtime.shim.log_forwarder import JOURNAL, journal_field
from cluster.runtime.shim.users import User, find_user
from cluster.runtime.start_errors import error_reason
from cluster.volumes.plan import MountPoint

LAYER = "layer"
"""Subdirectory of the task's directory that holds its writable layer."""
JOURNAL_SOCKET = "/run/systemd/journal/socket"
_OOM_ABOVE_DAEMON = 100
"""The least distance between the OOM score adjustments of the daemon and of a task."""
_OOM_WITHOUT_DATA = 800
"""Added for a task without data. It outweighs 80% of the host's memory."""
_APP_NAME_CHARS_MAX = 48
"""RFC 5424, section 6."""
_OOM_SCORE_MAX = 1000
_NOBODY = 65534
"""Default UID and GID of `host` tasks."""
_TASK_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
_MOUNTS = "mounts.json"
_USER = "user.json"
_HOSTNAME_LENGTH = 12
"""Length of the task ID prefix that is the default hostname, as in Docker."""
_RESOLV_CONF_BYTES_MAX = 1 << 16
_STANDARD_HOSTS = """\
127.0.0.1\tlocalhost
::1\tlocalhost ip6-localhost ip6-loopback
fe00::0\tip6-localnet
ff00::0\tip6-mcastprefix
ff02::1\tip6-allnodes
ff02::2\tip6-allrouters
"""


class _UserFile(msgspec.Struct):
    user: tuple[int, int, list[int], str]


class _MountsFile(msgspec.Struct):
    mounts: Sequence[MountPoint]


def checked_paths(run_spec: RunSpec) -> list[str]:
    """Return the host paths that `check` may access for a task that has no container image."""
    if run_spec.image != HOST_IMAGE:
        return [run_spec.image]
    directory = Path("/", run_spec.working_directory)
    command = run_spec.arguments[0] if run_spec.arguments else ""
    search_path = dict(run_spec.environment).get("PATH", rootfs.DEFAULT_PATH)
    places = [""] if "/" in command else search_path.split(":")
    return [str(directory), *(str(directory / place / command) for place in places)]


def check(run_spec: RunSpec, hidden: Sequence[str], unresponsive: Sequence[str] = ()) -> None:
    """Check that a task without a container image can start.

    Such a task runs from the host's file system or from a plain directory. Its root directory,
    command, user and working directory are checked.

    Args:
        run_spec: The task.
        hidden: Absolute host paths that no task may see.
        unresponsive: Mount points that must not be accessed.

    Raises:
        TaskRuntimeError: If the task cannot start. The message matches Docker's where possible.
    """
    root = image_root(run_spec.image)
    if root:
        if not Path(root).is_absolute() or not Path(root).is_dir():
            raise TaskRuntimeError(f"No such image: {root}", Reason.IMAGE)
        _check_no_overlap(Path(root).resolve(), hidden, unresponsive)
    if not run_spec.arguments:
        raise TaskRuntimeError("No command specified", Reason.NO_COMMAND)
    check_groups([root or "/"], run_spec.options.groups)
    directory = run_spec.working_directory or "/"
    search_path = dict(run_spec.environment).get("PATH", rootfs.DEFAULT_PATH)
    try:
        find_user([root or "/"], run_spec.user)
        rootfs.check_directory(root, directory)
        rootfs.find_command(
            root, run_spec.arguments[0], search_path=search_path, working_directory=directory
        )
    except rootfs.StartError as error:
        raise TaskRuntimeError(str(error), error_reason(error)) from error


def image_root(image: str) -> str:
    """Return the root directory for a task whose image is given as a directory path.

    For the special image `host`, which means the host's own file system, the result is an empty
    string. The directory is not accessed, because its file system may hang.
    """
    return "" if image == HOST_IMAGE else image


def _check_no_overlap(image: Path, hidden: Sequence[str], unresponsive: Sequence[str]) -> None:
    """Reject a directory image that overlaps a hidden path, even through a bind mount."""
    for path in map(Path, hidden):
        hung = min(filter(path.is_relative_to, unresponsive), key=len, default=None)
        if hung is None:
            overlaps = _is_in(path, image) or _is_in(image, path)
        else:  # the image responds, so it can only contain that mount
            overlaps = _is_in(Path(hung).parent, image)
        if overlaps:
            raise TaskRuntimeError(
                f"invalid image directory {image}: it overlaps the node's private path {path}"
            )


def _is_in(path: Path, directory: Path) -> bool:
    """Return whether `path` is in `directory`, comparing inodes to detect bind mounts."""
    # Unlike `Path.exists`, this accepts a path that a rootless daemon may not search.
    reachable = filter(os.path.exists, (path, *path.parents))
    return os.path.exists(directory) and any(map(directory.samefile, reachable))  # noqa: PTH110


def user(run_spec: RunSpec) -> str:
    """Return the user (`name`, `uid` or `uid:gid`) for a task that has no container image.

    A task that runs on the host's file system (image `host`) defaults to `nobody` where possible.
    An empty result means the daemon's user.
    """
    if run_spec.user or run_spec.image != HOST_IMAGE:
        return run_spec.user
    return f"{_NOBODY}:{_NOBODY}" if is_host_root() and has_user(_NOBODY) else ""


def check_groups(layers: Sequence[str], groups: Sequence[str]) -> None:
    """Check that a task's supplementary groups exist and can be used on this node.

    On a rootless node, the user namespace may map only one group ID. Without this check, the task
    would silently start without its other groups.

    Args:
        layers: Directories of the root file system, topmost first.
        groups: Names or IDs.

    Raises:
        TaskRuntimeError: If a group is unknown, or is not mapped on this node.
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
    """Look up a task's UID and groups on the first call, and return the saved result afterward.

    `docker exec` commands thus get the same identity as the task's main process.

    Args:
        directory: The task's directory, which stores the result.
        layers: Directories of the root file system, topmost first.
        name: `USER` or `USER:GROUP`.
        groups: Additional groups.

    Raises:
        TaskRuntimeError: If the user or a group cannot be resolved.
    """
    record = directory / _USER
    with contextlib.suppress(DamagedFileError):
        return User(*read_json(record, _UserFile).user)
    try:
        found = find_user(layers, name, groups)
    except rootfs.StartError as error:
        raise TaskRuntimeError(str(error)) from error
    with contextlib.suppress(OSError):  # exec must work on a full disk
        record.write_bytes(encode_json(_UserFile((found.uid, found.gid, found.groups, found.home))))
    return found


def oom_score_adjustment(run_spec: RunSpec, proc: Path = Path("/proc")) -> int:
    """Return a task's own adjustment, or else one that makes the kernel kill tasks with data last.

    The defaults are never negative. Otherwise, a database that outgrows the host would make the
    kernel kill SSH sessions and the host's services, which are at 0, before the database.
    """
    if run_spec.options.oom_score_adjustment:
        return run_spec.options.oom_score_adjustment
    with_data = max(0, int((proc / "self/oom_score_adj").read_bytes()) + _OOM_ABOVE_DAEMON)
    return min(_OOM_SCORE_MAX, with_data + (0 if _has_data(run_spec) else _OOM_WITHOUT_DATA))


def _has_data(run_spec: RunSpec) -> bool:
    if run_spec.is_standalone:
        return any(it.kind is not MountKind.TMPFS and not it.is_read_only for it in run_spec.mounts)
    return bool(run_spec.bound_targets or run_spec.kept_volumes)


def console(run_spec: RunSpec) -> str:
    """Return the kind of standard input that a task needs, for `ShimConfig.console`.

    The result is `terminal` for a TTY, `input` for a pipe that stays open, or empty for no input.
    """
    if run_spec.options.has_tty:
        return terminal.TERMINAL
    return terminal.INPUT if run_spec.options.is_stdin_open else ""


def log_bytes_max(run_spec: RunSpec) -> str:
    """Return the size limit of a task's log in bytes, as a decimal string.

    `0` means that logging is disabled, and an empty string selects the default limit.
    """
    driver = run_spec.log_driver
    return "0" if driver.name == "none" else str(driver.bytes_max or "")


def log_forwarding(run_spec: RunSpec) -> LogForwarding | None:
    """Return where and how the shim forwards a task's log, or None if its driver does not."""
    driver, options = run_spec.log_driver.name, dict(run_spec.log_driver.options)
    if driver not in FORWARDING_OPTIONS:
        return None
    full_id, name, image = container_id(TaskId(run_spec.task_id)), run_spec.name, run_spec.image
    known = {"ID": full_id[:12], "FullID": full_id, "Name": name, "ImageName": image}
    tag = log_tag(options, known | {"DaemonName": "hivewire"})
    if driver == "journald":
        fields = {
            "CONTAINER_ID": known["ID"],
            "CONTAINER_ID_FULL": full_id,
            "CONTAINER_NAME": name,
            "CONTAINER_TAG": tag,
            "IMAGE_NAME": image,
            "SYSLOG_IDENTIFIER": tag,
        }
        encoded = b"".join(journal_field(key, value.encode()) for key, value in fields.items())
        return ("unixgram", JOURNAL_SOCKET, 0), JOURNAL, 0, encoded
    style, host = options.get("syslog-format", ""), socket.gethostname()
    rfc5424 = f"{host} {tag[-_APP_NAME_CHARS_MAX:]} - - -"  # a name's end tells its replicas apart
    origin = {"": f"{tag}:", "rfc3164": f"{host} {tag}:"}.get(style, rfc5424)
    return syslog_receiver(options), style, syslog_facility(options), origin.encode()


def hostname(run_spec: RunSpec) -> str:
    """Return the task's hostname, which defaults to a prefix of its ID."""
    return run_spec.hostname or run_spec.task_id[:_HOSTNAME_LENGTH]


def etc_files(run_spec: RunSpec) -> dict[str, str]:
    """Return the contents of the files to bind into /etc, by file name.

    `resolv.conf` is omitted if the task has no DNS server.
    """
    hosts = [f"{address}\t{_names(name, run_spec)}\n" for address, name in run_spec.init_hosts]
    files = {
        "hostname": f"{hostname(run_spec)}\n",
        "hosts": _STANDARD_HOSTS + "".join(hosts),
    }
    if run_spec.dns_servers:
        lines = [f"nameserver {server}" for server in run_spec.dns_servers]
        if run_spec.dns_search:
            lines.append(" ".join(["search", *run_spec.dns_search]))
        if run_spec.dns_options:
            lines.append(" ".join(["options", *run_spec.dns_options]))
        files["resolv.conf"] = _with_checksum("\n".join(lines) + "\n")
    return files


def _names(name: str, run_spec: RunSpec) -> str:
    """Return the names of a line of /etc/hosts, which include the short form of the hostname.

    Erlang, for example, does not start unless the output of `hostname -s` resolves.
    """
    short_name, has_domain, _ = name.partition(".")
    return f"{name} {short_name}" if has_domain and name == hostname(run_spec) else name


def _with_checksum(settings: str) -> str:
    checksum = zlib.crc32(settings.encode())
    return f"# hivewire updates this file until it is edited ({checksum:08x}).\n{settings}"


def update_resolv_conf(directory: Path, run_spec: RunSpec) -> None:
    """Rewrite a task's resolv.conf in place, because it is mounted. An edited one is kept."""
    wanted = etc_files(run_spec).get("resolv.conf")
    flags = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK  # the task may hold a lease on the file
    with (
        contextlib.suppress(OSError),
        os.fdopen(os.open(directory / "resolv.conf", flags), "r+b") as file,
    ):
        found = file.read(_RESOLV_CONF_BYTES_MAX).decode(errors="replace")
        is_unedited = found == _with_checksum(found.partition("\n")[2])
        if wanted and wanted != found and is_unedited:
            file.seek(0)
            file.write(wanted.encode())
            file.truncate()


def save_mounts(directory: Path, mounts: Sequence[MountPoint]) -> None:
    """Store the ordered mounts of a prepared task in its directory, for use when it starts."""
    (directory / _MOUNTS).write_bytes(encode_json(_MountsFile(mounts)))


def load_mounts(directory: Path) -> Sequence[MountPoint]:
    """Return the mounts that `save_mounts` stored, or an empty sequence if there are none."""
    try:
        return msgspec.json.decode((directory / _MOUNTS).read_bytes(), type=_MountsFile).mounts
    except FileNotFoundError:
        return ()


def intact_mounts(directory: Path) -> Sequence[MountPoint]:
    """Like `load_mounts`, but empty if the file is damaged. A running task must still be served."""
    with contextlib.suppress(DamagedFileError):
        return read_json(directory / _MOUNTS, _MountsFile).mounts
    return ()


def device_groups(run_spec: RunSpec, directory: Path) -> list[int]:
    """Return the supplementary groups that a prepared task gets for its devices."""
    mounts = intact_mounts(directory) if run_spec.options.devices else ()
    return sorted({it.device.group for it in mounts if it.device and it.device.group})


def shim_mounts(mounts: Sequence[MountPoint]) -> Mounts:
    """Convert mounts to the plain tuples that are sent to the task's supervisor process (shim)."""
    return tuple((it.target, it.source, ",".join(it.options), *it.hidden) for it in mounts)


def shim_files(run_spec: RunSpec) -> TaskFiles:
    """Convert a task's secrets and configs to plain tuples for its supervisor process (shim)."""
    return tuple((f.path, f.content, f.uid, f.gid, f.mode) for f in run_spec.files)


def signal_number(name: str) -> int:
    """Return the number of a signal such as `SIGTERM`, `TERM` or `15`. An empty name means SIGTERM.

    Raises:
        TaskRuntimeError: If the signal is unknown.
    """
    if (number := find_signal(name or "SIGTERM")) is None:
        raise TaskRuntimeError(f"Invalid signal: {name}")
    return number


def is_task_id(task_id: str) -> bool:
    """Return whether `task_id` is safe to use as a directory name."""
    return _TASK_ID.fullmatch(task_id) is not None
