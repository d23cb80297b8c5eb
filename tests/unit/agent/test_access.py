"""Access policies in a node's plan, and the wait of a starting task for other nodes' policies."""

import asyncio
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from cluster.agent.endpoints.gossip_view import DecodedRecords, Endpoint
from cluster.agent.endpoints.start_delays import START_WAIT_S_MAX
from cluster.agent.plan.planner import PlanInputs, plan
from cluster.endpoint_records.records import Phase
from cluster.model.access import AccessPolicy
from cluster.model.assignment import Assignment, DirectoryEntry
from cluster.model.ids import NodeId, ServiceId
from cluster.model.labels import ServiceSettings
from cluster.model.service import EndpointMode, PublishMode
from cluster.model.task import TaskState
from dataplane.plan import Sandbox
from dataplane.policy import Callers, Policy, SourceCheck
from gossip.messages import MemberState
from tests.unit.agent.bench import Bench
from tests.unit.agent.objects import (
    NET,
    A,
    B,
    C,
    assignment,
    info,
    network,
    published,
    record,
    service,
    task,
)
from tests.unit.agent.several_nodes import benches, on, told
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual

pytestmark = pytest.mark.promise("access-policy")
POLICY = AccessPolicy(services=("api", "web"), guests=(f"vm@{B}",))
WEB = replace(service(EndpointMode.VIP, published()), policy=POLICY)
RESTRICTED = assignment(task(1), services=(WEB,))


def addresses(*numbers: int) -> frozenset[IPv4Address]:
    return frozenset(IPv4Address(f"10.0.1.{10 + number}") for number in numbers)


def caller(number: int, name: str, phase: Phase = Phase.SERVING, owner: NodeId = B) -> Endpoint:
    made = replace(record(number, phase), service=ServiceId(name), service_name=name, vip=None)
    return Endpoint(owner, made)


def standalone(number: int, name: str, *, is_guest: bool = False) -> Endpoint:
    made = caller(number, name).record
    return Endpoint(B, replace(made, service=ServiceId(made.task), is_guest=is_guest))


def sandbox(
    assigned: Assignment, *endpoints: Endpoint, stranded: tuple[Endpoint, ...] = ()
) -> Sandbox:
    reading = DecodedRecords({B: ""}, {NET: endpoints}, stranded={C: ""})
    reading = replace(reading, stranded_endpoints={NET: stranded})
    planned = plan(PlanInputs(A, assigned, info(), assigned.tasks, reading=reading))
    assert planned is not None
    return planned.plan.sandboxes[0]


def test_policy_admits_listed_callers_in_every_phase() -> None:
    aliased = caller(6, "other")
    found = sandbox(
        RESTRICTED,
        *(caller(2 + phase, "API", phase) for phase in Phase),
        replace(aliased, record=replace(aliased.record, aliases=("api",), hostname="api")),
        standalone(5, "vm", is_guest=True),
        standalone(9, "api", is_guest=True),
        standalone(7, "api"),
        standalone(8, "vm"),
        stranded=(caller(10, "api", owner=C),),
    )
    callers = Callers(addresses(1, 2, 3, 4, 5, 10), addresses(6, 7, 8, 9))
    assert found.policy == Policy((callers,), frozenset({("tcp", 80)}))


def test_guest_is_denied_on_another_node_than_the_policy_names() -> None:
    web = replace(WEB, policy=replace(POLICY, guests=(f"vm@{C}",)))
    policy = sandbox(
        assignment(task(1), services=(web,)), standalone(5, "vm", is_guest=True)
    ).policy
    assert policy is not None
    assert policy.callers == (Callers(addresses(1), addresses(5)),)


def test_host_mode_port_is_open_on_the_gateway_interface() -> None:
    one = replace(task(1), host_ports=(published(mode=PublishMode.HOST),))
    policy = sandbox(assignment(one, services=(replace(service(), policy=POLICY),))).policy
    assert policy is not None
    assert policy.published == {("tcp", 80)}


@pytest.mark.parametrize("is_stranded", [False, True])
def test_reused_address_is_denied_despite_an_outdated_record(*, is_stranded: bool) -> None:
    old, new = caller(2, "api"), caller(3, "other", owner=C if is_stranded else B)
    new = replace(new, record=replace(new.record, address=old.record.address))
    found = (
        sandbox(RESTRICTED, old, stranded=(new,)) if is_stranded else sandbox(RESTRICTED, new, old)
    )
    assert found.policy is not None
    assert found.policy.callers == (Callers(addresses(1), addresses(2)),)


@pytest.mark.parametrize(
    ("has_policy", "label", "expected"),
    [
        (False, None, SourceCheck.IF_SUPPORTED),
        (True, None, SourceCheck.REQUIRED),
        (False, True, SourceCheck.REQUIRED),
        (True, False, SourceCheck.OFF),
    ],
)
def test_source_check_depends_on_network_policies_and_label(
    *, has_policy: bool, label: bool | None, expected: SourceCheck
) -> None:
    assigned = replace(
        assignment(
            task(1), services=(replace(service(), settings=ServiceSettings(anti_spoofing=label)),)
        ),
        networks={NET: network()},
        directory={NET: {ServiceId("db"): DirectoryEntry("db", is_restricted=has_policy)}},
    )
    assert sandbox(assigned).interfaces[0].source_check is expected


def allowed(bench: Bench) -> frozenset[object]:
    policies = [it.policy for it in bench.driver.plan.sandboxes if it.policy is not None]
    return frozenset(a for policy in policies for a in policy.callers[0].allowed)


@pytest.mark.parametrize("destination", ["slow", "stuck", "dead"])
@virtual
async def test_caller_waits_for_reachable_destination_nodes(
    tmp_path: Path, destination: str
) -> None:
    nodes = benches(tmp_path, A, B)
    async with nodes[A].task_manager() as first, nodes[B].task_manager() as second:
        told(first, RESTRICTED)
        told(second, assignment(on(B, 2)))
        await asyncio.sleep(10)
        nodes[A].driver.delay_s = 1.0 if destination == "slow" else 60.0
        if destination == "dead":
            nodes[A].ether.set_state(A, MemberState.DEAD)
        second.set_assignment(assignment(on(B, 2), on(B, 3)))
        took_s = await wait_until(lambda: TaskState.RUNNING in nodes[B].states(task(3).id))
        expected_s = {"slow": 1.0, "stuck": START_WAIT_S_MAX, "dead": 0.0}[destination]
        assert expected_s <= took_s < expected_s + 0.9
        assert (addresses(3) <= allowed(nodes[A])) == (destination == "slow")
        assert second.stats().plan.start_timeouts == (destination == "stuck")


@virtual
async def test_policy_outlasts_its_service_and_a_daemon_restart(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        told(task_manager, assignment(task(1)))
        await wait_until(lambda: TaskState.RUNNING in bench.states(task(1).id))
        task_manager.set_assignment(RESTRICTED)
        task_manager.set_assignment(replace(RESTRICTED, services={}))
        await asyncio.sleep(1)
        assert allowed(bench) == addresses(1)
    async with bench.task_manager() as task_manager:
        told(task_manager, replace(RESTRICTED, services={}))
        await asyncio.sleep(10)
        assert allowed(bench) == addresses(1)


def test_reused_address_is_denied_despite_the_record_of_a_lost_node() -> None:
    old, new = caller(2, "api", owner=C), caller(3, "other")
    new = replace(new, record=replace(new.record, address=old.record.address))
    found = sandbox(RESTRICTED, new, stranded=(old,))
    assert found.policy is not None
    assert found.policy.callers == (Callers(addresses(1), addresses(2)),)
