"""Planning with a memo: the result equals a full computation, and costs only what changed."""

from collections.abc import Collection, Iterator
from dataclasses import replace
from ipaddress import IPv4Address
from random import Random
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.agent.endpoints.gossip_view import DecodedRecords, Endpoint
from cluster.agent.plan import scope_plan
from cluster.agent.plan.planner import PlanInputs, PlanResult, plan
from cluster.endpoint_records.records import (
    INGRESS_SCOPE,
    PUBLISHED_BY_HOSTNAME,
    EndpointRecord,
    Phase,
    RecordPort,
)
from cluster.model.access import AccessPolicy
from cluster.model.assignment import DirectoryEntry
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.service import EndpointMode, PublishMode
from dataplane.addressing import GATEWAY_POOL, gateway_subnet
from dataplane.driver import PeerPath
from dataplane.memo import Memo
from dataplane.plan import Protocol
from tests.support.operations import count_calls
from tests.unit.agent.objects import (
    INDEX,
    NET,
    A,
    B,
    C,
    assignment,
    info,
    published,
    service,
    task,
)
from tests.unit.agent.plan.plan_inputs import site

pytestmark = pytest.mark.promise("incremental-work")
NAMES = ("web", "db", "DB", "tasks.db", "tasks.tasks.db", "db.my-net1", *"efghijklmnopqrst")
"""Includes names that collide only after the planner has derived others from them."""
SERVICES = [ServiceId(f"s{n}") for n in range(4)]
ASSIGNMENTS = [
    assignment(task(1), services=(service(EndpointMode.VIP, published()),)),
    assignment(task(1), task(2), services=(replace(service(), policy=AccessPolicy(("db",))),)),
    assignment(replace(task(2), host_ports=(published(8081, PublishMode.HOST),))),
]


def random_address(rng: Random) -> IPv4Address:
    return IPv4Address("10.0.1.2") + rng.randrange(40)


def random_record(rng: Random, owner: NodeId, scope: str) -> EndpointRecord:
    key = TaskId(f"t{rng.randrange(1000)}")
    is_standalone = rng.random() < 0.3
    made = EndpointRecord(
        key,
        rng.choice((rng.choice(NAMES), f"x.1.{key}", f"x.2.{key}")),
        ServiceId(key) if is_standalone else rng.choice(SERVICES),
        rng.choice(NAMES),
        rng.choice(list(Phase)),
        allocation=rng.randrange(10**6),
        service_allocation=rng.randrange(3),
    )
    if scope == INGRESS_SCOPE:
        number = rng.choice((PUBLISHED_BY_HOSTNAME, 8080, 8081, 8082))
        address = gateway_subnet(INDEX[owner], GATEWAY_POOL).network_address + rng.randrange(2, 6)
        return replace(made, gateway_address=address, ports=(RecordPort(Protocol.TCP, number, 80),))
    return replace(
        made,
        address=random_address(rng),
        vip=None if is_standalone else random_address(rng),
        aliases=tuple(rng.sample(NAMES, rng.randrange(2))),
        hostname=rng.choice(("", rng.choice(NAMES))),
        is_guest=is_standalone and rng.random() < 0.5,
    )


def with_random_records(rng: Random, reading: DecodedRecords) -> DecodedRecords:
    """Add, withdraw or strand an endpoint, or change the liveness of the nodes."""
    owner, scope = rng.choice((B, C)), rng.choice((NET, NET, INGRESS_SCOPE))
    added = Endpoint(owner, random_record(rng, owner, scope))
    kept = [it for it in reading.endpoints.get(scope, ()) if rng.random() < 0.9]
    match rng.randrange(6):
        case 0:
            stranded = dict.fromkeys(rng.sample((B, C), rng.randrange(2)), "")
            live = {node: "" for node in (B, C) if node not in stranded}
            silent = frozenset(rng.sample((B, C), rng.randrange(2)))
            return replace(reading, live=live, stranded=stranded, unresponsive=silent)
        case 1:
            return replace(reading, stranded_endpoints={scope: (added,)})
        case _:
            return replace(reading, endpoints={**reading.endpoints, scope: (*kept, added)})


