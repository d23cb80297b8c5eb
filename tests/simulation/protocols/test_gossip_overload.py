"""Overloaded nodes slow down instead of accusing others, and the overload ends by itself."""

from collections import Counter

import pytest

from gossip.core import GossipConfig
from gossip.messages import MemberState, Ping, Suspect
from tests.simulation.protocols.gossip_attacker import NAME, World
from tests.simulation.protocols.gossip_network import Node, SimNetwork, decrypt_packet, unresponsive
from tests.simulation.protocols.gossip_simulator.scenarios import cluster
from tests.simulation.protocols.gossip_simulator.shared_cores import SharedCores

_IDLE_PACKETS_PER_S = 3.0
_NODES_PER_CORE = 25
_sizes = pytest.mark.parametrize("nodes", [12, pytest.param(50, marks=pytest.mark.slow)])


def _formed(nodes: int) -> SharedCores:
    net = SharedCores(nodes, seed=1, cores=nodes / _NODES_PER_CORE)
    net.run(3)
    return net


def _packets_per_s(net: SimNetwork, seconds: float) -> float:
    """Run the simulation, and return the rate at which the average node sent packets."""
    net.sent.clear()
    net.run(seconds)
    return net.sent.total() / len(net.nodes) / seconds


def _assert_calms_down(net: SharedCores) -> None:
    net.starved.clear()
    net.run(30)
    assert net.all_alive()
    assert _packets_per_s(net, 5) <= _IDLE_PACKETS_PER_S


def _pings_to(net: SimNetwork, name: str) -> Counter[str]:
    """Return a counter of the pings that node `name` reads from now on, by sender."""
    pings = Counter[str]()

    def count(node: Node, packet: bytes) -> None:
        if node.name == name:
            sender, _, messages = decrypt_packet(net, packet)
            pings[sender] += sum(isinstance(it, Ping) for it in messages)

    net.on_packet = count
    return pings


@pytest.mark.promise("no-false-failure")
@_sizes
def test_shared_starvation_declares_no_node_dead(nodes: int) -> None:
    net = _formed(nodes)
    net.starved.update(net.nodes)

    assert _packets_per_s(net, 60) <= _IDLE_PACKETS_PER_S
    assert min(node.protocol.stats().health for node in net.up) >= 2
    _assert_calms_down(net)
    assert not net.deaths
    assert not net.avoided


@pytest.mark.promise("no-false-failure")
@_sizes
def test_cluster_calms_down_after_a_third_was_starved(nodes: int) -> None:
    net = _formed(nodes)
    starved = set(list(net.nodes)[::3])
    net.starved.update(starved)
    net.run(60)

    _assert_calms_down(net)
    assert not net.deaths
    assert net.avoided.keys() <= starved


@_sizes
@pytest.mark.parametrize("are_all_stopped", [False, True])
def test_stopped_nodes_accuse_nobody_when_resumed(nodes: int, are_all_stopped: bool) -> None:
    net = _formed(nodes)
    stopped = list(net.nodes) if are_all_stopped else ["n0"]
    for name in stopped:
        net.pause(name)
    net.run(60)
    for name in stopped:
        net.resume(name)

    _assert_calms_down(net)
    assert set(net.deaths) == set(net.avoided) == (set() if are_all_stopped else {"n0"})


@_sizes
def test_handshakes_back_off_in_a_starved_cold_start(nodes: int) -> None:
    net = SharedCores(nodes, seed=1, cores=nodes / _NODES_PER_CORE, is_formed=False)
    net.starved.update(net.nodes)
    net.run(60)

    assert net.sent.total() / nodes**2 <= 12.5
    _assert_calms_down(net)
    assert not net.deaths


@pytest.mark.promise("no-false-failure")
def test_false_report_dies_out() -> None:
    """Without host checks, each node has its answer before the next copy of the report arrives."""
    world = World(1, size=8)
    net, victim = world.net, world.honest[0]
    net.faults.streams = False
    world.attacker.send(
        world.honest[1].name, Suspect(victim.name, victim.protocol.identity[1], NAME, 1)
    )
    net.run(3)

    assert max(node.protocol.counters.suspicions for node in world.honest) == 1


@pytest.mark.promise("failover")
@pytest.mark.parametrize("nodes", [12, 36])
def test_briefly_stalled_node_keeps_its_traffic_and_gets_few_pings(nodes: int) -> None:
    net = _formed(nodes)
    pings = _pings_to(net, "n0")
    net.pause("n0")
    net.run(3)
    net.resume("n0")
    net.run(0.5)
    assert pings.total() <= 12
    net.run(6)

    assert pings.total() <= nodes + 18
    assert not net.avoided


@pytest.mark.parametrize("stall_s", [2.5, 3.0, 4.0, 5.0])
def test_power_cut_is_noticed_within_three_seconds_after_a_stall(stall_s: float) -> None:
    """The nodes that got a late ack have ended their suspicion, and the others have not."""
    net = cluster(16, seed=1, config=GossipConfig.lan())
    net.pause("n1")
    net.run(stall_s)
    net.resume("n1")
    net.run(0.1)
    net.kill("n1")
    net.run(2.5)

    assert all(unresponsive(net, node.name) == {"n1"} for node in net.up)


def test_all_nodes_learn_that_a_stalled_node_is_suspected() -> None:
    """A drain waits longer for such a node, whose kernel still forwards by its old rules."""
    net = cluster(8, seed=1, config=GossipConfig.lan())
    woken: set[str] = set()
    net.on_event = lambda node, _event: woken.add(node.name)
    net.pause("n1")
    net.run(2.3)

    assert woken == net.nodes.keys() - {"n1"}
    for name in woken:
        assert [it.node_id for it in net.protocol(name).members() if it.is_suspected] == ["n1"]


def test_starved_nodes_still_detect_a_power_cut() -> None:
    net = _formed(5)
    net.starved.update(net.nodes)
    net.kill("n1")

    assert net.run(1800, lambda: net.all_report("n1", MemberState.DEAD), every_s=10)
    assert set(net.deaths) == {"n1"}


@pytest.mark.parametrize("nodes", [2, 5])
def test_suspicion_timeout_shrinks_again_after_a_stall(nodes: int) -> None:
    """The timer fires when `n0` resumes, which is when its lag score is highest."""
    net = cluster(nodes, seed=1, config=GossipConfig.lan())
    net.kill("n1")
    assert net.run(10, lambda: unresponsive(net, "n0") == {"n1"}, every_s=0.1)
    net.run(1)
    net.pause("n0")
    net.run(30)
    net.resume("n0")

    assert net.run(10, lambda: net.all_report("n1", MemberState.DEAD), every_s=0.1)
