"""Builds this node's endpoint records from the managers' allocations and task phases (pure)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from cluster.allocation.records import (
    INGRESS_SCOPE,
    EndpointRecord,
    Phase,
    RecordKey,
    decode_body,
    encode,
)
from cluster.model.assignment import Allocation, Assignment
from cluster.model.ids import TaskId


def endpoint_values(
    assignment: Assignment, phases: Mapping[TaskId, Phase]
) -> dict[RecordKey, bytes]:
    """Return the encoded records that announce this node's tasks to other nodes through gossip.

    Args:
        assignment: This node's tasks, with the records that the managers signed for them.
        phases: The tasks to announce, and whether each is starting, serving or draining.
    """
    return {
        RecordKey(allocation.scope, allocation.key): encode(
            phase, allocation.body, allocation.token
        )
        for allocation, phase in _offered(assignment, phases)
    }


def endpoint_records(
    assignment: Assignment, phases: Mapping[TaskId, Phase]
) -> dict[RecordKey, EndpointRecord]:
    """Return the decoded records (addresses, names and ports) that announce this node's tasks.

    Args:
        assignment: This node's tasks, with the records that the managers signed for them.
        phases: The tasks to include, and whether each is starting, serving or draining.
    """
    return {
        RecordKey(allocation.scope, allocation.key): decode_body(allocation.body, phase)
        for allocation, phase in _offered(assignment, phases)
    }


def _offered(
    assignment: Assignment, phases: Mapping[TaskId, Phase]
) -> Iterator[tuple[Allocation, Phase]]:
    for task, phase in sorted(phases.items()):
        for allocation in assignment.allocations.get(task, ()):
            # A starting task must receive replies, but no traffic from published ports.
            if phase is not Phase.STARTING or allocation.scope != INGRESS_SCOPE:
                yield allocation, phase
