"""Defines the AppArmor profile of tasks, and keeps it loaded.

The kernel attaches a host profile to an unconfined process by the path that it executes, also in a
container. A process under this profile keeps it across execve instead.

Invariant: if AppArmor is enabled and `find_obstacle` finds none, no task and no exec process starts
without the profile.

Source: apparmor.d(5), apparmor_parser(8).
"""

import asyncio
import os
import shutil
import subprocess
from pathlib import Path

from cluster.linux.apparmor import PROFILE, profile_of
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.shim.layers import is_in_user_namespace

LOAD_TIMEOUT_S = 20.0
_PARSER = "apparmor_parser"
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
    """Return why a node to which AppArmor `applies` cannot load the profile, and the remedy."""
    if (own := profile_of(os.getpid())) != "unconfined":
        return f"the daemon itself runs under the profile {own!r}. Start it unconfined"
    if not os.path.exists(_LOADED):  # noqa: PTH110 - it also accepts a denied search
        return "securityfs is not mounted. Run `mount -t securityfs none /sys/kernel/security`"
    if _parser() is None:
        return "apparmor_parser is missing. Install the package apparmor"
    return ""


class ProfileLoader:
    """Loads the profile on first use, which replaces another release's, and after its removal."""

    def __init__(self) -> None:
        self._applies = applies()
        self._has_loaded = False
        self._loading = asyncio.Lock()

    async def ensure(self) -> bool:
        """Load the profile if necessary, and return whether new processes must enter it.

        Raises:
            TaskRuntimeError: If apparmor_parser fails.
            OSError: If it cannot be run, or the loaded profiles cannot be listed.
        """
        if not self._applies or find_obstacle():
            return False
        async with self._loading:
            if not self._has_loaded or not _is_loaded():
                await asyncio.to_thread(_load)
                self._has_loaded = True
        return True


def _parser() -> str | None:
    return shutil.which(_PARSER, path=f"/usr/sbin:/sbin:{os.environ.get('PATH', os.defpath)}")


def _is_loaded() -> bool:
    return f"\n{PROFILE} (".encode() in b"\n" + _LOADED.read_bytes()


def _load() -> None:
    command = [_parser() or _PARSER, "--replace", "--skip-cache"]
    failure = f"failed to load the AppArmor profile {PROFILE}"
    try:
        subprocess.run(
            command, input=_TEXT, text=True, capture_output=True, check=True, timeout=LOAD_TIMEOUT_S
        )
    except subprocess.CalledProcessError as error:
        raise TaskRuntimeError(f"{failure}: {error.stderr.strip()}") from error
    except subprocess.TimeoutExpired as error:
        raise TaskRuntimeError(f"{failure}: timed out after {LOAD_TIMEOUT_S:g} s") from error
