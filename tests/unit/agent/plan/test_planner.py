"""The planner: one golden plan, and properties that hold for every plan."""

from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.agent.endpoints.gossip_view import DecodedRecords, Endpoint
from cluster.agent.plan.access_plan import with_retained_policies
from cluster.agent.plan.planner import PlanInputs, plan
from cluster.endpoint_records.records import INGRESS_SCOPE, Phase
from cluster.model.assignment import ClusterInfo, HttpsInfo
from cluster.model.container import ContainerOptions, NodeNetwork
from cluster.model.ids import ClusterId, FileId, NodeId, ServiceId, TaskId
from cluster.model.labels import ServiceSettings
from cluster.model.service import EndpointMode, PublishMode
from cluster.model.task import short_id
from dataplane.addressing import wireguard_address
from dataplane.driver import Listener
from dataplane.memo import Memo
from dataplane.plan import (
    EncryptedPeer,
    IngressBackend,
    Interface,
    Name,
    Network,
    NodePlan,
    Peer,
    Pointer,
    Protocol,
    PublishedPort,
    RemoteEndpoint,
    Sandbox,
    Underlay,
    VirtualService,
    WireGuardConfig,
)
from tests.unit.agent.objects import (
    NET,
    VIP,
    A,
    B,
    C,
    allocated,
    assignment,
    endpoint,
    info,
    ingress_record,
    network,
    published,
    record,
    service,
    task,
)
from tests.unit.agent.plan.plan_inputs import LIVE, ONE, losing, names, overlay, planned, view

OWN_ADDRESS = IPv4Address("10.0.1.11")


def ip(text: str) -> IPv4Address:
    return IPv4Address(text)


def by_name(*names: Name) -> tuple[Name, ...]:
    return tuple(sorted(names, key=lambda name: name.name))


def test_plan_matches_the_golden_plan() -> None:
    two = f"web.2.{task(2).id}"
    one = f"web.1.{ONE.id}"
    vip = ip(VIP)
    made = planned(view(endpoint(B, 2), endpoint(C, 3, Phase.DRAINING)))
    assert made == NodePlan(
        underlay=Underlay(1, ip("192.0.2.1"), 4789),
        host_ports=frozenset({(Protocol.TCP, 80), (Protocol.TCP, 443)}),
        cluster_ports=frozenset(
            {(Protocol.TCP, 2377), (Protocol.TCP, 7946), (Protocol.UDP, 7946), (Protocol.UDP, 4789)}
        ),
        node_addresses=frozenset(ip(f"192.0.2.{n}") for n in (1, 2, 3)),
        peers=(Peer(2, ip("192.0.2.2")), Peer(3, ip("192.0.2.33"))),
        networks=(
            Network(
                id=NET,
                name="my-net1",
                vni=5001,
                subnet=IPv4Network("10.0.1.0/24"),
                gateway=ip("10.0.1.1"),
                remotes=(
                    RemoteEndpoint(ip("10.0.1.12"), "02:42:0a:00:01:0c", ip("192.0.2.2")),
                    RemoteEndpoint(ip("10.0.1.13"), "02:42:0a:00:01:0d", ip("192.0.2.33")),
                ),
                services=(VirtualService(vip, (OWN_ADDRESS, ip("10.0.1.12"))),),
                names=by_name(
                    Name("shop", (vip,)),
                    Name(short_id(ONE.id), (OWN_ADDRESS,)),
                    Name(short_id(task(2).id), (ip("10.0.1.12"),)),
                    Name(short_id(task(3).id), (ip("10.0.1.13"),)),
                    Name("tasks.shop", (OWN_ADDRESS,)),
                    Name("tasks.web", (OWN_ADDRESS, ip("10.0.1.12"))),
                    Name("web", (vip,)),
                    Name(one, (OWN_ADDRESS,)),
                    Name(two, (ip("10.0.1.12"),)),
                    Name(f"web.3.{task(3).id}", (ip("10.0.1.13"),)),
                ),
                pointers=(
                    Pointer(vip, "web.my-net1"),
                    Pointer(OWN_ADDRESS, f"{one}.my-net1"),
                    Pointer(ip("10.0.1.12"), f"{two}.my-net1"),
                    Pointer(ip("10.0.1.13"), f"web.3.{task(3).id}.my-net1"),
                ),
            ),
        ),
        sandboxes=(
            Sandbox(
                ONE.id,
                (Interface(NET, OWN_ADDRESS, "02:42:0a:00:01:0b"),),
                ip("100.64.1.11"),
                ingress_ports=frozenset({(Protocol.TCP, 80)}),
            ),
        ),
        ports=(
            PublishedPort(
                Protocol.TCP,
                8080,
                (
                    IngressBackend(1, ip("100.64.1.11"), 80),
                    IngressBackend(2, ip("100.64.2.12"), 80),
                ),
            ),
        ),
    )


