"""New connections avoid replicas that may not answer; open connections keep their routes."""

from dataclasses import replace

import pytest

from cluster.agent.endpoints.gossip_view import DecodedRecords
from cluster.agent.plan.planner import PlanInputs, plan
from cluster.agent.plan.traffic import TrafficStatus, traffic_status
from cluster.endpoint_records.records import Phase
from cluster.model.ids import NodeId
from cluster.model.network import ENCRYPTED_OPTION
from cluster.model.service import EndpointMode
from dataplane.driver import PeerPath
from tests.unit.agent.objects import NET, WEB, B, C, endpoint
from tests.unit.agent.plan.plan_inputs import ONE, losing, names, overlay, planned, site, view

pytestmark = pytest.mark.promise("failover")
ONLY_B = frozenset({B})
VXLAN_TO_B, VXLAN_TO_C = PeerPath(B, 2, is_encrypted=False), PeerPath(C, 3, is_encrypted=False)
WIREGUARD_TO_B = PeerPath(B, 2, is_encrypted=True)
OWN, ON_B, ON_C = "10.0.1.11", "10.0.1.12", "10.0.1.13"


def suspecting(seen: PlanInputs, *nodes: NodeId) -> PlanInputs:
    return replace(seen, reading=replace(seen.reading, unresponsive=frozenset(nodes)))


def backends(seen: PlanInputs) -> list[str]:
    return [str(address) for address in overlay(seen).services[0].backends]


@pytest.mark.parametrize(
    ("reading", "status"),
    [
        (DecodedRecords(live={B: ""}), TrafficStatus.ACTIVE),
        (DecodedRecords(live={B: ""}, unresponsive=ONLY_B), TrafficStatus.AVOIDED),
        (DecodedRecords(stranded={B: ""}), TrafficStatus.AVOIDED),
        (DecodedRecords(), TrafficStatus.DEAD),
        (
            DecodedRecords(live={B: ""}, unresponsive=ONLY_B, restarting=ONLY_B),
            TrafficStatus.ACTIVE,
        ),
        (DecodedRecords(stranded={B: ""}, restarting=ONLY_B), TrafficStatus.ACTIVE),
        (DecodedRecords(restarting=ONLY_B), TrafficStatus.DEAD),
    ],
)
def test_traffic_status(reading: DecodedRecords, status: TrafficStatus) -> None:
    assert traffic_status(B, reading) is status


def test_vip_and_published_port_avoid_a_suspected_node() -> None:
    seen = suspecting(view(endpoint(B, 2), endpoint(C, 3)), B)
    assert backends(seen) == [OWN, ON_C]
    assert [backend.node_index for backend in planned(seen).ports[0].backends] == [1]
    assert set(map(str, planned(seen).avoided)) == {ON_B, "100.64.2.12"}


def test_suspicion_keeps_routes_and_task_names_and_confirms_no_drain() -> None:
    healthy = view(endpoint(B, 2), endpoint(C, 3))
    seen = suspecting(healthy, B)
    assert replace(overlay(seen), services=()) == replace(overlay(healthy), services=())
    assert planned(seen).peers == planned(healthy).peers
    result = plan(seen)
    assert result is not None
    assert not result.draining


def test_suspected_replicas_are_used_when_no_other_serves() -> None:
    healthy = replace(view(endpoint(B, 2), endpoint(C, 3)), phases={ONE.id: Phase.DRAINING})
    assert planned(suspecting(healthy, B, C)) == planned(healthy)


def test_dnsrr_name_omits_a_suspected_replica_but_tasks_name_keeps_it() -> None:
    replicas = (
        replace(it, record=replace(it.record, mode=EndpointMode.DNSRR, vip=None, aliases=("rr",)))
        for it in (endpoint(B, 2), endpoint(C, 3))
    )
    resolved = names(suspecting(view(*replicas), B))
    assert resolved["rr"] == [ON_C]
    assert resolved["tasks.rr"] == [ON_B, ON_C]


def test_planned_restart_keeps_traffic_after_the_daemon_is_declared_dead() -> None:
    seen = losing(endpoint(C, 3), stranded={B: "192.0.2.2"}, words=(endpoint(B, 2),))
    seen = replace(seen, reading=replace(seen.reading, restarting=ONLY_B))
    assert overlay(seen) == overlay(view(endpoint(B, 2), endpoint(C, 3), live={B: "", C: ""}))


def breaking(seen: PlanInputs, *paths: PeerPath) -> PlanInputs:
    return replace(seen, broken=frozenset(paths))


def probed(seen: PlanInputs) -> frozenset[PeerPath]:
    result = plan(seen)
    assert result is not None
    return result.paths


def port_backends(seen: PlanInputs) -> list[int]:
    return [backend.node_index for backend in planned(seen).ports[0].backends]


def test_unreachable_node_is_avoided_like_a_suspect_even_during_its_restart() -> None:
    healthy = view(endpoint(B, 2), endpoint(C, 3))
    restarting = replace(healthy, reading=replace(healthy.reading, restarting=ONLY_B))
    for seen in (healthy, restarting):
        assert planned(breaking(seen, VXLAN_TO_B)) == planned(suspecting(healthy, B))


