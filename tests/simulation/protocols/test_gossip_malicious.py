"""A compromised worker can change only its own records."""

from random import Random

import pytest

from gossip.messages import NODES, MemberState, Suspect
from tests.simulation.protocols.gossip_attacker import NAME, SCOPE, World
from tests.simulation.protocols.gossip_network import SEEDS, size

pytestmark = pytest.mark.promise("gossip-identity")
_ATTACKS = 60


@pytest.mark.parametrize("seed", SEEDS)
def test_attacker_can_change_only_its_own_records(seed: int) -> None:
    world = World(seed)
    net, rng = world.net, Random(seed)
    for count in range(10 * _ATTACKS):  # some seeds need more attacks to hit a forgery
        if count >= _ATTACKS and any(n.protocol.counters.refused_forged for n in world.honest):
            break
        world.attacker.attack()
        net.run(rng.expovariate(10))
        world.check()
    assert not world.alarms  # no honest node was ever suspected
    for node in world.honest:
        value = world.truth[node.name, "key"] = b"new " + node.name.encode()
        net.publish(node.name, SCOPE, "key", value)

    assert net.run(20, world.agrees, every_s=0.1)
    assert sum(node.protocol.counters.refused_forged for node in world.honest) > 0


@pytest.mark.parametrize("seed", SEEDS)
def test_dead_member_is_detected_although_relay_forges_acks(seed: int) -> None:
    """With only two possible relays, the attacker is always selected."""
    world = World(seed, size=3)
    net = world.net
    world.attacker.forges_acks = True
    net.kill("n1")
    for _ in range(150):
        for data in list(world.attacker.captured)[-20:]:
            world.attacker.inject(world.honest[0], data, net.nodes["n1"].address)
        net.run(0.2)

    for node in world.honest:
        assert net.states(node.name)["n1"] is MemberState.DEAD
        assert net.states(node.name)[NAME] is MemberState.ALIVE


@pytest.mark.parametrize("seed", SEEDS)
def test_replayed_packets_do_not_revive_dead_member(seed: int) -> None:
    """This also applies to a node that joins after the member died."""
    world = World(seed)
    net, attacker = world.net, world.attacker
    logs = [delta for scope in (NODES, SCOPE) for delta in net.protocol("n1").own_deltas(scope)]
    net.kill("n1")
    net.run(60)
    net.add("late")
    net.attach("late", SCOPE)
    net.run(5)
    for _ in range(20):
        for node in world.honest:
            attacker.send(node.name, *logs)
            for data in net.rng.sample(list(attacker.captured), 20):
                attacker.inject(node, data, net.nodes["n1"].address)
        net.run(0.3)
        for node in world.honest:
            assert net.states(node.name).get("n1", MemberState.DEAD) is MemberState.DEAD
            assert ("n1", "key") not in net.seen(node.name, SCOPE)
    net.restart("n1")

    assert net.run(10, net.all_alive, every_s=0.1)


@pytest.mark.parametrize("seed", SEEDS)
def test_repeated_suspect_messages_from_one_node_change_no_state(seed: int) -> None:
    world = World(seed)
    victim, *others = world.honest
    for serial in range(size(seed, 300, small=(5, 15), full_every=50)):
        suspect = Suspect(victim.name, victim.protocol.identity[1], NAME, serial)
        for node in others:
            world.attacker.send(node.name, suspect)
        world.net.run(0.1)
        world.check()
        assert victim.protocol.stats().health <= 2
    assert not world.alarms


@pytest.mark.parametrize("seed", SEEDS)
def test_conflicting_signed_logs_converge_without_ongoing_traffic(seed: int) -> None:
    """The attacker signs several logs for one version, and sends each node a different one."""
    world = World(seed)
    net, rng = world.net, Random(seed)
    for _ in range(6):
        world.attacker.contradict_itself(rng.choice(world.honest).name)
        net.run(rng.expovariate(2))
    net.run(45)
    received = sum(node.protocol.counters.deltas_in for node in world.honest)
    net.run(10)

    assert sum(node.protocol.counters.deltas_in for node in world.honest) == received
    seen = [net.seen(node.name, SCOPE) for node in world.honest]
    assert all(each == seen[0] for each in seen)
    world.check()