def test_dnsrr_answers_with_the_tasks() -> None:
    seen = view()
    seen = replace(seen, assignment=assignment(ONE, services=(service(EndpointMode.DNSRR),)))
    assert names(seen)["web"] == [str(OWN_ADDRESS)]
    assert overlay(seen).services == ()


def test_host_mode_answers_with_own_tasks_only() -> None:
    own = replace(ONE, host_ports=(published(9090, PublishMode.HOST),))
    later = service(EndpointMode.VIP, published(9091, PublishMode.HOST))
    seen = replace(view(), assignment=assignment(own, services=(later,)))
    assert planned(seen).ports == (
        PublishedPort(Protocol.TCP, 8080, (IngressBackend(2, ip("100.64.2.12"), 80),)),
        PublishedPort(Protocol.TCP, 9090, (IngressBackend(1, ip("100.64.1.11"), 80),)),
    )


@pytest.mark.parametrize("phase", [Phase.STARTING, Phase.SERVING])
def test_host_port_of_a_replica_is_reachable_only_once_it_serves(phase: Phase) -> None:
    port = published(9090, PublishMode.HOST)
    own = assignment(replace(ONE, host_ports=(port,)), services=(service(EndpointMode.VIP, port),))
    seen = replace(
        view(), assignment=own, phases={ONE.id: phase}, reading=DecodedRecords(live=LIVE)
    )
    made = plan(seen)
    assert made is not None
    is_serving = phase is Phase.SERVING
    assert any(it.backends for it in made.plan.ports) is is_serving
    assert made.reachable.local == ({"web"} if is_serving else set())


def test_published_port_is_skipped_when_a_host_program_uses_it() -> None:
    ports = (("tcp", 8080), ("tcp", 22), ("udp", 8080))
    made = plan(replace(view(), taken={Listener(*port, ip("0.0.0.0")) for port in ports}))
    assert made is not None
    assert made.plan.ports == ()
    assert made.yielded == {("tcp", 8080)}
    unhindered = plan(view())
    assert unhindered is not None
    assert unhindered.reachable.anywhere
    assert made.reachable.anywhere == made.reachable.local == set()


@pytest.mark.parametrize("phase", [None, Phase.STARTING, Phase.DRAINING])
def test_port_without_backends_refuses(phase: Phase | None) -> None:
    seen = replace(
        view(), phases={} if phase is None else {ONE.id: phase}, reading=DecodedRecords(live=LIVE)
    )
    assert planned(seen).ports == (PublishedPort(Protocol.TCP, 8080, ()),)


@pytest.mark.parametrize(
    ("phase", "backends"), [(Phase.STARTING, (OWN_ADDRESS,)), (Phase.DRAINING, ())]
)
def test_service_without_serving_tasks_has_its_names_and_leads_only_to_starting_ones(
    phase: Phase, backends: tuple[IPv4Address, ...]
) -> None:
    """Peers of one service look each other up before any of them listens."""
    seen = replace(view(), phases={ONE.id: phase})
    assert overlay(seen).services == (VirtualService(ip(VIP), backends),)
    assert names(seen)["web"] == [VIP]
    assert names(seen)["tasks.web"] == [str(OWN_ADDRESS)]
    assert [pointer.address for pointer in overlay(seen).pointers] == [ip(VIP), OWN_ADDRESS]


def test_service_name_resolves_to_serving_tasks_if_any() -> None:
    seen = view(endpoint(B, 2, Phase.STARTING))
    assert names(seen)["tasks.web"] == [str(OWN_ADDRESS)]
    assert names(seen)[f"web.2.{task(2).id}"] == ["10.0.1.12"]


