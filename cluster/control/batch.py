"""Runs all control loops in one transaction: from a new service to its assigned tasks (pure).

The loops run in the order of a task's life, each on what the ones before it have changed, so that
one commit takes any number of replicas from nothing to their nodes. The transaction is kept well
below what consensus takes; what does not fit waits for the next look. A cut is safe anywhere: any
prefix of what a loop returns may be committed alone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from random import Random

from cluster.control import orchestrator, reaper, stateful, volume_moves
from cluster.control.ipam import allocator
from cluster.control.ipam.address_usage import UsageIndex
from cluster.control.scheduler import assign
from cluster.model.barrier import Barrier, no_barrier
from cluster.model.ids import ServiceId
from cluster.state.apply import apply
from cluster.state.changes import Change
from cluster.state.codec import encode_changes
from cluster.state.snapshot import Snapshot

BATCH_BYTES_MAX = 384 * 1024
"""Largest transaction made here; consensus takes more (`store.proposer.COMMAND_BYTES_MAX`)."""
LOOP_BYTES_MAX = BATCH_BYTES_MAX // 2
"""One loop's part: new tasks leave room for their own allocation and assignment."""


def decide_all(
    snapshot: Snapshot,
    now: float,
    rng: Random,
    services: Collection[ServiceId] | None = None,
    index: UsageIndex | None = None,
    *,
    barrier: Barrier = no_barrier,
) -> list[Change]:
    """Return what orchestrator, allocator, scheduler and reaper ask for, in this order.

    But tasks are given up first: the others count on their places and addresses.
    services: those to look at; None: all. (`incremental` knows which.)
    index: see `allocator.decide`.
    barrier: isolates waiting tasks, which are processed regardless of `services`.
    """
    loops: tuple[Callable[[Snapshot], list[Change]], ...] = (
        lambda view: reaper.orphan_tasks(view, now),
        lambda view: stateful.adopt(view, services),
        lambda view: volume_moves.stop_users(view, now, rng),
        lambda view: orchestrator.decide(view, now, rng, services),
        lambda view: allocator.decide(view, now, services, index, barrier),
        lambda view: assign.decide(view, now, barrier),
        lambda view: reaper.delete_tasks(view, services),
    )
    decided: list[Change] = []
    budget_bytes = BATCH_BYTES_MAX
    for decide in loops:
        changes, size = _fitting(decide(snapshot), min(budget_bytes, LOOP_BYTES_MAX))
        if not changes:
            continue
        budget_bytes -= size
        decided += changes
        snapshot = apply(snapshot, changes, snapshot.index + 1)
    return decided


def _fitting(changes: Sequence[Change], budget_bytes: int) -> tuple[list[Change], int]:
    """Return the longest prefix that fits the budget (at least one change), and its size."""
    size = 0
    for position, change in enumerate(changes):
        grown = size + len(encode_changes([change]))
        if grown > budget_bytes and position:
            return list(changes[:position]), size
        size = grown
    return list(changes), size
