"""Measures the memory that all tasks of a node share.

That memory is the host's, unless a cgroup around the tasks has less left, as in a system container.

Sources: proc_meminfo(5), the kernel's admin-guide/cgroup-v1 and cgroup-v2.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cluster.model.node import Resource, ResourceSample

PROC = Path("/proc")
_RECLAIMABLE = ("active_file", "inactive_file", "slab_reclaimable")
"""The parts of a v2 cgroup's usage that the kernel frees before it kills."""


def sample_memory(group: Path | None, proc: Path = PROC) -> ResourceSample:
    """Return the usage of the memory that runs out first, without caches and without swap.

    Args:
        group: The memory cgroup that contains all tasks, if any. Its ancestors count too.
        proc: Mount point of procfs.
    """
    kib = _numbers(proc / "meminfo")
    total_bytes = kib["MemTotal:"] * 1024
    free_bytes = min(total_bytes, kib["MemAvailable:"] * 1024 + _zfs_cache_bytes(proc))
    found = [(total_bytes - free_bytes, total_bytes)]
    found += (usage for usage in _cgroup_usages(group) if usage[1] < total_bytes)
    used, limit = min(found, key=lambda usage: usage[1] - usage[0])
    return ResourceSample(Resource.MEMORY_BYTES, used, limit)


def _cgroup_usages(group: Path | None) -> Iterator[tuple[int, int]]:
    """Yield the bytes in use and the limit of a cgroup, and of each ancestor that has a limit."""
    for each in (group, *group.parents) if group else ():
        if not (each / "cgroup.procs").exists():
            return
        with suppress(FileNotFoundError):
            if (limit := (each / "memory.max").read_text().strip()) != "max":
                stat = _numbers(each / "memory.stat")
                cached = sum(stat.get(name, 0) for name in _RECLAIMABLE)
                yield max(0, int((each / "memory.current").read_text()) - cached), int(limit)
        with suppress(FileNotFoundError):
            limit = (each / "memory.limit_in_bytes").read_text()
            stat = _numbers(each / "memory.stat")
            yield stat["total_rss"] + stat.get("total_shmem", 0), int(limit)


def _zfs_cache_bytes(proc: Path) -> int:
    """Return how far ZFS can shrink its cache (ARC), which `MemAvailable` counts as used."""
    try:
        arc = _numbers(proc / "spl/kstat/zfs/arcstats", column=-1)
    except OSError:
        return 0
    return max(0, arc["size"] - arc["c_min"])


def _numbers(path: Path, column: int = 1) -> dict[str, int]:
    """Return the number in `column` of each line of a kernel file, by the line's first word."""
    rows = map(str.split, path.read_text().splitlines())
    return {row[0]: int(row[column]) for row in rows if row[column].isdecimal()}
