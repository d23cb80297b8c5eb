"""Creates and removes the cgroups of tasks, with cgroup v1 or v2, and detects OOM kills.

A task's command joins its cgroups by itself (`cluster.runtime.shim.isolation`). On a hybrid host,
the v1 controllers are used, below the daemon's own cgroup. In v2, only cgroups without processes
can delegate controllers, so tasks are placed below the root instead of below the daemon.

Device access is restricted independently of the limits, in whichever hierarchy accepts the policy
of `devices`. docs/security/defenses.md describes nodes on which none does.

Invariant: without a writable hierarchy, tasks still run, but without limits. `Cgroups.detect` then
logs a warning.

Source: the kernel's admin-guide/cgroup-v1 and cgroup-v2.
"""

import contextlib
import logging
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, assert_never

from cluster.runtime import devices
from cluster.volumes.plan import DeviceGrant

logger = logging.getLogger(__name__)

MOUNT_POINT = Path("/sys/fs/cgroup")
OWN_GROUPS = Path("/proc/self/cgroup")
PARENT = "hivewire"
"""Name of the parent cgroup of all tasks on this host."""
CONTROLLERS = ("memory", "cpu", "pids")
UNLIMITED_CONTROLLERS = ("cpuacct", "cpuset", "freezer")
"""Cgroup v1 controllers in which each task gets a cgroup, although no limit is set there.

The JVM ignores a container's memory and CPU limits unless it also finds `cpuacct` and `cpuset`.
Exports pause tasks with `freezer`.
"""
DEFAULT_PIDS_MIN, DEFAULT_PIDS_MAX = 2048, 32_768
TASKS_PIDS_RATIO = 0.75
"""Fraction of the host's PIDs that all tasks together may use. The daemon needs threads too."""
KERNEL_SETTINGS = Path("/proc/sys/kernel")
REMOVE_ATTEMPTS = 50
REMOVE_PAUSE_S = 0.01
_PERIOD_US = 100_000
"""Docker's period for CPU quotas."""
_QUOTA_US_MIN, _QUOTA_US_MAX = 1000, 2**44 - 1
"""The quotas that the kernel accepts. Swarm admits a tenth of the minimum, and has no maximum."""


