"""Names and VIPs of services without serving tasks, and the answers that starting tasks get."""

from dataclasses import replace
from ipaddress import IPv4Address, IPv6Network
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.agent.endpoints.gossip_view import DecodedRecords, Endpoint
from cluster.agent.endpoints.start_delays import DELAY_S_MAX, QUIET_S, StackStart
from cluster.agent.plan.planner import PlanInputs, plan
from cluster.agent.tasks.health import Probe, hosts_of
from cluster.endpoint_records.records import EndpointRecord, Phase
from cluster.model.assignment import Assignment, DirectoryEntry
from cluster.model.ids import Meta, ServiceId
from cluster.model.label_names import STACK_LABEL
from cluster.model.task import Task
from dataplane.dns.codec import AnswerRecords, Rcode, Type
from dataplane.dns.zone import Forward, Reply, Zone
from dataplane.plan import NodePlan, VirtualService
from tests.unit.agent.objects import NET, VIP, WEB, A, B, assignment, info, record, task
from tests.unit.agent.plan.name_lookups import container, resolve
from tests.unit.dataplane.dns.names import names_of, received
from tests.unit.dataplane.dns.sample_plan import question

pytestmark = [pytest.mark.promise("own-name"), pytest.mark.promise("service-names")]
DB_VIP = IPv4Address("10.0.1.3")
DB = DirectoryEntry("DB", str(DB_VIP), ("store",), ("db-1",), allocation=5000)
CLIENT = task(1, networks=("net1", "net2"))
STACK_TASK = replace(task(1), service_labels={STACK_LABEL: "shop"})


def planned(
    *records: EndpointRecord,
    entry: DirectoryEntry = DB,
    phase: Phase | None = Phase.SERVING,
    check: str = "",
    has_one_replica: bool = False,
) -> NodePlan:
    """Return the plan of a node that runs `CLIENT`, a task of `web`, in `phase`."""
    endpoints = tuple(Endpoint(B, it) for it in records)
    probe = Probe(("/bin/sh", "-c", check))
    assigned = assignment(CLIENT, networks=2)
    web = replace(assigned.services[WEB], has_one_replica=has_one_replica)
    view = PlanInputs(
        node=A,
        assignment=replace(
            assigned, services={WEB: web}, directory={NET: {ServiceId("db"): entry}}
        ),
        info=info(),
        sandboxes={CLIENT.id},
        phases={} if phase is None else {CLIENT.id: phase},
        checked_hosts={CLIENT.id: hosts_of(probe, {"URL": "http://web/"})} if check else {},
        reading=DecodedRecords(live={B: ""}, endpoints={"net1": endpoints, "net2": endpoints}),
    )
    result = plan(view)
    assert result
    return result.plan


def zone(node: NodePlan) -> Zone:
    return received(names_of(node)).zone(CLIENT.id)


def test_service_without_tasks_has_its_names_and_a_vip_without_backends() -> None:
    node = planned()
    assert VirtualService(DB_VIP, ()) in node.networks[0].services
    for name in ("db", "store", "db.my-net1"):
        assert resolve(zone(node), name) == {DB_VIP}
    assert resolve(zone(node), DB_VIP.reverse_pointer, Type.PTR) == {"DB.my-net1"}
    assert zone(node).answer(question("other", Type.A), Random(0)) == Forward()


@pytest.mark.parametrize("name", ["db", "store", "tasks.db", "tasks.store.my-net1", "db-1"])
def test_name_without_addresses_is_neither_forwarded_nor_taken_by_a_container(name: str) -> None:
    for records in ([], [container(name, 1)], [container(name, 2)]):
        names = zone(planned(*records, entry=replace(DB, vip="")))
        for kind in (Type.A, Type.PTR):
            assert names.answer(question(name, kind), Random(0)) == Reply(Rcode.NOERROR)


def test_shared_alias_omits_the_service_without_tasks() -> None:
    other = replace(record(2), aliases=("store",))
    assert resolve(zone(planned(other)), "store") == {IPv4Address(VIP)}
    elsewhere = replace(other, address=IPv4Address("10.0.2.12"))
    assert resolve(zone(planned(elsewhere)), "tasks.store") == {elsewhere.address}


@pytest.mark.parametrize("allocation", [4000, 6000], ids=["replayed record", "outdated directory"])
def test_later_allocation_wins_between_a_record_and_the_directory(allocation: int) -> None:
    is_later = allocation > DB.allocation
    rival = replace(record(2), service=ServiceId("rival"), service_name="db", vip=DB_VIP)
    node = planned(replace(rival, service_allocation=allocation))
    backends = {it.vip: set(it.backends) for it in node.networks[0].services}
    assert backends[DB_VIP] == ({rival.address} if is_later else set())
    assert resolve(zone(node), "tasks.db") == backends[DB_VIP]
    node = planned(replace(record(2), address=DB_VIP, allocation=allocation))
    assert resolve(zone(node), "db") == (set() if is_later else {DB_VIP})


@pytest.mark.parametrize("phase", [None, Phase.STARTING])
def test_starting_task_resolves_itself_and_its_starting_peers(phase: Phase | None) -> None:
    node = planned(record(2), record(3, Phase.STARTING), record(4, Phase.DRAINING), phase=phase)
    assert resolve(zone(node), "tasks.web") == {record(n).address for n in (1, 2, 3)}
    assert resolve(zone(node), "web") == {IPv4Address(VIP)}
    assert node.networks[0].services[0].backends == (record(2).address,)
    name = f"{record(3).task_name}.my-net1"
    assert resolve(zone(node), "13.1.0.10.in-addr.arpa", Type.PTR) == {name}
    assert resolve(zone(node), name) == {record(3).address}


