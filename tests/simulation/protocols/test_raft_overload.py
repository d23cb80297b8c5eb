"""With the default timers, slow managers keep their leader, and a failed leader is replaced.

The simulator checks the safety invariants throughout. `HIVEWIRE_SEEDS` sets the number of runs.
"""

import pysyncobj.syncobj
import pytest

from cluster.consensus.config import RaftConfig
from cluster.consensus.members import NO_OP
from tests.simulation.protocols.raft_world import SimNode, World
from tests.support.seeds import simulation_seeds

pytestmark = [pytest.mark.promise("durable-writes"), pytest.mark.promise("stable-leader")]
SEEDS = simulation_seeds(2)
CONFIG = RaftConfig()
LAG_S = (1.0, 10.0)
FAILOVER_S = 2 * CONFIG.election_timeout_s_max + 0.5
"""Time for an election that has to be repeated once after a split vote."""
ELECTIONS_MAX = 6
"""During overload, about one election in seven ends in a split vote, independently of others."""


@pytest.fixture(params=SEEDS)
def world(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> World:
    world = World(request.param, size=3, config=CONFIG)
    monkeypatch.setattr(pysyncobj.syncobj, "monotonicTime", lambda: world.now)
    world.start()
    world.play(1.0)
    return world


def leader_of(world: World) -> SimNode:
    leader = world.leader()
    assert leader is not None
    return leader


def term_of(world: World) -> int:
    return max(node.core.term for node in world.nodes.values())


def play_failover(world: World, detection_s: float = 0.0) -> None:
    """Allow the time to detect a failed leader, and then one timeout for each election.

    About one election in thirty ends in a split vote, so no fixed time is enough for every seed.
    """
    term = term_of(world)
    world.play(detection_s + 0.5)
    for elections in range(1, ELECTIONS_MAX + 1):
        world.play(CONFIG.election_timeout_s_max)
        leader = world.leader()
        is_elected = leader is not None and leader.core.term > term
        if is_elected or term_of(world) < term + elections:
            return


def test_leader_stays_while_its_event_loop_is_blocked(world: World) -> None:
    leader, term = leader_of(world), term_of(world)

    leader.stall(8.0)
    world.play(9.0)

    assert (leader_of(world), term_of(world)) == (leader, term)
    world.settle()


@pytest.mark.parametrize("is_leader_slow", [True, False])
def test_leader_stays_and_commits_during_overload(world: World, is_leader_slow: bool) -> None:
    leader, term = leader_of(world), term_of(world)
    for node in world.nodes.values():
        if is_leader_slow or node is not leader:
            node.overload((1.0, 2.0), until=world.now + 4.0)
            world.later(6.5, node.overload, LAG_S, world.now + 120.0)

    world.play(6.5)
    index = leader.wal.last_index
    leader.enter(lambda: leader.core.submit(NO_OP, lambda _result, _index, _outcome: None))
    world.play(110.0)

    assert (leader_of(world), term_of(world)) == (leader, term)
    assert leader.core.applied_index > index
    world.settle()


def test_cold_start_elects_a_lasting_leader_during_overload(world: World) -> None:
    term = term_of(world)
    for node_id in world.names:
        world.crash(node_id)
    for node_id in world.names:
        world.boot(node_id)
    world.play(0.2)
    for node in world.nodes.values():
        node.overload(LAG_S, until=world.now + 300.0)

    world.play(180.0)
    leader, elected_in = leader_of(world), term_of(world)
    world.play(110.0)

    assert elected_in <= term + ELECTIONS_MAX
    assert (leader_of(world), term_of(world)) == (leader, elected_in)
    world.settle()


@pytest.mark.parametrize("stall_s", [0.0, 3.0])
def test_dead_host_is_replaced_within_the_election_timeout(world: World, stall_s: float) -> None:
    leader = leader_of(world)
    leader.stall(60.0)
    world.play(stall_s)

    leader.cut_power()
    play_failover(world)

    assert leader_of(world) is not leader


def test_past_stall_does_not_delay_the_repetition_of_an_election(world: World) -> None:
    survivor, *others = world.nodes.values()
    for node in others:
        node.cut_power()
    world.play(0.2)  # until the last message has arrived

    survivor.stall(60.0)
    world.play(60.1)

    assert survivor.core.leader_id is None
    assert survivor.core.election_timeout() < FAILOVER_S


def test_hung_leader_is_replaced_after_the_busy_timeout(world: World) -> None:
    leader = leader_of(world)

    leader.stall(60.0)
    play_failover(world, CONFIG.busy_timeout_s + CONFIG.election_timeout_s_max)

    assert leader_of(world) is not leader
    world.settle()


def test_restarted_leader_is_not_mistaken_for_a_busy_one(world: World) -> None:
    node_id, term = leader_of(world).node_id, term_of(world)

    world.crash(node_id)
    world.boot(node_id)
    play_failover(world, CONFIG.election_timeout_s_max)

    assert leader_of(world).core.term > term


def test_leader_steps_down_when_the_hosts_of_its_followers_die(world: World) -> None:
    leader = leader_of(world)

    for node in world.nodes.values():
        if node is not leader:
            node.cut_power()
    world.play(CONFIG.election_timeout_s_max + 2 * CONFIG.heartbeat_s)

    assert not leader.core.is_leader
