"""The choice of the task to evict from a disk of 1,000 units."""

from __future__ import annotations

import pytest

from cluster.runtime.eviction import HISTORY_SAMPLES_MAX, Pressure


@pytest.mark.parametrize(
    ("free", "layers", "victim"),
    [
        pytest.param([800, 0], {"a": 150, "b": 650}, "b", id="largest"),
        pytest.param([150, 10], {"a": 140}, "a", id="disk-was-mostly-used"),
        pytest.param([0], {"a": 700}, "a", id="full-at-start"),
        pytest.param([900, 100], {"a": 800}, None, id="enough-free"),
        pytest.param([60, 0], {"a": 50, "b": 50}, None, id="small-layers"),
        pytest.param([800, 0], {"a": 150}, None, id="filled-by-a-volume"),
        pytest.param([800, *[0] * 2 * HISTORY_SAMPLES_MAX], {"a": 150}, None, id="stays-full"),
        pytest.param([0], {"a": 150}, None, id="filled-by-a-volume-before-start"),
        pytest.param([800, 0], {}, None, id="no-tasks"),
    ],
)
def test_task_is_evicted_only_when_layers_caused_the_shortage(
    free: list[int], layers: dict[str, int], victim: str | None
) -> None:
    pressure = Pressure(low_max=1000)
    for sample in free:
        pressure.observe(sample, 1000)
    assert pressure.choose_victim(layers) == victim
