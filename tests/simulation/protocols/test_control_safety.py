"""Simulates databases under random faults: no committed row is lost, and no server runs twice.

`HIVEWIRE_SEEDS` sets the number of runs. A failure names its seed and lists the events.
"""

import pytest

from cluster.model.labels import AT_MOST_ONE_LABEL, NODE_BOUND_LABEL
from tests.simulation.protocols.control_events import Scenario
from tests.simulation.protocols.control_volumes import MOVE_PHASES
from tests.simulation.protocols.control_world import ViolationError
from tests.support.seeds import simulation_seeds

SEEDS = simulation_seeds(20)
EVENTS = 50
SEARCH_SEEDS_MAX = 200
"""Seed limit for the tests that search for a particular event."""


@pytest.mark.promise("single-writer")
@pytest.mark.parametrize("seed", SEEDS)
def test_databases_lose_no_rows_and_never_overlap_under_random_faults(seed: int) -> None:
    scenario = Scenario(seed)

    scenario.run(EVENTS)

    assert scenario.world.ledger.rows


@pytest.mark.parametrize(
    ("labels", "violation"),
    [
        ({NODE_BOUND_LABEL: "false", AT_MOST_ONE_LABEL: "true"}, "lost rows"),
        ({AT_MOST_ONE_LABEL: "false"}, "two servers"),
    ],
)
def test_violation_is_found_when_a_label_opts_out(labels: dict[str, str], violation: str) -> None:
    def search() -> None:
        for seed in range(SEARCH_SEEDS_MAX):
            Scenario(seed, labels).run(EVENTS)

    with pytest.raises(ViolationError, match=f"^{violation}"):
        search()


@pytest.mark.slow
def test_runs_reach_the_rare_events() -> None:
    missing = {f"move interrupted when {phase}" for phase in MOVE_PHASES}
    missing |= {"a day passes", "volume rm", "volume release", "swarm restore", "rollback"}
    for seed in range(SEARCH_SEEDS_MAX):
        scenario = Scenario(seed)
        scenario.run(EVENTS)
        if not (missing := missing - scenario.world.counts.keys()):
            break
    assert not missing


def test_simulation_is_deterministic_for_a_seed() -> None:
    first, second = Scenario(7), Scenario(7)

    first.run(EVENTS)
    second.run(EVENTS)

    assert first.world.log == second.world.log
