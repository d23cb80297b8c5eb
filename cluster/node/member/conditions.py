"""Detects when this node runs low on disk space, memory, conntrack or neighbor (ARP) entries.

Each shortage is a "condition", such as `DiskPressure`, as in Kubernetes. The thresholds are in
`cluster.model.node`. The node sends its conditions to the managers in each heartbeat. The
measurements stay on the node, for `hivewire doctor` and the metrics.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cluster.model.node import (
    CONDITION_OF,
    Condition,
    ConditionTracker,
    Resource,
    ResourceSample,
)
from cluster.model.problems import Problem, problem
from cluster.model.syntax.units import human_size
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.eviction import sample_disk
from cluster.runtime.supervision.host_memory import sample_memory
from dataplane.kernel.host import tables
from dataplane.kernel.netns import run_in_namespace

logger = logging.getLogger(__name__)

SAMPLE_INTERVAL_S = 2.0
LARGEST_TASKS_MAX = 3
CHECKS: Mapping[Condition, str] = {
    Condition.DISK_PRESSURE: "disk",
    Condition.MEMORY_PRESSURE: "memory",
    Condition.CONNTRACK_PRESSURE: "conntrack",
    Condition.NEIGHBOR_PRESSURE: "neighbors",
}
"""The name of the `hivewire doctor` check for each condition."""


@dataclass(frozen=True, slots=True)
class ConditionStats:
    """A node's latest resource measurements, and the shortages that it reports (`DiskPressure`)."""

    samples: tuple[ResourceSample, ...] = ()
    conditions: frozenset[Condition] = frozenset()


def measure(
    data_root: Path, namespace: Path | None, cgroups: Cgroups | None = None
) -> tuple[ResourceSample, ...]:
    """Return the usage of the disk, the memory, the conntrack table and the neighbor (ARP) table.

    Resources that cannot be read are omitted. This function does blocking I/O.

    Args:
        data_root: Directory whose file system is measured. If it does not exist yet, its nearest
            existing parent is used.
        namespace: The node's network namespace, or None for that of this process.
        cgroups: The cgroups of tasks. By default, they are in those of this process.
    """
    samples: list[ResourceSample] = []
    with suppress(OSError):
        root = data_root.absolute()
        samples += sample_disk(next(it for it in (root, *root.parents) if it.exists()))
    with suppress(OSError):
        samples.append(sample_memory((cgroups or Cgroups(0)).memory_group()))
    with suppress(OSError):
        usage = run_in_namespace(namespace, tables.conntrack_usage)
        samples.append(ResourceSample(Resource.CONNTRACK_ENTRIES, *usage))
    with suppress(OSError):
        samples.append(ResourceSample(Resource.NEIGHBOR_ENTRIES, *tables.neighbor_usage()))
    return tuple(samples)


class ConditionMonitor:
    """Monitors a node for shortages of disk space, memory, conntrack entries and neighbor entries.

    Attributes:
        stats: The latest measurements and shortages. The constructor takes the first measurement,
            so even the node's first registration with a manager reports any shortage.
    """

    def __init__(self, sample: Callable[[], tuple[ResourceSample, ...]]) -> None:
        """Take the first samples. `sample` returns the result of `measure`."""
        self._sample = sample
        self._tracker = ConditionTracker()
        self.stats = ConditionStats()
        self._observe(sample())

    async def run(self, report: Callable[[frozenset[Condition]], None]) -> None:
        """Measure resource usage periodically, until canceled.

        `report` receives the current shortages, such as `DiskPressure`, after each measurement.
        """
        while True:
            report(self.stats.conditions)
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            self._observe(await asyncio.to_thread(self._sample))

    def _observe(self, samples: tuple[ResourceSample, ...]) -> None:
        conditions = self._tracker.observe(samples, asyncio.get_running_loop().time())
        for began in sorted(conditions - self.stats.conditions):
            usage = _usage(samples, began)
            logger.warning(
                "this node is running low on a resource: condition=%s usage=%r", began, usage
            )
        for ended in sorted(self.stats.conditions - conditions):
            logger.info("this node is no longer low on a resource: condition=%s", ended)
        self.stats = ConditionStats(samples, conditions)


def diagnose_samples(
    hostname: str,
    samples: Collection[ResourceSample],
    reported: Collection[Condition] = (),
    task_bytes: Collection[tuple[str, int]] = (),
) -> Iterator[Problem]:
    """Yield `hivewire doctor` results for each resource that has a condition (pure).

    Args:
        hostname: This node's name.
        samples: Current usage. Resources without a measurement are skipped.
        reported: The shortages, such as `DiskPressure`, that the node reports to the managers. A
            shortage is still reported briefly after usage drops, and then yields a warning.
        task_bytes: The name and the memory of each running task.
    """
    for condition, check in CHECKS.items():
        own = [it for it in samples if CONDITION_OF[it.resource] is condition]
        if not (usage := _usage(own, condition)):
            continue
        if any(sample.is_low for sample in own):
            state = "low"
        else:
            state = "recovering" if condition in reported else "ok"
        if condition is Condition.MEMORY_PRESSURE and state != "ok" and task_bytes:
            largest = sorted(task_bytes, key=lambda it: -it[1])[:LARGEST_TASKS_MAX]
            sizes = ", ".join(f"{name} ({human_size(size)})" for name, size in largest)
            usage += f"; the largest tasks are {sizes}"
        settings = _larger_table(condition, own[0].limit)
        yield problem(
            f"{check}-{state}", hostname, condition=condition, usage=usage, settings=settings
        )


def _usage(samples: Iterable[ResourceSample], condition: Condition) -> str:
    own = (it for it in samples if CONDITION_OF[it.resource] is condition and it.limit)
    return ", ".join(map(_describe, own))


def _describe(sample: ResourceSample) -> str:
    used, limit = sample.used, sample.limit
    if sample.resource in (Resource.DISK_BYTES, Resource.MEMORY_BYTES):
        return f"{human_size(limit - used)} of {human_size(limit)} free"
    if sample.resource is Resource.DISK_INODES:
        return f"{limit - used} of {limit} inodes free"
    return f"{used} of {limit} entries in use"


def _larger_table(condition: Condition, limit: int) -> str:
    """Return the sysctl settings that double a kernel table, or nothing for other resources."""
    if condition is Condition.CONNTRACK_PRESSURE:
        return f"{tables.CONNTRACK_LIMIT}={limit * 2}"
    if condition is Condition.NEIGHBOR_PRESSURE:
        return f"{tables.NEIGHBOR_SOFT_LIMIT}={limit} {tables.NEIGHBOR_LIMIT}={limit * 2}"
    return ""
