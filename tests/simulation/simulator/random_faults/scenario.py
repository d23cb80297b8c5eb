"""Runs the workloads under faults, and then expects the cluster to recover without help."""

from __future__ import annotations

from random import Random

from tests.simulation.simulator.random_faults.faults import Faults
from tests.simulation.simulator.random_faults.run import Run
from tests.simulation.simulator.world import World

DURATION_S = 300.0


def run(world: World, duration_s: float = DURATION_S) -> None:
    run_with_faults(world, duration_s)


def run_briefly(world: World) -> None:
    """Run about one round of faults. No later restart then hides a daemon that is stuck."""
    run(world, duration_s=5)


def run_with_faults(world: World, duration_s: float) -> None:
    """Overlap up to three faults, each of which ends by itself."""
    rng = Random(world.seed)
    cluster = Run.form(world)
    faults = Faults(world, cluster.machines)
    workloads = cluster.workloads

    until = world.loop.now + duration_s
    injectors = [faults.run(until, workloads.operation_began) for _ in range(rng.randint(1, 3))]
    operators = [workloads.operate(until) for _ in range(rng.randint(1, 2))]
    world.run(workloads.keep_ledger(until), *injectors, *operators)
    cluster.expect_recovery()