@dataclass(frozen=True, slots=True)
class Cgroups:
    """The cgroup hierarchies in which this node creates the cgroups of its tasks."""

    version: Literal[0, 1, 2]
    """The cgroup version, or 0 if no hierarchy is writable."""
    parents: tuple[Path, ...] = ()
    """Directories that get one cgroup per task: one per controller in v1, a single one in v2."""
    device_parent: Path | None = None
    """Directory under which each task gets a cgroup that restricts its access to devices.

    It may also be listed in `parents`. None if this node cannot create such cgroups.
    """
    unlimited_parents: tuple[Path, ...] = ()
    """Directories under which each task gets a cgroup of the `UNLIMITED_CONTROLLERS`."""

    def members_files(self, name: str) -> tuple[str, ...]:
        """Return the control files that a process writes to in order to join task `name`'s cgroups.

        These are `cgroup.procs` files with cgroup v2, and `tasks` files with cgroup v1. A `tasks`
        file moves only one thread, so the process must be single-threaded. It is preferred because
        a write to `cgroup.procs` blocks all forks on the host for several milliseconds per cgroup.
        """
        file = "tasks" if self.version == 1 else "cgroup.procs"
        files = {parent: parent / name / file for parent in self.parents}
        # A task may lack these cgroups.
        for parent in (self.device_parent, *self.unlimited_parents):
            if parent and (group := parent / name).exists():
                is_v1 = (group / "tasks").exists()
                files[parent] = group / ("tasks" if is_v1 else "cgroup.procs")
        return tuple(map(str, files.values()))

    @classmethod
    def detect(cls, mount_point: Path = MOUNT_POINT, own_groups: Path = OWN_GROUPS) -> Cgroups:
        """Detect the cgroup hierarchies that this process can write to, preferring v2."""
        device_parent = _detect_device_parent(mount_point, own_groups)
        for attempt in (_detect_unified, _detect_by_controller):
            with contextlib.suppress(OSError):
                found = attempt(mount_point, own_groups)
                if found and all(os.access(parent, os.W_OK) for parent in found.parents):
                    return replace(found, device_parent=device_parent)
        logger.warning("no writable cgroups: tasks run without memory, cpu and pids limits")
        return cls(0, device_parent=device_parent)

    def create(
        self,
        name: str,
        *,
        memory_bytes_max: int,
        nano_cpus_max: int,
        pids_max: int,
        granted: Sequence[DeviceGrant] = (),
    ) -> None:
        """Create the cgroups of a task and set their limits.

        Args:
            name: Name of the cgroups, which is the task ID.
            memory_bytes_max: Memory limit, or 0 for none.
            nano_cpus_max: CPU limit in billionths of a CPU, or 0 for none.
            pids_max: Limit on processes and threads, or 0 for `default_pids_max`.
            granted: The devices that the task may open besides the default ones.

        Raises:
            OSError: If the kernel rejects a limit or the device policy. Cgroups may be left behind.
        """
        for group in self._groups(name):
            _make_group(group)
            limits = self._limits(memory_bytes_max, nano_cpus_max)
            for file, value in {**limits, "pids.max": str(pids_max or default_pids_max())}.items():
                path = group / file
                if path.exists():
                    path.write_text(value)
            if (all_tasks := group.parent / "pids.max").exists():
                all_tasks.write_text(str(int(_host_pids_max() * TASKS_PIDS_RATIO)))
        if self.device_parent:
            devices.restrict(self.device_parent / name, granted)

    def is_out_of_memory(self, name: str) -> bool:
        """Return whether the OOM killer has killed a process of task `name`, for any shortage."""
        file = "memory.events" if self.version == 2 else "memory.oom_control"  # noqa: PLR2004
        return self._has_event(name, file, "oom_kill")

    def has_reached_memory_limit(self, name: str) -> bool:
        """Return whether task `name` has run into its own memory limit.

        Cgroup v1 also counts it if the kernel could then reclaim the task's page cache.
        """
        if self.version == 2:  # noqa: PLR2004
            return self._has_event(name, "memory.events", "oom")
        for file in ("memory.failcnt", "memory.memsw.failcnt"):
            with contextlib.suppress(OSError):
                if int(self.read(name, file)):
                    return True
        return False

    def memory_group(
        self, mount_point: Path = MOUNT_POINT, own_groups: Path = OWN_GROUPS
    ) -> Path | None:
        """Return the memory cgroup around all tasks, which may be the daemon's own, or None."""
        candidates = [*self.parents]
        with contextlib.suppress(OSError):
            candidates += _own_v1_groups(mount_point, own_groups, ["memory"])
            own = mount_point / own_groups.read_text().rpartition("0::/")[2].strip()
            candidates += (it for it in (own, *own.parents) if it.is_relative_to(mount_point))
        return next((it for it in candidates if os.access(it / "memory.stat", os.R_OK)), None)

    def _has_event(self, name: str, file: str, event: str) -> bool:
        try:
            counts = dict(line.split() for line in self.read(name, file).splitlines())
        except OSError:
            return False
        return counts.get(event, "0") != "0"

    def read(self, name: str, file: str) -> str:
        """Return a control file of task `name`, from the first of its cgroups that has the file.

        Raises:
            OSError: If none has it (`FileNotFoundError`), or the cgroup is being removed.
        """
        for parent in (*self.parents, *self.unlimited_parents):
            with contextlib.suppress(FileNotFoundError):
                return Path(f"{parent}/{name}/{file}").read_bytes().decode()
        raise FileNotFoundError(file)

    def remove(self, name: str) -> None:
        """Remove the cgroups of task `name`, whose processes have exited. May block briefly."""
        for group in self._groups(name):
            for _ in range(REMOVE_ATTEMPTS):
                try:
                    group.rmdir()
                except FileNotFoundError:
                    break
                except OSError:  # exited processes remain cgroup members for a short time
                    time.sleep(REMOVE_PAUSE_S)
                else:
                    break

    def _groups(self, name: str) -> list[Path]:
        parents = dict.fromkeys((*self.parents, self.device_parent, *self.unlimited_parents))
        return [parent / name for parent in parents if parent]

    def _limits(self, memory_bytes_max: int, nano_cpus_max: int) -> dict[str, str]:
        """Return the value for each cgroup file, in the order in which they must be written."""
        memory = str(memory_bytes_max)
        quota_us = nano_cpus_max * _PERIOD_US // 1_000_000_000
        quota = str(min(max(quota_us, _QUOTA_US_MIN), _QUOTA_US_MAX))
        limits: dict[str, str] = {}
        match self.version:
            case 0:
                pass
            case 1:
                if memory_bytes_max:
                    limits |= {
                        "memory.limit_in_bytes": memory,
                        "memory.memsw.limit_in_bytes": str(2 * memory_bytes_max),
                    }
                if nano_cpus_max:
                    limits |= {"cpu.cfs_period_us": str(_PERIOD_US), "cpu.cfs_quota_us": quota}
            case 2:
                if memory_bytes_max:
                    limits |= {"memory.max": memory, "memory.swap.max": memory}
                if nano_cpus_max:
                    limits["cpu.max"] = f"{quota} {_PERIOD_US}"
            case _:
                assert_never(self.version)
        return limits