def test_unreachable_replicas_are_used_when_no_other_serves() -> None:
    healthy = replace(view(endpoint(B, 2), endpoint(C, 3)), phases={ONE.id: Phase.DRAINING})
    assert planned(breaking(healthy, VXLAN_TO_B, VXLAN_TO_C)) == planned(healthy)


def test_broken_tunnel_affects_only_the_networks_that_use_it() -> None:
    seen = view(endpoint(B, 2))
    network = seen.assignment.networks[NET]
    network = replace(network, spec=replace(network.spec, options={ENCRYPTED_OPTION: ""}))
    seen = replace(seen, assignment=replace(seen.assignment, networks={NET: network}))
    assert probed(seen) == {VXLAN_TO_B, WIREGUARD_TO_B}, "C has no backends"
    no_wireguard, no_vxlan = breaking(seen, WIREGUARD_TO_B), breaking(seen, VXLAN_TO_B)
    assert (backends(no_wireguard), port_backends(no_wireguard)) == ([OWN], [1, 2])
    assert (backends(no_vxlan), port_backends(no_vxlan)) == ([OWN, ON_B], [1])
    assert probed(no_wireguard) == probed(seen)
    encrypted = replace(seen, info=replace(seen.info, is_ingress_encrypted=True))
    assert probed(encrypted) == {WIREGUARD_TO_B}


def test_plain_network_follows_vxlan_although_ingress_is_encrypted() -> None:
    seen = view(endpoint(B, 2))
    seen = replace(seen, info=replace(seen.info, is_ingress_encrypted=True))
    assert probed(seen) == {VXLAN_TO_B, WIREGUARD_TO_B}
    no_wireguard, no_vxlan = breaking(seen, WIREGUARD_TO_B), breaking(seen, VXLAN_TO_B)
    assert (backends(no_wireguard), port_backends(no_wireguard)) == ([OWN, ON_B], [1])
    assert (backends(no_vxlan), port_backends(no_vxlan)) == ([OWN], [1, 2])


@pytest.mark.parametrize("is_routed", [False, True])
def test_https_is_forwarded_only_to_reachable_nodes(*, is_routed: bool) -> None:
    seen = view()
    own, *others = (replace(it, terminates_tls=True) for it in seen.info.nodes)
    info = replace(seen.info, nodes=(own, *others), https=(site(WEB, is_routed=is_routed),))
    assert probed(replace(seen, info=info)) == {VXLAN_TO_B}
    routers = (replace(it, has_haproxy=True) for it in others)
    nodes = (replace(own, terminates_tls=is_routed, has_haproxy=False), *routers)
    seen = replace(seen, info=replace(info, nodes=nodes))
    assert probed(seen) == {VXLAN_TO_B, VXLAN_TO_C}
    result = plan(breaking(seen, VXLAN_TO_C))
    assert result is not None
    (route,) = result.https_routes.ports[0].routes
    assert [str(it.address) for it in route.backends] == ["100.64.2.254"]


def test_https_is_forwarded_within_the_zone_while_that_is_reachable() -> None:
    seen = view()
    own, far, near = seen.info.nodes
    nodes = (replace(own, terminates_tls=False, zone="home"), far, replace(near, zone="home"))
    seen = replace(seen, info=replace(seen.info, nodes=nodes, https=(site(WEB, is_routed=False),)))
    for inputs, address in ((seen, "100.64.3.254"), (breaking(seen, VXLAN_TO_C), "100.64.2.254")):
        result = plan(inputs)
        assert result is not None
        (route,) = result.https_routes.ports[0].routes
        assert [str(it.address) for it in route.backends] == [address]


def test_replica_without_listener_keeps_its_names_and_routes_but_gets_no_connections() -> None:
    closed = view(endpoint(B, 2, Phase.NOT_LISTENING), endpoint(C, 3))
    healthy = view(endpoint(B, 2), endpoint(C, 3))
    assert backends(closed) == [OWN, ON_C]
    assert replace(overlay(closed), services=()) == replace(overlay(healthy), services=())
    assert port_backends(replace(healthy, phases={ONE.id: Phase.NOT_LISTENING})) == [2]


def test_dnsrr_name_keeps_a_replica_without_listener() -> None:
    replicas = (
        replace(it, record=replace(it.record, mode=EndpointMode.DNSRR, vip=None, aliases=("rr",)))
        for it in (endpoint(B, 2, Phase.NOT_LISTENING), endpoint(C, 3))
    )
    assert names(view(*replicas))["rr"] == [ON_B, ON_C]


@pytest.mark.promise("readiness")
def test_all_replicas_are_used_when_each_is_unreachable_or_does_not_listen() -> None:
    seen = view(endpoint(B, 2), endpoint(C, 3, Phase.NOT_LISTENING))
    seen = replace(breaking(seen, VXLAN_TO_B), phases={ONE.id: Phase.NOT_LISTENING})
    assert backends(seen) == [OWN, ON_B, ON_C]
    assert port_backends(seen) == [1, 2]