@pytest.mark.promise("network-isolation")
def test_task_on_only_internal_networks_has_no_egress() -> None:
    seen = view()
    inside = allocated(replace(seen.assignment, networks={NET: network(internal=True)}))
    made = planned(replace(seen, assignment=inside))
    assert made.sandboxes[0].gateway_address is None
    assert made.networks[0].internal
    assert made.ports[0].backends == (IngressBackend(2, ip("100.64.2.12"), 80),)


def test_only_the_bridge_node_network_gets_a_gateway_address() -> None:
    seen = view()
    inside = {NET: network(internal=True)}
    for own, networks in ((NodeNetwork.BRIDGE, (NET,)), (NodeNetwork.NONE, ())):
        one = task(networks=networks, options=ContainerOptions(network=own))
        told = allocated(replace(assignment(one), networks=inside))
        (sandbox,) = planned(replace(seen, assignment=told)).sandboxes
        assert (sandbox.gateway_address is not None) == (own is NodeNetwork.BRIDGE)


def test_task_waits_for_its_networks() -> None:
    seen = view()
    unallocated = replace(network(), subnet="")
    for networks in ({}, {NET: unallocated}):
        assert planned(replace(seen, assignment=replace(seen.assignment, networks=networks))) == (
            replace(planned(seen), sandboxes=(), networks=())
        )


def test_interfaces_keep_their_order() -> None:
    both = task(1, networks=("net2", "net1"))
    made = planned(replace(view(), assignment=assignment(both, networks=2)))
    assert [i.network for i in made.sandboxes[0].interfaces] == ["net2", "net1"]
    assert [n.id for n in made.networks] == ["net1", "net2"]


def test_no_plan_before_the_node_is_known() -> None:
    assert plan(replace(view(), info=info(B, C))) is None
    assert plan(replace(view(), info=ClusterInfo(ClusterId("cluster")))) is None


def test_network_uses_the_mtu_option() -> None:
    seen = view()
    tuned = network()
    spec = replace(tuned.spec, options={"com.docker.network.driver.mtu": "1300"})
    made = overlay(
        replace(
            seen, assignment=replace(seen.assignment, networks={NET: replace(tuned, spec=spec)})
        )
    )
    assert made.mtu == 1250  # the option is the links' MTU, and VXLAN needs 50 bytes


def encrypted(seen: PlanInputs, keys: dict[NodeId, bytes]) -> PlanInputs:
    """Return inputs with an encrypted network, in which these nodes have WireGuard keys."""
    clear = network()
    spec = replace(clear.spec, options={"encrypted": ""})
    nodes = tuple(replace(n, tunnel_key=keys.get(n.id, b"")) for n in seen.info.nodes)
    return replace(
        seen,
        assignment=replace(seen.assignment, networks={NET: replace(clear, spec=spec)}),
        info=replace(seen.info, nodes=nodes, encrypted_path_port=7947),
    )


def test_encrypted_network_uses_wireguard_addresses_for_peers() -> None:
    made = planned(encrypted(view(endpoint(B, 2), endpoint(C, 3)), {A: b"a", B: b"b"}))
    (overlay_network,) = made.networks
    assert overlay_network.is_encrypted
    assert overlay_network.mtu == 1390
    assert [remote.tunnel for remote in overlay_network.remotes] == [
        wireguard_address(2),
        wireguard_address(3),
    ]
    assert made.encryption == WireGuardConfig(7947, (EncryptedPeer(2, ip("192.0.2.2"), b"b"),))


def test_peer_address_of_the_other_family_is_ignored() -> None:
    assert planned(view(live={**LIVE, B: "2001:db8::2"})).peers == planned(view()).peers


def test_no_tunnels_without_an_encrypted_network() -> None:
    assert planned(view()).encryption is None


def test_own_gossip_records_are_ignored() -> None:
    assert overlay(view(endpoint(A, 7))) == overlay(view())


def test_newer_task_wins_address_conflict() -> None:
    old = endpoint(B, 2)
    new = Endpoint(C, replace(old.record, task=TaskId("newer"), allocation=99_000))
    for order in ((old, new), (new, old)):
        assert [r.tunnel for r in overlay(view(*order)).remotes] == [ip("192.0.2.33")]


def test_own_task_keeps_its_address_from_an_older_one() -> None:
    stale = endpoint(B, 1)
    stale = Endpoint(B, replace(stale.record, task=TaskId("older"), allocation=1))
    assert overlay(view(stale)) == overlay(view())