def default_pids_max(settings: Path = KERNEL_SETTINGS) -> int:
    """Return a task's default PID limit: a quarter of the host's limit, within fixed bounds."""
    return min(max(DEFAULT_PIDS_MIN, _host_pids_max(settings) // 4), DEFAULT_PIDS_MAX)


def _host_pids_max(settings: Path = KERNEL_SETTINGS) -> int:
    return min(int((settings / name).read_text()) for name in ("pid_max", "threads-max"))


def _detect_unified(mount_point: Path, own_groups: Path) -> Cgroups | None:  # noqa: ARG001
    for root in (mount_point, mount_point / "unified"):
        controllers = root / "cgroup.controllers"
        available = controllers.read_text().split() if controllers.exists() else []
        if set(CONTROLLERS) <= set(available):
            # No limit is set with `io`. It only counts each task's block I/O.
            requested = " ".join(f"+{it}" for it in (*CONTROLLERS, "io") if it in available)
            (root / "cgroup.subtree_control").write_text(requested)
            parent = root / PARENT
            parent.mkdir(exist_ok=True)
            (parent / "cgroup.subtree_control").write_text(requested)
            return Cgroups(2, (parent,))
    return None


def _detect_by_controller(mount_point: Path, own_groups: Path) -> Cgroups | None:
    parents = sorted(base / PARENT for base in _own_v1_groups(mount_point, own_groups, CONTROLLERS))
    for parent in parents:
        parent.mkdir(exist_ok=True)
    unlimited: list[Path] = []
    for base in sorted(_own_v1_groups(mount_point, own_groups, UNLIMITED_CONTROLLERS)):
        with contextlib.suppress(OSError):
            _make_group(base / PARENT)
            if os.access(base / PARENT, os.W_OK):
                unlimited.append(base / PARENT)
    return Cgroups(1, tuple(parents), unlimited_parents=tuple(unlimited)) if parents else None


def _make_group(group: Path) -> None:
    group.mkdir(exist_ok=True)
    if (group / "cpuset.effective_cpus").exists():  # a v1 cpuset admits no process while empty
        for file in ("cpuset.cpus", "cpuset.mems"):
            (group / file).write_text((group.parent / file).read_text())


def _own_v1_groups(mount_point: Path, own_groups: Path, requested: Sequence[str]) -> Iterator[Path]:
    for line in own_groups.read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        for controller in set(requested) & set(controllers.split(",")):
            # In a container, the path is relative to a root that may not be the mounted one.
            bases = [mount_point / controller / own.strip("/"), mount_point / controller]
            yield from [base for base in bases if (base / "cgroup.procs").exists()][:1]


def _detect_device_parent(mount_point: Path, own_groups: Path) -> Path | None:
    """Return the first parent in which a temporary cgroup accepts the device policy."""
    bases = [mount_point, mount_point / "unified"]
    with contextlib.suppress(OSError):
        bases = [*_own_v1_groups(mount_point, own_groups, ["devices"]), *bases]
    for base in bases:
        with contextlib.suppress(OSError):
            if (base / "cgroup.procs").exists():
                _probe_device_policy(base / PARENT)
                return base / PARENT
    return None


def _probe_device_policy(parent: Path) -> None:
    parent.mkdir(exist_ok=True)
    probe = Path(tempfile.mkdtemp(prefix=".probe-", dir=parent))
    try:
        devices.restrict(probe)
    finally:
        probe.rmdir()
