"""Every node quickly notices a silent member, and only through its own probes."""

from random import Random

import pytest

from gossip.core import GossipConfig
from gossip.messages import Suspect
from tests.simulation.protocols.gossip_attacker import NAME, World
from tests.simulation.protocols.gossip_network import unresponsive
from tests.simulation.protocols.gossip_simulator.scenarios import cluster
from tests.support.seeds import seeds


@pytest.mark.promise("failover")
@pytest.mark.parametrize("seed", seeds(30))
def test_all_nodes_notice_a_power_cut_within_three_seconds(seed: int) -> None:
    net = cluster(5, seed=seed, config=GossipConfig.lan())
    net.run(Random(seed).uniform(3, 7))
    net.kill("n1")
    net.run(2.7)  # leaves time to apply the plan
    assert all(unresponsive(net, node.name) == {"n1"} for node in net.up)


def test_hung_daemon_is_unresponsive_after_its_grace_period() -> None:
    net = cluster(5, seed=1, config=GossipConfig.lan())
    net.pause("n1")
    net.run(9)
    assert not any(unresponsive(net, node.name) for node in net.up)
    net.run(2)
    assert all(unresponsive(net, name) == {"n1"} for name in ("n0", "n2", "n3", "n4"))


def test_member_is_responsive_again_after_one_ack() -> None:
    net = cluster(5, seed=1, config=GossipConfig.lan())
    net.faults.streams = False  # the host seems to be down
    net.pause("n1")
    assert net.run(3, lambda: unresponsive(net, "n2") == {"n1"})
    net.resume("n1")
    net.run(0.6)
    assert not any(unresponsive(net, node.name) for node in net.up)


@pytest.mark.promise("gossip-identity")
@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("do_hosts_accept", [False, True])
def test_false_suspect_messages_make_no_member_unresponsive(
    seed: int, do_hosts_accept: bool
) -> None:
    world = World(seed)
    world.net.faults.streams = do_hosts_accept
    for serial in range(40):
        for victim in world.honest:
            suspect = Suspect(victim.name, victim.protocol.identity[1], NAME, serial)
            for node in world.honest:
                world.attacker.send(node.name, suspect)
        world.net.run(0.1)
        assert all(unresponsive(world.net, node.name) <= {NAME} for node in world.honest)


@pytest.mark.parametrize("seed", seeds(5))
def test_power_cut_is_noticed_when_clocks_disagree(seed: int) -> None:
    net, rng = cluster(5, seed=seed, config=GossipConfig.lan()), Random(seed)
    for name in net.nodes:
        net.set_clock(name, rng.uniform(-3600, 3600))
    net.run(5)
    assert net.all_alive()
    net.kill("n1")
    # SWIM's bound is seven intervals until the next probe.
    assert net.run(9, lambda: all(unresponsive(net, node.name) == {"n1"} for node in net.up))


@pytest.mark.promise("gossip-identity")
def test_false_confirmations_do_not_hide_a_power_cut() -> None:
    """The other nodes get enough reports, but only ones that the target has already seen."""
    world = World(1, size=16)
    net, (victim, target, *others) = world.net, world.honest
    reports = [Suspect(victim.name, victim.protocol.identity[1], it.name, 1) for it in others[:8]]
    world.attacker.send(target.name, *reports)
    net.run(6)
    net.kill(victim.name)
    for node in others:
        world.attacker.send(node.name, *reports[4:])

    assert net.run(3, lambda: unresponsive(net, target.name) == {victim.name})
