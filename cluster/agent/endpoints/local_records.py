"""Builds this node's endpoint records from the managers' allocations and task phases (pure)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from types import MappingProxyType

from cluster.agent.endpoints.dual_stack import PortsByTask, serves_ipv6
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

_NO_PORTS: PortsByTask = MappingProxyType({})


def endpoint_values(
    assignment: Assignment, phases: Mapping[TaskId, Phase], ports: PortsByTask = _NO_PORTS
) -> dict[RecordKey, bytes]:
    """Return the encoded records that announce this node's tasks to other nodes through gossip.

    Args:
        assignment: This node's tasks, with the records that the managers signed for them.
        phases: The tasks to announce, and whether each is starting, serving or draining.
        ports: The ports on which the tasks of dual-stack networks listen.
    """
    return {
        RecordKey(allocation.scope, allocation.key): encode(
            phase, allocation.body, allocation.token, serves_ipv6=is_ipv6
        )
        for allocation, phase, is_ipv6 in _offered(assignment, phases, ports)
    }


def endpoint_records(
    assignment: Assignment, phases: Mapping[TaskId, Phase], ports: PortsByTask = _NO_PORTS
) -> dict[RecordKey, EndpointRecord]:
    """Return the decoded records (addresses, names and ports) that announce this node's tasks.

    Args:
        assignment: This node's tasks, with the records that the managers signed for them.
        phases: The tasks to include, and whether each is starting, serving or draining.
        ports: The ports on which the tasks of dual-stack networks listen.
    """
    return {
        RecordKey(allocation.scope, allocation.key): replace(
            decode_body(allocation.body, phase), serves_ipv6=is_ipv6
        )
        for allocation, phase, is_ipv6 in _offered(assignment, phases, ports)
    }


def _offered(
    assignment: Assignment, phases: Mapping[TaskId, Phase], ports: PortsByTask
) -> Iterator[tuple[Allocation, Phase, bool]]:
    for task, phase in sorted(phases.items()):
        for allocation in assignment.allocations.get(task, ()):
            # A starting task must receive replies, but no traffic from published ports.
            if phase is not Phase.STARTING or allocation.scope != INGRESS_SCOPE:
                yield allocation, phase, serves_ipv6(task, allocation, assignment, ports)
