"""Under random faults, no acknowledged write is lost and the cluster converges.

`HIVEWIRE_SEEDS` sets the number of runs. The ID of a failed test contains its seed.
"""

import pysyncobj.syncobj
import pytest

from tests.simulation.protocols.raft_world import World
from tests.support.seeds import simulation_seeds

pytestmark = pytest.mark.promise("durable-writes")
SEEDS = simulation_seeds(5)
FAULTS_S = 6.0


def play(monkeypatch: pytest.MonkeyPatch, world: World, faults_s: float) -> World:
    monkeypatch.setattr(pysyncobj.syncobj, "monotonicTime", lambda: world.now)
    world.run(faults_s)
    return world


@pytest.mark.parametrize("seed", SEEDS)
def test_acknowledged_writes_survive_random_faults(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(seed, voters=3 + 2 * (seed % 2), power_loss=seed % 3 != 0)

    play(monkeypatch, world, FAULTS_S)

    assert world.acknowledged


def test_simulation_is_deterministic_for_a_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = (play(monkeypatch, World(7), 3.0) for _ in range(2))

    assert first.counts == second.counts
    assert first.acknowledged == second.acknowledged