@pytest.mark.parametrize("address", ["10.0.2.9", "10.0.1.1", "192.0.2.1"])
def test_endpoint_outside_the_subnet_is_ignored(address: str) -> None:
    alien = endpoint(B, 2)
    alien = Endpoint(B, replace(alien.record, address=ip(address)))
    assert overlay(view(alien)) == overlay(view())


def test_vip_outside_the_subnet_is_ignored() -> None:
    alien = endpoint(B, 2)
    alien = Endpoint(B, replace(alien.record, vip=ip("8.8.8.8")))
    assert [s.vip for s in overlay(view(alien)).services] == [ip(VIP)]


def test_endpoints_of_a_non_member_are_ignored() -> None:
    removed = replace(view(endpoint(B, 2)), info=info(A, C))
    made = planned(removed)
    assert made.networks == planned(replace(view(), info=info(A, C))).networks
    assert made.ports[0].backends == (IngressBackend(1, ip("100.64.1.11"), 80),)


def claiming(number: int, **claims: object) -> Endpoint:
    """Return an endpoint on B whose service has a later allocation than `web`."""
    made = replace(record(number), service=ServiceId("rival"), service_allocation=99)
    return Endpoint(B, replace(made, **claims))


def test_contested_vip_balances_only_to_the_winner() -> None:
    seen = view(claiming(2, service_name="rival"))
    assert overlay(seen).services == (VirtualService(ip(VIP), (ip("10.0.1.12"),)),)
    assert names(seen)["web"] == [str(OWN_ADDRESS)]
    assert names(seen)["rival"] == [VIP]
    assert [p.name for p in overlay(seen).pointers if p.address == ip(VIP)] == ["rival.my-net1"]
    assert {r.address for r in overlay(seen).remotes} == {ip("10.0.1.12")}
    made = plan(seen)
    assert made is not None
    assert made.conflicts == 1


def test_contested_name_resolves_to_the_winner() -> None:
    seen = view(claiming(2, vip=ip("10.0.1.3")))
    assert names(seen)["web"] == ["10.0.1.3"]
    assert names(seen)["tasks.web"] == ["10.0.1.12"]
    assert names(seen)["shop"] == [VIP]
    assert not [p for p in overlay(seen).pointers if p.address == ip(VIP)]


def test_contested_port_routes_to_the_winner() -> None:
    rival = replace(ingress_record(B, 2), service=ServiceId("rival"), service_allocation=99)
    seen = view()
    reading = replace(seen.reading, endpoints={INGRESS_SCOPE: (Endpoint(B, rival),)})
    assert planned(replace(seen, reading=reading)).ports[0].backends == (
        IngressBackend(2, ip("100.64.2.12"), 80),
    )


def test_gateway_address_outside_the_owners_subnet_is_ignored() -> None:
    forged = Endpoint(B, ingress_record(C, 3))
    seen = view()
    seen = replace(seen, reading=replace(seen.reading, endpoints={INGRESS_SCOPE: (forged,)}))
    assert planned(seen).ports[0].backends == (IngressBackend(1, ip("100.64.1.11"), 80),)


def test_lost_node_keeps_its_routes_but_gets_no_new_connections() -> None:
    made = planned(losing(endpoint(C, 3), stranded={B: "192.0.2.2"}, words=(endpoint(B, 2),)))
    assert {p.index for p in made.peers} == {2, 3}
    (network,) = made.networks
    assert [str(r.address) for r in network.remotes] == ["10.0.1.12", "10.0.1.13"]
    assert network.services == (VirtualService(ip(VIP), (OWN_ADDRESS, ip("10.0.1.13"))),)
    assert not [n for n in network.names if ip("10.0.1.12") in n.addresses]
    assert not [p for p in network.pointers if p.address == ip("10.0.1.12")]


def test_lost_node_gets_connections_when_no_other_replica_serves() -> None:
    seen = losing(stranded={B: "192.0.2.2"}, words=(endpoint(B, 2), endpoint(B, 4, Phase.DRAINING)))
    (network,) = planned(replace(seen, phases={ONE.id: Phase.STARTING})).networks
    assert network.services == (VirtualService(ip(VIP), (ip("10.0.1.12"),)),)