def changed(rng: Random, view: PlanInputs) -> PlanInputs:
    match rng.randrange(9):
        case 8:
            paths = (PeerPath(it, INDEX[it], is_encrypted=False) for it in (B, C))
            return replace(view, broken=frozenset(it for it in paths if rng.random() < 0.5))
        case 0:
            entries = {
                key: DirectoryEntry(
                    rng.choice(NAMES),
                    str(random_address(rng)),
                    aliases=(rng.choice(NAMES),),
                    hostnames=(rng.choice(NAMES),),
                    allocation=rng.randrange(3),
                )
                for key in rng.sample(SERVICES, 2)
            }
            assigned = replace(rng.choice(ASSIGNMENTS), directory={NET: entries})
            return replace(view, assignment=assigned, sandboxes=frozenset(assigned.tasks))
        case 1:
            return replace(view, phases={key: rng.choice(list(Phase)) for key in view.sandboxes})
        case 2:
            own, *others = info(*rng.choice(((A, B, C), (A, B)))).nodes
            own = replace(own, terminates_tls=rng.random() < 0.7, has_haproxy=rng.random() < 0.7)
            changes = replace(
                view.info,
                nodes=(own, *others),
                https=tuple(
                    site(key, is_routed=rng.random() < 0.5) for key in rng.sample(SERVICES, 2)
                ),
                serves_ipv6=rng.random() < 0.5,
                attaching_nodes=rng.choice(((), ((NET, (1, 2)),))),
            )
            return replace(view, info=changes)
        case _:
            return replace(view, reading=with_random_records(rng, view.reading))


def plan_as_one_group(view: PlanInputs) -> PlanResult | None:
    """Plan from scratch, and resolve the conflicts of each scope among all its endpoints."""

    def everything(groups: Collection[scope_plan.GroupKey]) -> list[scope_plan.GroupKey]:
        return [tuple(sorted(key for (key,) in groups))] if groups else []

    with mock.patch.object(scope_plan, "_overlapping", everything):
        return plan(view)


def check_changes(rng: Random, count: int) -> None:
    reading = DecodedRecords(live={B: "", C: ""})
    view = PlanInputs(A, ASSIGNMENTS[0], info(), frozenset({task(1).id}), reading=reading)
    memo = Memo()
    for _ in range(count):
        view = changed(rng, view)
        assert plan(view, memo) == plan_as_one_group(view)


@given(st.integers())
def test_incremental_plan_equals_a_full_computation(seed: int) -> None:
    check_changes(Random(seed), 12)


@pytest.mark.parametrize("alias", ["guest", "tasks.guest", "TASKS.guest", "guest.my-net1"])
def test_services_with_a_common_derived_name_are_planned_together(alias: str) -> None:
    one, other = (records(n, B, 1)[0] for n in (0, 1))
    guest = replace(one, service=ServiceId(one.task), service_name="guest", is_guest=True)
    container = replace(other, service=ServiceId(other.task), aliases=(alias,))
    reading = DecodedRecords({B: ""}, {NET: (Endpoint(B, guest), Endpoint(B, container))})
    view = PlanInputs(A, ASSIGNMENTS[0], info(), frozenset({task(1).id}), reading=reading)
    for name in ("guest", "web"):
        directory = {NET: {SERVICES[3]: DirectoryEntry("z", aliases=(f"tasks.{name}",))}}
        for each in (view, replace(view, assignment=replace(view.assignment, directory=directory))):
            assert plan(each) == plan_as_one_group(each)


