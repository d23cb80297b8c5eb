"""A route that a host gains later is reported if one of the cluster's subnets hides it."""

import json
import time
from ipaddress import IPv4Network

import pytest

from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode
from tests.support.remedies import findings, remedied


@pytest.mark.remedy("subnet-overlap", "gateway-overlap")
@simulated
def test_overlap_ends_with_another_subnet_or_without_the_route(world: World) -> None:
    m1, _ = SimulatedCluster.form(world, managers=1, workers=1).nodes
    m1.hivewire("network create app")
    routes = world.machines["w1"].routes
    # No task has an interface on the ingress network, and no node has that part of the pool.
    routes += [IPv4Network("10.113.0.0/24"), IPv4Network("240.6.0.0/16")]

    routes.append(IPv4Network("10.113.1.128/25"))
    with remedied(m1, "subnet-overlap", "subnet 10.113.1.0/24 of network app") as remedy:
        assert "w1" in remedy.text
        remedy.run(m1, "network rm")
        remedy.run(m1, "network create", SUBNET="10.200.0.0/24")

    routes.append(IPv4Network("240.0.0.0/16"))
    with remedied(m1, "gateway-overlap", "Move that network to another range"):
        routes.pop()


def join_with_tailscale(world: World, option: str = "") -> None:
    m1, w1 = (SimulatedNode(world.add_machine(it)) for it in ("m1", "w1"))
    world.machines["w1"].routes += [IPv4Network("100.101.7.2/32"), IPv4Network("100.70.0.9/32")]
    m1.hivewire(f"swarm init --encrypt {option}")
    token = m1.hivewire("swarm join-token -q worker")
    w1.hivewire(f"swarm join --token {token} {world.machines['m1'].address}")
    time.sleep(20)
    assert findings(m1) == findings(w1) == []


@pytest.mark.promise("address-pools")
@simulated
def test_host_with_tailscale_joins_and_has_no_problem(world: World) -> None:
    join_with_tailscale(world)


@simulated
def test_host_with_tailscale_joins_a_cluster_with_the_earlier_pool(world: World) -> None:
    join_with_tailscale(world, "--gateway-addr-pool 100.64.0.0/12")


@simulated
def test_worker_that_claims_the_pool_cannot_put_a_subnet_on_anothers_lan(world: World) -> None:
    m1, _ = SimulatedCluster.form(world, managers=1, workers=1).nodes
    lan = IPv4Network("10.113.1.0/24")
    world.machines["m1"].routes.append(lan)
    world.machines["w1"].routes += IPv4Network("10.0.0.0/8").address_exclude(lan)
    time.sleep(120)

    m1.hivewire("network create app")
    (network,) = json.loads(m1.hivewire("network inspect app"))
    assert not IPv4Network(network["IPAM"]["Config"][0]["Subnet"]).overlaps(lan)
