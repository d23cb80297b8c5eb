"""Tests of the thresholds and hysteresis of node conditions."""

import pytest

from cluster.model.node import (
    CONDITION_RECOVERY_S,
    Condition,
    ConditionTracker,
    Resource,
    ResourceSample,
)

MIB, GIB = 1 << 20, 1 << 30


@pytest.mark.parametrize(
    ("resource", "free", "limit", "is_low"),
    [
        (Resource.DISK_BYTES, 10 * GIB, 1000 * GIB, False),
        (Resource.DISK_BYTES, 2 * GIB, 1000 * GIB, True),
        (Resource.DISK_BYTES, 4 * MIB, 24 * MIB, False),
        (Resource.DISK_BYTES, 2 * MIB, 24 * MIB, True),
        (Resource.DISK_INODES, 200_000, 60_000_000, False),
        (Resource.DISK_INODES, 100, 2000, True),
        (Resource.DISK_INODES, 0, 0, False),
        (Resource.CONNTRACK_ENTRIES, 201, 1000, False),
        (Resource.CONNTRACK_ENTRIES, 200, 1000, True),
        (Resource.CONNTRACK_ENTRIES, -5, 0, False),
        (Resource.NEIGHBOR_ENTRIES, -5, 1024, True),
    ],
)
def test_resource_is_low_at_or_below_its_threshold(
    resource: Resource, free: int, limit: int, *, is_low: bool
) -> None:
    assert ResourceSample(resource, limit - free, limit).is_low == is_low


@pytest.mark.promise("node-conditions")
def test_condition_does_not_flap() -> None:
    tracker = ConditionTracker()

    def observe(used: int, now: float) -> frozenset[Condition]:
        return tracker.observe([ResourceSample(Resource.CONNTRACK_ENTRIES, used, 100)], now)

    assert not observe(79, 0)
    assert observe(80, 1) == {Condition.CONNTRACK_PRESSURE}
    assert all(observe(76, now) for now in range(2, 100))
    assert all(observe(10 if now % 5 else 90, now) for now in range(100, 201))
    assert observe(74, 199 + CONDITION_RECOVERY_S)
    assert not observe(74, 200 + CONDITION_RECOVERY_S)
    assert not observe(79, 201 + CONDITION_RECOVERY_S)


def test_condition_ends_when_its_resource_is_no_longer_measured() -> None:
    tracker = ConditionTracker()
    assert tracker.observe([ResourceSample(Resource.DISK_INODES, 100, 100)], 0)
    assert not tracker.observe([], CONDITION_RECOVERY_S)
