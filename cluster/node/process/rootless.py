"""Gives an ordinary user's daemon the namespaces that it needs (as rootless Docker does).

| namespace | who is in it |
|---|---|
| user, mount | the daemon, its tasks, everything that they mount |
| network | the node: sandboxes, networks, and a way out by pasta(1) |

A process that only sleeps holds them, so that tasks run on when the daemon ends and the next daemon
finds them; it ends with the daemon of a node that is in no cluster. The daemon itself stays in the
machine's network, where it reaches the other nodes as any program does; it makes all else in the
node's (`NodeConfig.node_namespace`), and keeps the way out (`way_out`).

Source: user_namespaces(7), unshare(1), nsenter(1), pasta(1).
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn, TextIO

from cluster.linux.user_namespace import user_namespace
from cluster.model.errors import FailedPreconditionError
from dataplane.kernel.netns import delete_namespace
from dataplane.kernel.preflight import user_namespace_trouble

logger = logging.getLogger(__name__)

HOLDER_FILE = "namespaces.pid"
"""In the run directory; locked by the process whose pid it has."""
NODE_FILE = "node"
"""Beside it: the node's network namespace, for who is in the mount namespace."""
CHECK_S = 1.0
"""Between two looks whether somebody holds them."""
_START_S_MAX = 10.0
_POLL_S = 0.01
_NEEDED = 1 << 12 | 1 << 21
"""CAP_NET_ADMIN and CAP_SYS_ADMIN (linux/capability.h)."""
_HOLD = 'mount --bind /proc/self/ns/net "$0" && exec sleep infinity'


def has_capabilities() -> bool:
    """Return whether this process may make a node where it is."""
    status = Path("/proc/self/status").read_text()
    found = next(line for line in status.splitlines() if line.startswith("CapEff:"))
    return int(found.split()[1], 16) & _NEEDED == _NEEDED


def enter(run_root: Path, command: Sequence[str]) -> NoReturn:
    """Replace this process by `command` in this user's namespaces, which are made if need be.

    command: gets the path of the node's network namespace as its last argument.

    Raises:
        FailedPrecondition: this machine does not let an ordinary user have them, or lacks pasta.
        OSError: the run directory cannot be had, or a program is missing.
    """
    if shutil.which("pasta") is None:
        raise FailedPreconditionError("tasks reach the network by pasta: install the package passt")
    run_root.mkdir(mode=0o700, parents=True, exist_ok=True)
    node = run_root.resolve() / NODE_FILE
    with (run_root / HOLDER_FILE).open("a+") as file:
        holder = _find_holder(file) or _start_holder(file, node)
    into = ["nsenter", "--target", str(holder), "--user", "--mount", "--preserve-credentials"]
    os.execvp(into[0], [*into, "env", f"--chdir={working_directory()}", *command, str(node)])  # noqa: S606


async def keep(run_root: Path) -> None:
    """Let another process hold the namespaces when theirs has ended, until cancelled; from inside.

    Else the next daemon would make new ones, and reach none of the tasks.
    """
    while True:
        await asyncio.sleep(CHECK_S)
        try:
            await asyncio.to_thread(_hold_again, run_root)
        except (OSError, FailedPreconditionError) as error:
            logger.warning("nobody holds this node's namespaces, will retry: error=%s", error)


def _hold_again(run_root: Path) -> None:
    with (run_root / HOLDER_FILE).open("a+") as file:
        if not _find_holder(file):
            logger.warning("the process that held this node's namespaces was killed: replacing it")
            _hold(file, ["nsenter", f"--net={run_root.resolve() / NODE_FILE}", "sleep", "infinity"])


def release(run_root: Path) -> None:
    """End what holds the namespaces, from inside: nothing is left that runs in them."""
    delete_namespace(run_root / NODE_FILE)  # pasta ends with it
    with (run_root / HOLDER_FILE).open("a+") as file:
        if holder := _find_holder(file):
            os.kill(holder, signal.SIGTERM)


def working_directory() -> str:
    """Return where relative paths begin; `/` where this user may not be, as after su(1)."""
    try:
        directory = str(Path.cwd())
    except FileNotFoundError:
        return "/"
    return directory if os.access(directory, os.X_OK) else "/"


def _find_holder(file: TextIO) -> int:
    """Return the pid of the process that holds the namespaces; 0: there is none."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.seek(0)
        return int(file.read())
    return 0


def _start_holder(file: TextIO, node: Path) -> int:
    """Make the namespaces and start the process that holds them; return its pid.

    node: where the network namespace is mounted.
    """
    if problem := user_namespace_trouble():
        raise FailedPreconditionError(problem)
    remove_stale_files(node.parent)
    node.touch(mode=0o600)
    namespaces = ["unshare", *user_namespace(), "--mount", "--net", "--propagation", "slave"]
    return _hold(file, [*namespaces, "sh", "-c", _HOLD, str(node)])


def remove_stale_files(run_root: Path) -> None:
    """Remove by what the next daemon would find processes and networks of earlier namespaces.

    It reaches none of them. The sidecars, which run as other users, may live on; they end with
    this, and so does pasta.
    """
    for path in (run_root / NODE_FILE, *run_root.glob("*.sock")):
        path.unlink(missing_ok=True)
    shutil.rmtree(run_root / "netns", ignore_errors=True)


def _hold(file: TextIO, command: Sequence[str]) -> int:
    """Start what becomes the process that holds the namespaces and the locked file.

    Returns its pid once it does.
    """
    holder = subprocess.Popen(
        command,
        cwd="/",
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        pass_fds=[file.fileno()],
    )
    deadline = time.monotonic() + _START_S_MAX
    while Path(f"/proc/{holder.pid}/comm").read_text().strip() != "sleep":
        if holder.poll() is not None or time.monotonic() > deadline:
            holder.kill()
            raise FailedPreconditionError("the namespaces of this user's node cannot be made")
        time.sleep(_POLL_S)
    file.truncate(0)
    file.write(str(holder.pid))
    file.flush()
    return holder.pid