def test_lost_node_keeps_its_tunnel_although_a_worker_claims_its_address() -> None:
    seen = losing(stranded={B: "192.0.2.2"}, words=(endpoint(B, 2),))
    made = planned(replace(seen, reading=replace(seen.reading, live={C: "192.0.2.2"})))
    assert [p.index for p in made.peers] == [2, 3]
    assert made.networks[0].remotes


def test_live_node_takes_over_the_addresses_of_a_lost_node() -> None:
    moved = planned(losing(endpoint(C, 2), stranded={B: "192.0.2.2"}, words=(endpoint(B, 2),)))
    (remote,) = moved.networks[0].remotes
    assert remote.tunnel == ip("192.0.2.3")
    for words in (endpoint(B, 1), Endpoint(B, replace(record(2), address=ip("10.9.9.9")))):
        assert not planned(losing(stranded={B: "192.0.2.2"}, words=(words,))).networks[0].remotes
    made = planned(losing(stranded={B: "192.0.2.1"}, words=(endpoint(B, 2),)))
    assert [p.index for p in made.peers] == [3]
    assert not made.networks[0].remotes
    gone = losing(stranded={NodeId("removed"): "192.0.2.9"}, words=())
    assert [p.index for p in planned(gone).peers] == [3]


owners = st.sampled_from([B, C])
phases = st.sampled_from(Phase)
others = st.dictionaries(st.integers(2, 40), st.tuples(owners, phases), max_size=12).map(
    lambda found: [endpoint(owner, n, phase) for n, (owner, phase) in found.items()]
)


@given(others, st.sets(owners))
def test_endpoint_is_planned_according_to_its_owner_and_phase(
    endpoints: list[Endpoint], live: set[NodeId]
) -> None:
    made = overlay(view(*endpoints, live=dict.fromkeys(sorted(live), "")))
    reached = {remote.address for remote in made.remotes}
    balanced = {b for s in made.services for b in s.backends} - {OWN_ADDRESS}
    named = {a for name in made.names for a in name.addresses} - {OWN_ADDRESS, ip(VIP)}
    for e in endpoints:
        is_used = e.owner in live and e.record.phase is Phase.SERVING
        assert (e.record.address in reached) is (e.owner in live)
        assert (e.record.address in balanced) is is_used
        assert (e.record.address in named) is (e.owner in live)
    drained = {e.record.task for e in endpoints if e.record.phase is Phase.DRAINING}
    planned_too = plan(view(*endpoints, live=dict.fromkeys(sorted(live), "")))
    assert planned_too is not None
    assert {t for _, t in planned_too.draining} <= drained


@settings(max_examples=50, deadline=None)
@given(others, st.randoms(use_true_random=False))
def test_plan_is_independent_of_input_order(endpoints: list[Endpoint], rng: Random) -> None:
    shuffled = list(endpoints)
    rng.shuffle(shuffled)
    first, second = view(*endpoints), view(*shuffled, live=dict(reversed(LIVE.items())))
    assert plan(first) == plan(second)


def test_endpoint_with_an_ipv6_address_is_left_out() -> None:
    """A later version may publish one; this data plane cannot forward to it."""
    later = replace(record(2), address=IPv6Address("fd00::12"))
    assert planned(view(Endpoint(B, later))) == planned(view())


def test_only_changed_parts_are_planned_again() -> None:
    cache = Memo()
    first, same, other = (plan(view(endpoint(B, slot)), cache) for slot in (2, 2, 3))
    assert first is not None
    assert same is not None
    assert other is not None
    assert same.plan.networks[0] is first.plan.networks[0]
    assert other.plan.networks != first.plan.networks
    assert other.plan.ports[0] is first.plan.ports[0]


@pytest.mark.parametrize("phase", [None, *Phase])
def test_only_ingress_and_https_targets_are_open_to_nodes_in_every_phase(
    phase: Phase | None,
) -> None:
    host_mode = replace(published(9090, PublishMode.HOST), target_port=90)
    web = replace(service(EndpointMode.VIP, published(), host_mode), https_port=8000)
    phases = {} if phase is None else {ONE.id: phase}
    seen = replace(view(), assignment=assignment(ONE, services=(web,)), phases=phases)
    (sandbox,) = planned(seen).sandboxes
    assert sandbox.ingress_ports == {(Protocol.TCP, 80)}
    assert sandbox.backend_ports == {(Protocol.TCP, 8000)}


