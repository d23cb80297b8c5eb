"""Standalone containers, whose names a worker chooses, cannot take a service's DNS names."""

from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from cluster.agent.endpoints.conflicts import resolve_conflicts
from cluster.agent.endpoints.gossip_view import Endpoint
from cluster.agent.plan.network_plan import plan_network
from cluster.endpoint_records.records import EndpointRecord, Phase
from cluster.model.ids import ServiceId
from dataplane.dns.codec import Type
from dataplane.dns.from_plan import names_in
from dataplane.dns.zone import Names, View, Zone
from tests.unit.agent.objects import B, network, record
from tests.unit.agent.plan.name_lookups import container, resolve
from tests.unit.dataplane.dns.names import received

pytestmark = pytest.mark.promise("worker-containers")
SERVICE = replace(record(1), aliases=("shop",))
NAMES = ("web", "tasks.web", "shop", "tasks.shop", SERVICE.task_name)
QUERIES = (*NAMES, *(f"{name}.my-net1" for name in NAMES))


def zone(*records: EndpointRecord) -> Zone:
    """Return the DNS server's zone for a task that is attached to net2 first, then to net1."""
    settled = resolve_conflicts(Endpoint(B, each) for each in records)
    plans = [plan_network(network(f"net{n}", n), settled, (), {}) for n in (2, 1)]
    networks = {plan.id: names_in(plan) for plan in plans}
    names = Names(networks, {"task": View(tuple(networks), has_upstream=False)})
    return received(names).zone("task")


@pytest.mark.parametrize("subnet", [1, 2], ids=["same network", "earlier network"])
@pytest.mark.parametrize("phase", Phase)
def test_container_changes_no_answer_about_a_service(subnet: int, phase: Phase) -> None:
    service, other = replace(SERVICE, phase=phase), container("other", subnet)
    expected = {query: resolve(zone(service), query) for query in QUERIES}
    assert all(expected.values())
    for name in (*QUERIES, *map(str.upper, QUERIES)):
        for hostile in (
            container(name, subnet),
            replace(other, aliases=(name,)),
            replace(other, hostname=name),
        ):
            names = zone(service, hostile)
            assert {query: resolve(names, query) for query in QUERIES} == expected, hostile


def test_container_keeps_the_names_that_no_service_has() -> None:
    tool = replace(container("tool"), aliases=("web", "debug"))
    for query in ("tool", "debug", "tool.my-net1"):
        assert resolve(zone(SERVICE, tool), query) == {tool.address}


def test_reverse_lookup_of_a_container_never_names_a_service() -> None:
    query = "99.1.0.10.in-addr.arpa"
    assert resolve(zone(SERVICE, container("tool")), query, Type.PTR) == {"tool.my-net1"}
    assert resolve(zone(SERVICE, container("Web")), query, Type.PTR) == set()


@pytest.mark.parametrize("host", [50, 150])
def test_guest_keeps_its_name_from_an_outdated_record_and_from_aliases(host: int) -> None:
    guest = replace(container("db"), is_guest=True, allocation=20)
    task, address = record(8).task, IPv4Address(f"10.0.1.{host}")
    detached = replace(guest, task=task, service=ServiceId(task), address=address, allocation=10)
    names = zone(guest, replace(detached, aliases=("db.my-net1",)))
    for query in ("db", "db.my-net1", "db.my-net1.hivewire.internal"):
        assert resolve(names, query) == {guest.address}
