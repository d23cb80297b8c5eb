"""A node never knows a port without its restriction, and applies the managers' latest one."""

from dataclasses import replace
from ipaddress import ip_address

import pytest

from cluster.agent.endpoints.gossip_view import DecodedRecords, Endpoint
from cluster.agent.plan.planner import RESERVED_MAX, PlanInputs, PlanResult, plan
from cluster.endpoint_records.build import build_records
from cluster.endpoint_records.records import (
    BODY_BYTES_MAX,
    INGRESS_SCOPE,
    Phase,
    decode_body_untrusted,
    encode_body,
)
from cluster.model.assignment import Assignment, ServiceInfo
from cluster.model.ids import NodeId, ServiceId
from cluster.model.labels import PORT_ADDRESSES_MAX, PORT_SOURCES_MAX
from cluster.model.service import EndpointMode, PortSpec, PublishMode
from dataplane.access import OPEN, Access
from dataplane.addressing import GATEWAY_POOL, gateway_subnet
from dataplane.driver import Listener
from tests.unit.agent.objects import INDEX, A, B, C, assignment, info, published, service, task

pytestmark = pytest.mark.promise("restricted-ports")
OFFICE = Access(sources=("203.0.113.0/28",))
BOUND = Access(addresses=("10.0.0.5/32",))


def publishing(allocation: int, *ports: PortSpec) -> ServiceInfo:
    made = service(EndpointMode.VIP, *ports)
    return replace(made, endpoint=replace(made.endpoint, allocation=allocation))


def announced(node: NodeId, access: Access, allocation: int) -> Endpoint:
    """Return a replica's ingress record as another node decodes it."""
    web = publishing(allocation, replace(published(), access=access))
    subnet = gateway_subnet(INDEX[node], GATEWAY_POOL)
    *_, (_, record) = build_records(task(INDEX[node]), web, {}, subnet)
    return Endpoint(node, decode_body_untrusted(encode_body(record), Phase.SERVING))


def seen(*endpoints: Endpoint) -> PlanInputs:
    """Return the inputs of a node that has no tasks, and so learns of ports only by gossip."""
    reading = DecodedRecords(live={B: "", C: ""}, endpoints={INGRESS_SCOPE: endpoints})
    return PlanInputs(A, Assignment(), replace(info(), serves_ipv6=True), reading=reading)


def planned(inputs: PlanInputs) -> PlanResult:
    made = plan(inputs)
    assert made is not None
    return made


@pytest.mark.parametrize(("old", "new"), [(OPEN, OFFICE), (OFFICE, OPEN), (OFFICE, BOUND)])
def test_latest_restriction_applies_to_replicas_with_outdated_records(
    old: Access, new: Access
) -> None:
    endpoints = (announced(B, old, 5), announced(C, new, 6))
    for order in (endpoints, endpoints[::-1]):
        (port,) = planned(seen(*order)).plan.ports
        assert (port.access, len(port.backends)) == (new, 2)


def test_restricted_host_mode_task_is_not_a_backend_of_the_ports_next_owner() -> None:
    port = replace(published(mode=PublishMode.HOST), access=OFFICE)
    old = replace(task(1), service=ServiceId("old"), host_ports=(port,))
    inputs = replace(
        seen(announced(B, OPEN, 9)),
        assignment=assignment(old, services=(replace(publishing(3), id=old.service),)),
        phases={old.id: Phase.SERVING},
    )
    (served,) = planned(inputs).plan.ports
    assert (served.access, [it.node_index for it in served.backends]) == (OPEN, [2])


