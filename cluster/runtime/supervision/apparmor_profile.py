"""Defines the AppArmor profile of tasks, and keeps it loaded.

The kernel attaches a host profile to an unconfined process by the path that it executes, also in a
container. A process under this profile keeps it across execve instead.

Invariant: if AppArmor `applies` and `find_obstacle` finds none, no task starts without the profile,
and no exec process in a task that has it. Docker also refuses a container if apparmor_parser fails,
but runs it unconfined if that program is missing. Our deb depends on it instead.

Source: apparmor.d(5), apparmor_parser(8).
"""

import asyncio
import logging
import os
import shutil
import subprocess
from pathlib import Path

from cluster.linux.apparmor import PROFILE, profile_of
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.shim.layers import is_in_user_namespace

logger = logging.getLogger(__name__)

LOAD_TIMEOUT_S = 20.0
_PARSER = "apparmor_parser"
_REMEDY = "Install or reinstall the package apparmor (SUSE: apparmor-parser, apparmor-abstractions)"
_LOADED = Path("/sys/kernel/security/apparmor/profiles")
_TEXT = f"""\
# Under a later ABI, each new kind of rule would deny what tasks can do today.
abi <abi/3.0>,

profile {PROFILE} flags=(attach_disconnected, mediate_deleted) {{
  # This includes `ix`: every program inherits the profile.
  file,

  # Namespaces, capabilities and seccomp limit these. crun and the task's setup need the mounts.
  capability,
  network,
  unix,
  dbus,
  signal,
  mount,
  remount,
  umount,
  pivot_root,

  ptrace (read, readby, tracedby),
  ptrace (trace) peer={PROFILE},
  # An exec server enters the profile again for each command.
  change_profile -> {PROFILE},

  # These are also masked or read-only.
  deny /proc/{{kcore,sysrq-trigger}} rw,
  deny /proc/sys/kernel/{{core_pattern,hotplug,modprobe,poweroff_cmd}} w,
  deny /sys/kernel/uevent_helper w,
  deny /sys/{{firmware,kernel/security}}/** w,
}}
"""


def applies() -> bool:
    """Return whether AppArmor is enabled, and this process is in the host's user namespace."""
    return bool(profile_of(os.getpid())) and not is_in_user_namespace()


def find_obstacle() -> str:
    """Return why a node to which AppArmor `applies` cannot manage profiles, and the remedy.

    Such a node usually runs in a container. As with containerd, tasks start without the profile.
    """
    if (own := profile_of(os.getpid())) != "unconfined":
        return f"the daemon itself runs under the profile {own!r}. Start it unconfined"
    if not os.path.exists(_LOADED):  # noqa: PTH110 - it also accepts a denied search
        return "securityfs is not mounted. Run `mount -t securityfs none /sys/kernel/security`"
    return ""


def find_parser_error() -> str:
    """Return why the profile cannot be compiled, and the remedy. This blocks, and loads nothing."""
    return _run_parser("--skip-kernel-load")


class ProfileLoader:
    """Loads the profile on first use, which replaces another release's, and after its removal."""

    def __init__(self) -> None:
        self._applies = applies()
        self._has_loaded = False
        self._loading = asyncio.Lock()

    async def ensure(self) -> bool:
        """Load the profile if necessary, and return whether a new task must enter it.

        Raises:
            TaskRuntimeError: If the profile is not loaded, and apparmor_parser is missing or fails.
            OSError: If the loaded profiles cannot be listed.
        """
        if not self._applies or find_obstacle():
            return False
        async with self._loading:
            if not self._has_loaded or not _is_loaded():
                await asyncio.to_thread(_load)
                self._has_loaded = True
        return True

    async def ensure_for_exec(self) -> bool:
        """Like `ensure`, but return false if the profile cannot be loaded.

        No task has the profile then. A refusal would only fail the health checks of running ones.
        """
        try:
            return await self.ensure()
        except TaskRuntimeError:
            return False


def _is_loaded() -> bool:
    return f"\n{PROFILE} (".encode() in b"\n" + _LOADED.read_bytes()


def _load() -> None:
    if error := _run_parser("--replace"):
        if not _is_loaded():
            raise TaskRuntimeError(f"failed to load the AppArmor profile {PROFILE}: {error}")
        logger.warning("failed to replace the AppArmor profile, which stays: error=%r", error)


def _run_parser(action: str) -> str:
    """Pass the profile to apparmor_parser. Return the cause of a failure with the remedy, or ""."""
    parser = shutil.which(_PARSER, path=f"/usr/sbin:/sbin:{os.environ.get('PATH', os.defpath)}")
    if parser is None:
        return f"apparmor_parser is missing. {_REMEDY}"
    command = [parser, action, "--skip-cache"]
    try:
        subprocess.run(
            command, input=_TEXT, text=True, capture_output=True, check=True, timeout=LOAD_TIMEOUT_S
        )
    except subprocess.CalledProcessError as error:
        return f"apparmor_parser failed: {error.stderr.strip().rstrip('.')}. {_REMEDY}"
    except subprocess.TimeoutExpired:
        return f"apparmor_parser timed out after {LOAD_TIMEOUT_S:g} s. Check the host's load"
    except OSError as error:
        return f"failed to run apparmor_parser: {error}. {_REMEDY}"
    return ""
