"""Validation of floating addresses, and the leader's selection of a holder."""

from dataclasses import replace

import pytest

from cluster.control.floating import check_not_floating, decide, floating_info, with_address
from cluster.model.cluster import FLOATING_ADDRESSES_MAX, FloatingAddress, parse_address
from cluster.model.errors import ClusterError, FailedPreconditionError, InvalidArgumentError
from cluster.model.https.settings import Https
from cluster.model.ids import NetworkId, NodeId, ServiceId
from cluster.model.network import Network, NetworkSpec
from cluster.model.node import Availability, Node, NodeDescription, NodeSpec, NodeState, Role
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.state.apply import apply
from cluster.state.snapshot import Snapshot
from dataplane.dual_stack import gateway_pool6
from tests.unit.control.world import World

ADDRESS = "192.0.2.50"


def node(name: str, *, has_hook: bool = True) -> Node:
    description = NodeDescription(name, addresses=("192.0.2.9",), has_address_hook=has_hook)
    return Node(NodeId(name), NodeSpec(Role.WORKER), description, state=NodeState.READY)


def with_nodes(snapshot: Snapshot, *nodes: Node) -> Snapshot:
    return replace(snapshot, nodes={**snapshot.nodes, **{it.id: it for it in nodes}})


def cluster_with(floating: FloatingAddress, *nodes: Node) -> Snapshot:
    world = World()
    world.handle("cluster")
    snapshot = with_nodes(world.snapshot, *nodes)
    assert snapshot.cluster is not None
    return replace(snapshot, cluster=with_address(snapshot.cluster, floating, snapshot))


def converged(snapshot: Snapshot) -> tuple[Snapshot, NodeId | None]:
    after = apply(snapshot, decide(snapshot), snapshot.index + 1)
    assert decide(after) == []
    return after, floating_info(after)[0].spec.holder


@pytest.mark.parametrize(
    "text",
    "192.0.2.1/24 host 0.0.0.0 127.0.0.2 169.254.1.1 224.0.0.1 255.255.255.255 :: ::1 fe80::1"  # noqa: SIM905
    " ff02::1 ::ffff:192.0.2.1 2001:db8::1%eth0".split(),
)
def test_special_address_is_rejected(text: str) -> None:
    with pytest.raises(InvalidArgumentError, match="invalid address"):
        parse_address(text)


@pytest.mark.parametrize(
    ("floating", "error"),
    [
        (FloatingAddress("192.0.2.9"), "belongs to node a"),
        (FloatingAddress("100.64.1.1"), "gateway address pool"),
        (FloatingAddress(ADDRESS, ("edge",)), "expected one operator"),
        (FloatingAddress(ADDRESS, interface="../eth0"), "invalid interface"),
        (FloatingAddress(ADDRESS, interface="eth0", uses_hook=True), "no effect"),
    ],
)
def test_invalid_address_is_rejected(floating: FloatingAddress, error: str) -> None:
    with pytest.raises(ClusterError, match=error):
        cluster_with(floating, node("a"))


def test_address_in_internal_ipv6_subnet_is_rejected() -> None:
    snapshot = cluster_with(FloatingAddress(ADDRESS))
    network = Network(NetworkId("n"), NetworkSpec("dual"), subnet6="2001:db8::/64")
    snapshot = replace(snapshot, networks={network.id: network})
    assert snapshot.cluster is not None
    for address in ("2001:db8::50", str(gateway_pool6(snapshot.cluster.id)[9])):
        with pytest.raises(InvalidArgumentError, match="it is in"):
            with_address(snapshot.cluster, FloatingAddress(address), snapshot)


def test_node_cannot_join_with_floating_address() -> None:
    snapshot = cluster_with(FloatingAddress(ADDRESS))
    assert snapshot.cluster is not None
    with pytest.raises(FailedPreconditionError, match="is a floating address"):
        check_not_floating(snapshot.cluster.floating_addresses, ADDRESS)


def test_candidates_meet_constraints_and_are_not_drained() -> None:
    drained = replace(node("b"), spec=NodeSpec(Role.WORKER, availability=Availability.DRAIN))
    floating = FloatingAddress(ADDRESS, ("node.id!=c",))
    snapshot = cluster_with(floating, node("a"), drained, node("c"))
    assert floating_info(snapshot)[0].candidates == ("a",)
    assert decide(snapshot) == []


@pytest.mark.parametrize("sources", [(), ("192.0.2.0/24",)])
def test_only_tls_nodes_are_candidates_if_passthrough_restricts_clients(
    sources: tuple[str, ...],
) -> None:
    snapshot = cluster_with(FloatingAddress(ADDRESS), node("a"), node("b"))
    assert snapshot.cluster is not None
    spec = replace(snapshot.cluster.spec, tls_constraints=("node.id==a",))
    https = Https(("a.test",), 80, "", sources=sources)
    web = Service(ServiceId("web"), ServiceSpec("web", TaskSpec("image"), https=https))
    snapshot = replace(
        snapshot, cluster=replace(snapshot.cluster, spec=spec), services={web.id: web}
    )
    assert floating_info(snapshot)[0].candidates == (("a",) if sources else ("a", "b"))


def test_ipv6_address_has_no_candidates_while_ipv6_clients_are_not_served() -> None:
    assert (
        floating_info(cluster_with(FloatingAddress("2001:db8::50"), node("a")))[0].candidates == ()
    )


@pytest.mark.parametrize("state", [NodeState.DOWN, NodeState.DISCONNECTED])
def test_hook_address_moves_to_ready_node_and_not_back(state: NodeState) -> None:
    nodes = (node("a"), node("b"), node("c", has_hook=False))
    snapshot, first = converged(cluster_with(FloatingAddress(ADDRESS, uses_hook=True), *nodes))
    assert first is not None
    snapshot, second = converged(with_nodes(snapshot, replace(node(first), state=state)))
    assert second is not None
    assert {first, second} == {"a", "b"}
    assert converged(with_nodes(snapshot, node(first)))[1] == second
    assert converged(with_nodes(snapshot, replace(node(second), state=state)))[1] == second


def test_addresses_beyond_the_limit_are_refused() -> None:
    world = World()
    world.handle("cluster")
    snapshot = world.snapshot
    cluster = snapshot.cluster
    for number in range(FLOATING_ADDRESSES_MAX):
        cluster = with_address(cluster, FloatingAddress(f"198.51.100.{number + 1}"), snapshot)
    assert len(cluster.floating_addresses) == FLOATING_ADDRESSES_MAX
    with pytest.raises(FailedPreconditionError, match=f"limit of {FLOATING_ADDRESSES_MAX} float"):
        with_address(cluster, FloatingAddress(ADDRESS), snapshot)