def test_largest_restriction_fits_a_record_with_the_longest_names() -> None:
    cidrs = tuple(f"2001:db8::{2 * n + 2:x}/128" for n in range(PORT_SOURCES_MAX))
    access = Access(cidrs[:PORT_ADDRESSES_MAX], cidrs)
    ports = [PortSpec("sctp", 60000 + n, 60000 + n, access=access) for n in range(60)]
    longest = replace(
        task(), service=ServiceId("s" * 25), service_name="n" * 63, node=NodeId("m" * 25), slot=0
    )
    web, subnet = publishing(2**40, *ports, published()), gateway_subnet(1, GATEWAY_POOL)
    found: dict[int, Access] = {}
    for _, record in build_records(replace(longest, allocation=2**40), web, {}, subnet):
        body = encode_body(record)
        assert len(body) <= BODY_BYTES_MAX
        decoded = decode_body_untrusted(body, Phase.SERVING)
        found |= {port.published: decoded.access for port in decoded.ports}
    assert found == {8080: OPEN} | {port.published_port: access for port in ports}


@pytest.mark.parametrize(
    ("access", "address", "is_yielded"),
    [
        (OPEN, "127.0.0.53", False),
        (OPEN, "::ffff:127.0.0.53", False),
        (OPEN, "::1", True),
        (OPEN, "127.0.0.1", True),
        (Access(addresses=("0.0.0.0/0",)), "127.0.0.1", False),
        (OPEN, "10.0.0.5", True),
        (Access(addresses=("0.0.0.0/0",)), "127.0.0.53", False),
        (Access(addresses=("127.0.0.1/32",)), "127.0.0.1", True),
        (BOUND, "127.0.0.53", False),
        (BOUND, "::1", False),
        (BOUND, "10.0.0.5", True),
        (BOUND, "::ffff:10.0.0.5", True),
        (BOUND, "0.0.0.0", True),
        (BOUND, "::", True),
        (Access(addresses=("::/0",)), "0.0.0.0", False),
    ],
)
def test_port_is_yielded_only_to_a_program_that_shares_an_address(
    access: Access, address: str, *, is_yielded: bool
) -> None:
    taken = {Listener("tcp", 8080, ip_address(address))}
    assert bool(planned(replace(seen(announced(B, access, 1)), taken=taken)).yielded) is is_yielded


def test_port_is_served_beside_the_addresses_of_host_programs() -> None:
    def beside(*addresses: str, is_rootless: bool = False) -> PlanResult:
        taken = {Listener("tcp", 8080, ip_address(it)) for it in addresses}
        view = seen(announced(B, OPEN, 1))
        view = replace(view, info=replace(view.info, serves_ipv6=True))
        return planned(replace(view, taken=taken, has_reachable_ports=not is_rootless))

    made = beside("127.0.0.54", "::ffff:127.0.0.53")
    assert [it.reserved for it in made.plan.ports] == [("127.0.0.53", "127.0.0.54")]
    assert [it.is_listening for it in made.https_routes.ports] == [True]
    for made in (beside("127.0.0.1"), beside("::1")):  # clients of `localhost` try both
        assert [it.reserved for it in made.plan.ports] == [("127.0.0.1", "::1")]
        assert [it.is_listening for it in made.https_routes.ports] == [False]
    many = (f"127.0.1.{it}" for it in range(RESERVED_MAX + 1))
    for made in (beside("127.0.0.1", "::"), beside("127.0.0.1", is_rootless=True), beside(*many)):
        assert not made.plan.ports
        assert made.yielded == {("tcp", 8080)}


@pytest.mark.parametrize(
    ("access", "expected"),
    [
        (OPEN, ["0.0.0.0", "::"]),
        (OFFICE, ["0.0.0.0"]),
        (BOUND, ["10.0.0.5"]),
        (Access(addresses=("10.0.0.0/24", "2001:db8::5/128")), ["0.0.0.0", "2001:db8::5"]),
    ],
)
def test_rootless_proxy_listens_only_where_clients_are_admitted(
    access: Access, expected: list[str]
) -> None:
    inputs = replace(seen(announced(B, access, 1)), has_reachable_ports=False)
    ports = planned(inputs).https_routes.without_hostnames().ports
    assert [port.address for port in ports if port.is_listening] == expected
    assert {route.access for port in ports for route in port.routes} == {access}


def test_upgraded_cluster_has_no_ipv6_listeners() -> None:
    assert not planned(replace(seen(announced(B, OPEN, 1)), info=info())).https_routes.ports
