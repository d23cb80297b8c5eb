"""No load balancer uses an unready replica, and a frozen result yields to a current one."""

from dataclasses import replace

import pytest

from cluster.agent.endpoints.gossip_view import Endpoint
from cluster.agent.plan.planner import PlanInputs
from cluster.endpoint_records.records import Phase
from cluster.model.ids import NodeId
from cluster.model.task import Readiness
from tests.unit.agent.objects import B, C, endpoint
from tests.unit.agent.plan.plan_inputs import ONE, losing, names, overlay, planned, view

OWN, ON_B, ON_C = "10.0.1.11", "10.0.1.12", "10.0.1.13"
READY, NOT_READY, STALE = Readiness.READY, Readiness.NOT_READY, Readiness.STALE


def replica(node: NodeId, readiness: Readiness, phase: Phase = Phase.SERVING) -> Endpoint:
    plain = endpoint(node, 2 if node == B else 3)
    return replace(plain, record=replace(plain.record, readiness=readiness, phase=phase))


def backends(
    seen: PlanInputs, own: Readiness = NOT_READY, **liveness: frozenset[NodeId]
) -> list[str]:
    reading = replace(
        seen.reading,
        restarting=liveness.get("restarting", frozenset()),
        unresponsive=liveness.get("unresponsive", frozenset()),
    )
    seen = replace(seen, readiness={ONE.id: own}, reading=reading)
    return [str(address) for address in overlay(seen).services[0].backends]


@pytest.mark.promise("readiness")
@pytest.mark.parametrize("phase", Phase)
def test_unready_replica_is_no_last_resort_in_any_phase(phase: Phase) -> None:
    seen = replace(view(replica(B, NOT_READY, phase)), phases={ONE.id: phase})
    assert backends(seen) == []
    assert backends(replace(seen, open_ports={ONE.id: [("tcp", 80)]})) == []


@pytest.mark.parametrize("phase", [Phase.SERVING, Phase.UNHEALTHY, Phase.NOT_LISTENING])
def test_only_ready_replica_is_used_even_if_impaired_or_on_a_suspected_node(phase: Phase) -> None:
    seen = view(replica(B, READY, phase), replica(C, NOT_READY))
    assert backends(seen) == [ON_B]
    assert backends(seen, unresponsive=frozenset({B})) == [ON_B]
    assert backends(seen, restarting=frozenset({B})) == [ON_B]


@pytest.mark.promise("readiness")
@pytest.mark.parametrize("phase", [Phase.SERVING, Phase.UNHEALTHY])
def test_frozen_result_yields_to_a_current_one(phase: Phase) -> None:
    current = replica(C, READY, phase)
    seen = view(replica(B, READY), current)
    assert backends(seen, restarting=frozenset({B})) == [ON_C]
    assert backends(seen, unresponsive=frozenset({B})) == [ON_C]
    assert backends(view(replica(B, STALE), current)) == [ON_C]
    assert backends(view(replica(B, STALE), replica(C, NOT_READY))) == [ON_B]


def test_replica_whose_daemon_is_dead_is_used_only_if_it_was_the_ready_one() -> None:
    def on_dead_node(readiness: Readiness) -> PlanInputs:
        return losing(replica(C, NOT_READY), stranded={B: ""}, words=(replica(B, readiness),))

    assert backends(on_dead_node(READY)) == [ON_B]
    assert backends(on_dead_node(READY), own=READY) == [OWN]
    assert backends(on_dead_node(NOT_READY)) == []
    assert backends(on_dead_node(Readiness.UNCHECKED)) == []  # the label was added meanwhile


def test_unready_replica_keeps_its_names_and_routes() -> None:
    plain = view(endpoint(B, 2), endpoint(C, 3))
    seen = replace(view(replica(B, READY), replica(C, NOT_READY)), readiness={ONE.id: NOT_READY})
    assert names(seen) == names(plain)
    assert overlay(seen).remotes == overlay(plain).remotes
    assert [backend.node_index for backend in planned(seen).ports[0].backends] == [2]