def test_backend_port_is_open_to_all_nodes_only_for_unrestricted_passthrough() -> None:
    web = replace(service(EndpointMode.VIP), https_port=8000)
    seen = replace(view(), assignment=assignment(ONE, services=(web,)))
    first, *others = seen.info.nodes
    nodes = (first, *(replace(it, terminates_tls=False, is_tls_excluded=True) for it in others))
    passthrough = HttpsInfo(web.id, ("a.test",), "bytes", None)
    for https in (
        passthrough,
        replace(passthrough, sources=("192.0.2.0/24",)),
        replace(passthrough, secret=FileId("pair")),
    ):
        plan = planned(replace(seen, info=replace(seen.info, nodes=nodes, https=(https,))))
        assert bool(plan.sandboxes[0].ingress_ports) == (https is passthrough)
        assert plan.tls_nodes == {first.index}
        assert plan.excluded_nodes == {it.index for it in others}


@pytest.mark.promise("worker-containers")
@pytest.mark.parametrize("is_stranded", [False, True])
def test_replayed_container_of_a_node_outside_the_attach_constraint_is_ignored(
    *, is_stranded: bool
) -> None:
    def container(owner: NodeId, number: int) -> Endpoint:
        made = record(number)
        return Endpoint(owner, replace(made, service=ServiceId(made.task)))

    allowed, revoked, replica = container(B, 2), container(C, 3), endpoint(C, 4)
    seen = view(allowed, replica, *([] if is_stranded else [revoked]))
    reading = replace(seen.reading, stranded_endpoints={NET: (revoked,) * is_stranded})
    constrained = replace(seen.info, attaching_nodes=((NET, (seen.info.nodes[1].index,)),))
    remotes = overlay(replace(seen, info=constrained, reading=reading)).remotes
    assert [it.address for it in remotes] == [allowed.record.address, replica.record.address]


def test_backend_port_stays_guarded_while_the_task_of_a_removed_service_stops() -> None:
    before = assignment(ONE, services=(replace(service(EndpointMode.VIP), https_port=8000),))
    after = with_retained_policies(replace(before, services={}), before)
    assert planned(replace(view(), assignment=after)).sandboxes[0].backend_ports


def test_egress_stays_restricted_while_the_task_of_a_removed_service_stops() -> None:
    before = assignment(ONE, services=(replace(service(), settings=ServiceSettings(egress=())),))
    after = with_retained_policies(replace(before, services={}), before)
    assert planned(replace(view(), assignment=after)).sandboxes[0].egress is not None


@pytest.mark.parametrize("is_allowed", [False, True])
def test_link_local_access_follows_the_service(*, is_allowed: bool) -> None:
    web = replace(service(), settings=ServiceSettings(allows_link_local=is_allowed))
    seen = replace(view(), assignment=assignment(ONE, services=(web,)))
    assert planned(seen).sandboxes[0].allows_link_local == is_allowed


@pytest.mark.parametrize("added", [(), ("CAP_NET_ADMIN",), ("CAP_NET_ADMIN", "CAP_SYS_TIME")])
def test_sandbox_has_user_namespace_for_net_admin_alone(added: tuple[str, ...]) -> None:
    one = task(options=ContainerOptions(capabilities_added=added))
    seen = replace(view(), assignment=assignment(one))
    assert planned(seen).sandboxes[0].has_user_namespace == (added == ("CAP_NET_ADMIN",))


def test_sandbox_is_writable_with_net_admin() -> None:
    def is_writable(*added: str) -> bool:
        one = task(options=ContainerOptions(capabilities_added=added))
        return planned(replace(view(), assignment=assignment(one))).sandboxes[0].is_writable

    assert is_writable("CAP_NET_ADMIN")
    assert is_writable("CAP_NET_ADMIN", "CAP_SYS_TIME")
    assert is_writable("ALL")
    assert not is_writable("CAP_NET_RAW")


def test_tasks_with_the_same_service_and_spec_form_a_cohort() -> None:
    tasks = (ONE, task(2), replace(task(3), spec_version=ONE.spec_version + 1))
    inputs = replace(
        view(), assignment=assignment(*tasks), sandboxes=frozenset(it.id for it in tasks)
    )
    cohorts = {it.id: it.cohort for it in planned(inputs).sandboxes}
    first, second, updated = (cohorts[it.id] for it in tasks)
    assert first == second != updated
