"""Runs all task control loops in sequence and combines their changes in one transaction (pure).

The leader (`cluster.node.manager.leader`) calls `decide_all`, through `incremental`, whenever the
state changes or a timer expires. It commits the result through Raft, like an API request.

The loops run in the order of a task's lifecycle, and each sees the changes of the previous ones. A
single commit can therefore create, allocate and assign many replicas. The transaction is kept well
below Raft's size limit, and changes that do not fit wait for the next pass. Truncating is safe,
because any prefix of a loop's changes may be committed on its own.
"""

from collections.abc import Callable, Collection, Sequence
from random import Random

from cluster.control import moves, orchestrator, outages, reaper
from cluster.control.bindings import recording, writers
from cluster.control.ipam import allocator
from cluster.control.ipam.address_usage import UsageIndex
from cluster.control.restores import steps as restores
from cluster.control.scheduler import assign
from cluster.control.standalone import containers as standalone
from cluster.control.volumes import given_up, reports
from cluster.control.volumes import moves as volume_moves
from cluster.model.errors import Barrier, no_barrier
from cluster.model.ids import ServiceId
from cluster.state.apply import apply
from cluster.state.changes import Change
from cluster.state.codec import encode_changes
from cluster.state.snapshot import Snapshot

BATCH_BYTES_MAX = 384 * 1024
"""Size limit of the combined transaction, well below `store.proposer.COMMAND_BYTES_MAX`."""
LOOP_BYTES_MAX = BATCH_BYTES_MAX // 2
"""Maximum size of the changes that one control loop may add to a combined transaction.

It is half of the transaction's limit. The changes that create tasks therefore leave space for the
changes that assign those tasks to nodes.
"""


def decide_all(
    snapshot: Snapshot,
    now: float,
    rng: Random,
    services: Collection[ServiceId] | None = None,
    index: UsageIndex | None = None,
    *,
    barrier: Barrier = no_barrier,
) -> list[Change]:
    """Run the task control loops in order, and return their changes as one transaction.

    Args:
        snapshot: The cluster state.
        now: Unix time in seconds.
        rng: The source of new task IDs.
        services: The services to reconcile, or None for all (see `incremental`).
        index: The address usage cache from earlier calls, if any.
        barrier: Keeps an exception for one unscheduled task from affecting the others. Such tasks
            are processed even if their service is not in `services`.
    """
    loops: tuple[Callable[[Snapshot], list[Change]], ...] = (
        # Settle the existing tasks first, so that their slots and addresses can be reused.
        lambda state: reaper.orphan_tasks(state, now),
        lambda state: reaper.end_unassigned_tasks(state, now),
        lambda state: standalone.enforce_constraints(state, now),
        lambda state: reports.review(state, now, rng, services),
        lambda state: recording.adopt(state, services),
        lambda state: volume_moves.stop_users(state, now, rng),
        lambda state: restores.advance(state, now, rng),
        lambda state: moves.keep_placed(state, services),
        # Create the missing tasks, give them addresses, and choose their nodes.
        lambda state: orchestrator.decide(state, now, rng, services),
        lambda state: allocator.decide(state, now, services, index, barrier),
        lambda state: assign.decide(state, now, barrier),
        lambda state: restores.start_stages(state, now, barrier),
        lambda state: recording.record_images(state, services),
        writers.record_absences,
        given_up.release_given_up,
        # Record an outage while the task that served last still exists.
        lambda state: outages.decide(state, now, services),
        # Trim the history of tasks that have ended.
        lambda state: reaper.delete_tasks(state, services),
    )
    decided: list[Change] = []
    budget_bytes = BATCH_BYTES_MAX
    for decide in loops:
        changes, size = _fitting(decide(snapshot), min(budget_bytes, LOOP_BYTES_MAX))
        if not changes:
            continue
        budget_bytes -= size
        decided += changes
        # Only the later loops see this state. Nothing is committed yet.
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