def records(
    number: int, owner: NodeId, network: int, port: int = PUBLISHED_BY_HOSTNAME
) -> tuple[EndpointRecord, EndpointRecord]:
    """Return the network and ingress records of a service with one replica."""
    key, name = TaskId(f"t{number}"), f"s{number}"
    bare = EndpointRecord(key, f"{name}.1.{key}", ServiceId(name), name, Phase.SERVING)
    address = IPv4Address(f"10.0.{network}.20") + 2 * (number % 100)
    gateway = gateway_subnet(INDEX[owner], GATEWAY_POOL).network_address + 2 + number
    ports = (RecordPort(Protocol.TCP, port, 80),)
    return replace(bare, address=address, vip=address + 1), replace(
        bare, gateway_address=gateway, ports=ports
    )


def growing(shape: str, services: int, nodes: int = 3) -> Iterator[PlanInputs]:
    """Yield the inputs with this many remote services, and then with one more."""
    networks = services // 10 if shape == "many networks" else 1
    names = tuple(f"net{n + 1}" for n in range(networks))
    own = assignment(task(1, networks=names), networks=networks)
    more = [replace(info().nodes[1], id=NodeId(f"n{n}"), index=n) for n in range(4, nodes + 1)]
    cluster = replace(info(), nodes=(*info().nodes, *more), serves_ipv6=True)
    live = {it.id: f"192.0.2.{it.index}" for it in cluster.nodes[1:]}
    endpoints: dict[str, tuple[Endpoint, ...]] = {}
    for number in range(services + 1):
        is_https, third = shape == "hostnames", number % networks + 1
        made = records(number, B, third, PUBLISHED_BY_HOSTNAME if is_https else 9000 + number)
        for scope, record in zip((f"net{third}", INGRESS_SCOPE), made, strict=True):
            endpoints[scope] = (*endpoints.get(scope, ()), Endpoint(B, record))
        if is_https:
            cluster = replace(cluster, https=(*cluster.https, site(made[0].service)))
        if number >= services - 1:
            reading = DecodedRecords(live, dict(endpoints))
            yield PlanInputs(A, own, cluster, frozenset(own.tasks), reading=reading)


def calls_for_one_more(shape: str, services: int, nodes: int = 3) -> int:
    memo, (before, after) = Memo(), growing(shape, services, nodes)
    plan(before, memo)
    with count_calls() as calls:
        plan(after, memo)
    return calls.total


SHAPES = ["many networks", "one network", "hostnames"]


@pytest.mark.parametrize("shape", SHAPES)
def test_unchanged_service_costs_only_a_few_lookups(shape: str) -> None:
    assert calls_for_one_more(shape, 90) - calls_for_one_more(shape, 10) < 80 * 15


@pytest.mark.parametrize("shape", SHAPES)
def test_unchanged_node_costs_only_a_scan(shape: str) -> None:
    assert calls_for_one_more(shape, 10, 50) - calls_for_one_more(shape, 10, 10) < 40 * 6


def parts(result: PlanResult | None) -> list[object]:
    assert result is not None
    made, found = result.plan, list[object]()
    for it in made.networks:
        found += (*it.remotes, *it.services, *it.names, *it.pointers)
    routes = (route for port in result.https_routes.ports for route in port.routes if route.name)
    return [*found, *made.sandboxes, *made.ports, *routes]


@pytest.mark.parametrize("shape", SHAPES)
def test_unchanged_parts_are_the_identical_objects(shape: str) -> None:
    memo, (first, second) = Memo(), growing(shape, 20)
    draining = {
        scope: (replace(one, record=replace(one.record, phase=Phase.DRAINING)), *others)
        for scope, (one, *others) in second.reading.endpoints.items()
    }
    third = replace(second, reading=replace(second.reading, endpoints=draining))
    fourth = replace(third, reading=replace(third.reading, live={B: "192.0.2.2"}))
    before = parts(plan(first, memo))
    for view in (second, third, fourth):
        known, before = {it: it for it in before}, parts(plan(view, memo))
        assert all(known.get(it, it) is it for it in before)