def test_vip_leads_to_starting_tasks_while_none_serves() -> None:
    others = (record(2, Phase.STARTING), record(3, Phase.DRAINING))
    node = planned(*others, phase=Phase.STARTING, check="/bin/check")
    assert node.networks[0].services[0].backends == (record(1).address, record(2).address)
    assert resolve(zone(node), "web") == {IPv4Address(VIP)}, "a member must find the others"


@pytest.mark.parametrize("phase", [None, *Phase])
@pytest.mark.parametrize("overlapping", [(), (record(2),)])
def test_only_replica_resolves_its_service_to_itself(
    phase: Phase | None, overlapping: tuple[EndpointRecord, ...]
) -> None:
    names = zone(planned(*overlapping, phase=phase, has_one_replica=True))
    assert resolve(names, "web") == {record(1).address}
    assert resolve(names, "web.my-net2") == {IPv4Address("10.0.2.11")}
    assert resolve(names, "db") == {DB_VIP}


@pytest.mark.parametrize(("phase", "check"), [(Phase.SERVING, ""), (Phase.STARTING, "/bin/check")])
def test_only_replica_finds_another_service_under_a_name_that_both_have(
    phase: Phase, check: str
) -> None:
    other = replace(record(2, phase), service=ServiceId("db"), service_name="DB", vip=DB_VIP)
    entry = replace(DB, aliases=("web",))
    other = replace(other, aliases=entry.aliases)
    node = planned(other, entry=entry, phase=phase, check=check, has_one_replica=True)
    assert resolve(zone(node), "web") == {IPv4Address(VIP), DB_VIP}


def test_other_clients_do_not_get_starting_tasks_while_one_serves() -> None:
    records = (record(2), record(3, Phase.STARTING))
    assert resolve(zone(planned(*records)), "tasks.web") == {record(n).address for n in (1, 2)}
    others = (replace(it, service=ServiceId("app"), service_name="app", vip=None) for it in records)
    assert resolve(zone(planned(*others, phase=Phase.STARTING)), "tasks.app") == {record(2).address}


@pytest.mark.parametrize(
    "check",
    ["curl -f http://Web:80/", "nc -z web.my-net1 80", "wget ${URL}", "mysqladmin -hweb ping"],
)
def test_starting_task_checks_itself_instead_of_the_old_task(check: str) -> None:
    names = zone(planned(record(2), phase=Phase.STARTING, check=check))
    for name, address in (("web", "10.0.1.11"), ("web.my-net2", "10.0.2.11")):
        answer = AnswerRecords((IPv4Address(address),), 0)
        assert names.answer(question(name, Type.A), Random(0)) == Reply(Rcode.NOERROR, answer)
    assert resolve(names, "tasks.web") == {record(n).address for n in (1, 2)}
    assert resolve(names, "db") == {DB_VIP}


@pytest.mark.parametrize(
    "check", ["web status", "/bin/web ping", "curl localhost/web", "nc web2 1"]
)
def test_starting_task_finds_serving_peers_under_a_name_that_its_check_lacks(check: str) -> None:
    names = zone(planned(record(2), phase=Phase.STARTING, check=check))
    assert resolve(names, "web") == {IPv4Address(VIP)}
    assert resolve(zone(planned(phase=Phase.STARTING, check=check)), "web") == {record(1).address}


def test_starting_task_checks_itself_over_ipv6_if_it_listens_there() -> None:
    node, own = planned(record(2), phase=Phase.STARTING, check="nc web 1"), IPv4Address("10.0.1.11")
    first = replace(node.networks[0], subnet6=IPv6Network("fd00::/64"))
    assert first.dual_stack
    for network, expected in (
        (first, [first.dual_stack.to_ipv6(own)]),
        (replace(first, ipv4_only=frozenset({own})), []),
    ):
        names = zone(replace(node, networks=(network, node.networks[1])))
        assert resolve(names, "web", Type.AAAA) == set(expected)


@given(st.text(max_size=200))
def test_host_of_a_url_is_found_after_any_text(text: str) -> None:
    assert "web" in hosts_of(Probe(("curl", text, "http://web/")), {})


def deploying(first: Task, other_services: int) -> Assignment:
    services = [WEB, *(ServiceId(str(n)) for n in range(other_services))]
    directory = {NET: {service: DirectoryEntry(service) for service in services}}
    return Assignment(tasks={first.id: first}, directory=directory)


@pytest.mark.parametrize(
    ("services", "ends_at"), [(1, QUIET_S), (4, 3 + QUIET_S), (30, DELAY_S_MAX)]
)
def test_first_task_of_a_stack_waits_while_services_appear(services: int, ends_at: float) -> None:
    delays = StackStart()
    for now in range(30):
        delays.update(deploying(STACK_TASK, min(now, services - 1)), now)
        assert delays.is_delayed(STACK_TASK.id, now) == (now < ends_at)


def test_later_tasks_and_tasks_outside_stacks_are_not_delayed() -> None:
    for other in (task(1), replace(STACK_TASK, meta=Meta(created_at=10.0))):
        delays = StackStart()
        delays.update(deploying(other, 1), 0.0)
        assert not delays.is_delayed(other.id, 0.0)
