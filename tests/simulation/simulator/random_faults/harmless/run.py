"""Overlaps the events of nodes with those of services, and expects that nothing else happens."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from tests.simulation.simulator.random_faults.harmless.cluster import Event, HarmlessCluster
from tests.simulation.simulator.random_faults.harmless.node_events import NODE_EVENTS
from tests.simulation.simulator.random_faults.harmless.service_events import SERVICE_EVENTS
from tests.simulation.simulator.random_faults.run import Run
from tests.simulation.simulator.world import World

KINDS_MIN = 3
INTERVAL_S = 4.0
"""The mean time between the end of an event and the next one of its sequence."""
QUIET_S = 5.0
"""Time after the last event in which a late effect would still fail the run."""


def run_harmless(world: World, duration_s: float) -> None:
    """Run a random subset of the harmless events."""
    world.note("this run is harmless")
    run = Run.form(world)
    cluster = HarmlessCluster(world, run)
    until = world.loop.now + duration_s

    async def cause_events(kinds: Sequence[Event]) -> None:
        drawn = cluster.rng.sample(kinds, cluster.rng.randint(KINDS_MIN, len(kinds)))
        world.timeline.note_drawn("harmless events", drawn)
        while world.loop.now < until:
            await asyncio.sleep(cluster.rng.expovariate(1 / INTERVAL_S))
            await cluster.rng.choice(drawn)(cluster)

    with cluster.watched():
        world.run(cause_events(NODE_EVENTS), cause_events(SERVICE_EVENTS))
        time.sleep(QUIET_S)
    run.expect_recovery()
