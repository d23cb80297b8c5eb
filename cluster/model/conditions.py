"""Node conditions that report low disk space and nearly full kernel tables (pure).

A condition is set by the first sample that falls below the threshold. It is cleared only after the
resource has stayed above a higher threshold for `RECOVERY_S`, because every change is a Raft write.

Source: the kubelet's node conditions and its eviction-pressure-transition-period.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum

RECOVERY_S = 10.0
"""How long a resource must stay recovered before its condition is cleared.

It is short because, on a single node, new replicas wait this long after space was freed.
"""
RECOVERY_FACTOR = 1.25
"""A resource has recovered when its free amount exceeds the low threshold by this factor."""
TABLE_MARGIN_SHARE = 0.2
DISK_MARGIN_SHARE = 0.1
DISK_MARGIN_BYTES_MAX, DISK_MARGIN_INODES_MAX = 2 << 30, 100_000
"""Upper limits of the low thresholds, because a tenth of a large disk is still ample space."""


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
        """Whether the free amount is low enough to set the resource's node condition."""
        return self._is_within(self._margin)

    @property
    def has_recovered(self) -> bool:
        """Whether the free amount is high enough to clear the resource's node condition."""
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
    """Derives node conditions from resource samples, with hysteresis to prevent flapping."""

    def __init__(self) -> None:
        self._last_short_at: dict[Resource, float] = {}

    def observe(self, samples: Iterable[ResourceSample], now: float) -> frozenset[Condition]:
        """Record new samples and return the current node conditions.

        Args:
            samples: The latest measurements. A resource without a sample counts as recovered.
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
    """Return a phrase to print after a node's name, such as `is low on disk space or inodes`."""
    return " and ".join(f"{_PHRASES[it]} ({it})" for it in sorted(conditions))
