"""Simulates a scheduled job through elections, clock steps, updates and manual runs.

`HIVEWIRE_SEEDS` sets the number of simulations. The test's ID is the seed.
"""

from contextlib import suppress
from random import Random

import pytest

from cluster.control import jobs
from cluster.control.incremental import IncrementalBatch
from cluster.model.errors import ConflictError
from cluster.model.task import TaskState, TaskStatus, is_ended
from cluster.state.changes import Change, ReportStatus, SetJobRuns
from tests.support.seeds import simulation_seeds
from tests.unit.control.job_world import HOUR, JOB, JobWorld

SEEDS = simulation_seeds(5)
DUE_TIMES = 1000
CLOCK_ERROR_S_MAX = 20 * HOUR


class Simulation:
    """An hourly job, whose leaders have different clocks and may lose or delay a transaction."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.world = JobWorld()
        self.time = self.world.now
        self.clock_error_s = 0.0
        self.leader = IncrementalBatch(self.rng)
        self.delayed: list[Change] = []
        self.started: list[float] = []
        """The due time of each scheduled run, derived from the leader's decision."""

    def advance(self, seconds: float) -> None:
        self.time += seconds
        self.world.now = self.time + self.clock_error_s

    def commit(self, changes: list[Change]) -> None:
        """Apply a transaction of a leader, and check both invariants."""
        before = set(self.world.snapshot.tasks)
        self.world.apply(changes)
        tasks = self.world.snapshot.tasks
        assert sum(not is_ended(it.status.state) for it in tasks.values()) <= 1
        for change in changes:
            if isinstance(change, SetJobRuns) and change.runs.task in tasks.keys() - before:
                due_at = change.runs.due_times[-1]
                assert due_at % HOUR == 0
                assert due_at <= change.runs.checked_at
                assert due_at not in self.started
                self.started.append(due_at)

    def lead(self) -> None:
        while changes := self.leader.decide(self.world.snapshot, self.world.now):
            self.commit(changes)

    def finish(self, state: TaskState) -> None:
        status = TaskStatus(state, self.time)
        active = (it for it in self.world.tasks() if it.node and not is_ended(it.status.state))
        self.world.apply([ReportStatus(it.id, it.node, status) for it in active])

    def elect(self) -> None:
        """Replace the leader while its last transaction is in flight."""
        self.delayed = self.leader.decide(self.world.snapshot, self.world.now)
        self.leader = IncrementalBatch(self.rng)
        self.clock_error_s = self.rng.uniform(-3, 3)

    def disturb(self) -> None:
        world, chance = self.world, self.rng.random()
        if chance < 0.1:
            self.elect()
        elif chance < 0.12:
            self.clock_error_s = self.rng.uniform(-CLOCK_ERROR_S_MAX, CLOCK_ERROR_S_MAX)
        elif chance < 0.15:
            world.handle(f"{JOB} image=i{self.rng.randrange(3)}")
        elif chance < 0.18:
            with suppress(ConflictError):
                world.apply([jobs.start_now(world.snapshot, world.job, world.now, self.rng)])
        elif chance < 0.25:
            self.commit([it for it in self.delayed if isinstance(it, SetJobRuns)])


@pytest.mark.promise("scheduled-runs")
@pytest.mark.parametrize("seed", SEEDS)
def test_no_due_time_starts_two_runs_and_runs_never_overlap(seed: int) -> None:
    sim = Simulation(seed)
    end = sim.time + DUE_TIMES * HOUR
    while sim.time < end:
        sim.advance(sim.rng.choice([1, sim.rng.uniform(0, HOUR), HOUR - sim.world.now % HOUR]))
        sim.disturb()
        sim.advance(0)
        sim.lead()
        if sim.rng.random() < 0.7:
            sim.finish(sim.rng.choice([TaskState.COMPLETE, TaskState.FAILED]))
    assert len(sim.started) > DUE_TIMES / 2

    sim.advance(2 * CLOCK_ERROR_S_MAX)
    sim.lead()
    for _ in range(5):  # without faults, each due time starts a run
        sim.finish(TaskState.COMPLETE)
        sim.advance(HOUR - sim.world.now % HOUR + 1)
        sim.lead()
        assert sim.started[-1] == sim.world.now // HOUR * HOUR
