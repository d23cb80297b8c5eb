"""Node conditions that report low disk space and nearly full kernel tables (pure).

A node condition is a warning flag, such as `DiskPressure`, that a node reports to the managers. It
is set as soon as the free amount of a resource falls to a threshold. It is cleared only after the
free amount has stayed above a higher threshold for `RECOVERY_S`. This prevents flapping, which is
costly because every change is a Raft write.

Source: the kubelet's node conditions and its eviction-pressure-transition-period.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum

RECOVERY_S = 10.0
"""Seconds for which a resource must be sufficient again before a node stops reporting it low.

The time is short because a node that is low on disk space gets no new replicas. In a single-node
cluster, they therefore wait this long after space was freed.
"""
RECOVERY_FACTOR = 1.25
"""Hysteresis factor for resource shortage warnings, such as low disk space.

The warning ends when the free amount exceeds the threshold that triggered it times this factor.
"""
TABLE_MARGIN_SHARE = 0.2
DISK_MARGIN_SHARE = 0.1
DISK_MARGIN_BYTES_MAX, DISK_MARGIN_INODES_MAX = 2 << 30, 100_000
"""Caps on the free bytes and free inodes at which a node reports that its disk is nearly full.

The threshold is normally 10% of the disk, but on a large disk that is still ample space.
"""


class Condition(StrEnum):
    """A resource shortage that a node reports to the managers."""

    CONNTRACK_PRESSURE = "ConntrackPressure"
    DISK_PRESSURE = "DiskPressure"
    NEIGHBOR_PRESSURE = "NeighborPressure"


class Resource(StrEnum):
    """A resource whose usage each node monitors."""

    DISK_BYTES = "disk_bytes"
    DISK_INODES = "disk_inodes"
    CONNTRACK_ENTRIES = "conntrack_entries"
    NEIGHBOR_ENTRIES = "neighbor_entries"


CONDITION_OF: Mapping[Resource, Condition] = {
    Resource.DISK_BYTES: Condition.DISK_PRESSURE,
    Resource.DISK_INODES: Condition.DISK_PRESSURE,
    Resource.CONNTRACK_ENTRIES: Condition.CONNTRACK_PRESSURE,
    Resource.NEIGHBOR_ENTRIES: Condition.NEIGHBOR_PRESSURE,
}
_PHRASES: Mapping[Condition, str] = {
    Condition.CONNTRACK_PRESSURE: "has a nearly full conntrack table",
    Condition.DISK_PRESSURE: "is low on disk space or inodes",
    Condition.NEIGHBOR_PRESSURE: "has a nearly full neighbor table",
}


@dataclass(frozen=True, slots=True)
class ResourceSample:
    """One measurement of a resource's usage, in bytes, inodes or table entries."""

    resource: Resource
    used: int
    limit: int
    """The resource's capacity, or 0 if it is unlimited."""

    @property
    def is_low(self) -> bool:
        """Whether the resource is nearly exhausted, so that the node must report a shortage.

        A disk is low when at most 10% is free, with that threshold capped for large disks. A kernel
        table is low when at most 20% is free.
        """
        return self._is_within(self._margin)

    @property
    def has_recovered(self) -> bool:
        """Whether enough of the resource is free again for the node to stop reporting a shortage.

        The free amount must exceed `RECOVERY_FACTOR` times the threshold of `is_low`.
        """
        return not self._is_within(self._margin * RECOVERY_FACTOR)

    @property
    def _margin(self) -> float:
        if self.resource is Resource.DISK_BYTES:
            return min(self.limit * DISK_MARGIN_SHARE, DISK_MARGIN_BYTES_MAX)
        if self.resource is Resource.DISK_INODES:
            return min(self.limit * DISK_MARGIN_SHARE, DISK_MARGIN_INODES_MAX)
        return self.limit * TABLE_MARGIN_SHARE

    def _is_within(self, margin: float) -> bool:
        return self.limit > 0 and self.limit - self.used <= margin


class ConditionTracker:
    """Tracks which resources a node is short of, such as disk space, with hysteresis."""

    def __init__(self) -> None:
        self._last_short_at: dict[Resource, float] = {}

    def observe(self, samples: Iterable[ResourceSample], now: float) -> frozenset[Condition]:
        """Record new usage measurements, and return the node's current resource shortages.

        Args:
            samples: The latest measurements. A resource without a sample counts as sufficient.
            now: Monotonic time in seconds.
        """
        for sample in samples:
            is_short = sample.resource in self._last_short_at and not sample.has_recovered
            if sample.is_low or is_short:
                self._last_short_at[sample.resource] = now
        self._last_short_at = {
            resource: at for resource, at in self._last_short_at.items() if now - at < RECOVERY_S
        }
        return frozenset(CONDITION_OF[resource] for resource in self._last_short_at)


def describe_conditions(conditions: Iterable[Condition]) -> str:
    """Describe a node's resource shortages in a phrase such as `is low on disk space or inodes`.

    The phrase is meant to follow the node's name.
    """
    return " and ".join(f"{_PHRASES[it]} ({it})" for it in sorted(conditions))
