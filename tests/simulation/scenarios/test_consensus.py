"""Faults that Raft must survive, at moments that random faults rarely hit."""

import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager

import pytest

from cluster.client.errors import CliError
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.world import World

DELAY_S = 0.05


def write(manager: Machine, name: str) -> None:
    manager.client.post("/configs/create", body={"Name": name, "Data": "eA=="})


def read(manager: Machine) -> set[str]:
    return {it.text("Spec.Name") for it in manager.client.get("/configs").items()}


def wait_for_leader(world: World, managers: Sequence[Machine], within_s: float = 60) -> Machine:
    return world.wait_until("a leader", lambda: [it for it in managers if it.is_leader], within_s)[
        0
    ]


def black_out(world: World, managers: Sequence[Machine]) -> Machine:
    """Cut the power of managers at once, and return their next leader."""
    for manager in managers:
        manager.power_off()
    for manager in managers:
        manager.power_on()
    return wait_for_leader(world, managers)


@contextmanager
def isolation_during_write(
    world: World, leader: Machine, *, can_receive: bool = True
) -> Generator[None]:
    """Cut a leader off once it has accepted a write, and expect that write to fail.

    Each request begins with a round trip that confirms the leadership. Only that one succeeds.
    """
    time.sleep(5)
    machines = list(world.machines.values())
    outbound = world.partition([leader], machines, is_one_way=True)
    inbound = world.partition(machines, [leader], is_one_way=True)
    with world.impairment(leader, loss=0, delay_s=DELAY_S), ExitStack() as faults:
        world.loop.call_later(DELAY_S / 25, faults.enter_context, outbound)
        if not can_receive:
            world.loop.call_later(4 * DELAY_S, faults.enter_context, inbound)
        with pytest.raises(CliError):
            write(leader, "uncommitted")
        yield


@simulated
def test_acknowledged_write_survives_an_immediate_power_loss(world: World) -> None:
    """The power fails at each distance from a snapshot."""
    raft = {"SnapshotInterval": 5, "LogEntriesForSlowFollowers": 1}
    (manager,) = world.form_cluster(1, 0, Spec={"Raft": raft})
    written: set[str] = set()
    for writes in range(1, 13):
        for name in (f"entry{writes}-{it}" for it in range(writes)):
            write(manager, name)
            written.add(name)
        assert read(black_out(world, [manager])) == written


@simulated
def test_deposed_leader_answers_nothing_and_drops_its_writes(world: World) -> None:
    old, *others = managers = world.form_cluster(3, 0)
    with isolation_during_write(world, old):
        write(wait_for_leader(world, others), "committed")
        with pytest.raises(CliError):
            read(old)
        black_out(world, others)  # the next leader does not know where the logs diverge
    assert world.wait_until("the old leader follows", lambda: read(old)) == {"committed"}
    black_out(world, managers)
    assert world.wait_until("the old leader follows", lambda: read(old)) == {"committed"}


@simulated
def test_deposed_leader_drops_a_write_that_precedes_all_new_entries(world: World) -> None:
    """It misses the next term entirely, so only the term of its last entry shows the conflict."""
    old, *others = world.form_cluster(3, 0)
    with isolation_during_write(world, old, can_receive=False):
        write(wait_for_leader(world, others), "committed")
        black_out(world, others)
    assert world.wait_until("the old leader follows", lambda: read(old)) == {"committed"}


@pytest.mark.promise("stable-leader")
@simulated
def test_deposed_leader_does_not_repeat_its_successors_decision(world: World) -> None:
    """A restart becomes due while the leader hangs. It wakes up before it learns of its defeat."""
    *managers, worker = world.form_cluster(3, 1)
    task = {
        "ContainerSpec": {"Image": "nginx"},
        "Placement": {"Constraints": ["node.role==worker"]},
    }
    for name in ("one", "two", "three"):
        old = wait_for_leader(world, managers)
        old.client.post("/services/create", body={"Name": name, "TaskTemplate": task})
        (first,) = world.wait_until("the task runs", worker.runtime.running)
        time.sleep(1)
        worker.runtime.finish(first.task_id, 1)
        time.sleep(1)
        old.pause_daemon()
        world.wait_until("the next leader has replaced it", worker.runtime.running)
        old.resume_daemon()
        for _ in range(100):
            time.sleep(0.02)
            assert len(worker.runtime.running()) == 1
        old.client.delete(f"/services/{name}")
        world.wait_until("the task has stopped", lambda: not worker.runtime.running())


@pytest.mark.promise("membership")
@simulated
def test_lagging_manager_admits_no_node_with_a_rotated_token(world: World) -> None:
    """The manager receives the request while it is cut off, and commits it after its return."""
    *managers, intruder = world.form_cluster(3, 1)
    intruder.client.post("/swarm/leave")
    leader = wait_for_leader(world, managers)
    lagging = next(it for it in managers if it is not leader)
    swarm = leader.client.get("/swarm")
    rotation = f"/swarm/update?rotateManagerToken=1&version={swarm.number('Version.Index')}"
    join = {
        "RemoteAddrs": [lagging.address],
        "JoinToken": swarm.text("JoinTokens.Manager"),
        "ListenAddr": "0.0.0.0:2377",
    }
    with ExitStack() as faults:
        faults.enter_context(
            world.partition([lagging], [it for it in managers if it is not lagging])
        )
        leader.client.post(rotation, body={})
        world.loop.call_later(1, faults.close)
        with pytest.raises(CliError, match="valid join token"):
            intruder.client.post("/swarm/join", body=join)
    roles = [it.text("Spec.Role") for it in leader.client.get("/nodes").items()]
    assert roles.count("manager") == len(managers)


@simulated
def test_half_of_the_managers_decide_nothing(world: World) -> None:
    managers = world.form_cluster(2, 0)
    with world.partition(managers[:1], managers[1:]), pytest.raises(CliError):
        read(managers[0])
    with isolation_during_write(world, wait_for_leader(world, managers)):
        assert not any(it.is_leader for it in managers)


@simulated
def test_leader_is_kept_while_slow_and_replaced_once_it_hangs_or_dies(world: World) -> None:
    first, *others = managers = world.form_cluster(3, 0)
    time.sleep(10)
    for slow in ([first], others):
        for manager in slow:
            manager.pause_daemon()
        time.sleep(3)
        assert [it for it in managers if it.is_leader] == [first]
        for manager in slow:
            manager.resume_daemon()
        time.sleep(5)

    first.pause_daemon()
    second = wait_for_leader(world, others)
    first.resume_daemon()
    time.sleep(5)
    second.power_off()
    write(wait_for_leader(world, managers, within_s=10), "entry")
