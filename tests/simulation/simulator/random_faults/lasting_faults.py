"""Runs in which one node keeps its fault, and the others must work around it.

A fault that ends can hide a cluster that merely waits for that end. Source: the liveness mode of
TigerBeetle's simulator ("Simulation Testing For Liveness", 2023).
"""

import asyncio
import itertools
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from cluster.model.node import NodeState
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.random_faults.observations import (
    latest_state,
    node_of,
    processes,
    version_of,
)
from tests.simulation.simulator.random_faults.run import Run
from tests.simulation.simulator.random_faults.workloads.specs import WEB_PORT, web_spec
from tests.simulation.simulator.world import World

DEAD_LEADER_S = 5.0
HUNG_LEADER_S = 15.0
UNRELIABLE_LEADER_S = 60.0
"""The times within which writes succeed again. See `docs/reference/nodes.md`."""
REPORT_S = 40.0
"""Time within which each healthy manager shows a problem of the faulty node."""
UPDATE_S = 240.0
"""An update may wait two minutes for a daemon that has announced a restart."""
SHARE_OF_DURATION = 0.3
"""The part of a run's duration for which further updates begin. A settled fault changes little."""
LEADER_SHARE = 0.6
STALL_SHARE = 0.4
"""The share of runs in which a stall has extended the timeouts shortly before the fault."""
STALL_S_MAX = 8.0
REPLICAS = 5
"""One for each node, so that the faulty one has a replica."""
CHECK_S = 0.5


@contextmanager
def lose_power(machine: Machine) -> Generator[None]:
    machine.power_off()
    yield
    machine.power_on()


@contextmanager
def kill_daemon(machine: Machine) -> Generator[None]:
    machine.kill_daemon()
    yield
    machine.start_daemon()


@contextmanager
def stop_daemon(machine: Machine) -> Generator[None]:
    machine.terminate_daemon()
    machine.world.wait_until("the daemon exits", lambda: machine.node is None)
    yield
    machine.start_daemon()


@contextmanager
def hang_daemon(machine: Machine) -> Generator[None]:
    machine.pause_daemon()
    yield
    machine.resume_daemon()


@contextmanager
def fill_disk(machine: Machine) -> Generator[None]:
    machine.set_disk_full(is_full=True)
    yield
    machine.set_disk_full(is_full=False)


@contextmanager
def break_disk(machine: Machine) -> Generator[None]:
    machine.world.note(f"the disk of {machine} fails to write its files")
    machine.disk.failing_files = {it for it in machine.disk.root.glob("raft/*") if it.is_file()}
    yield
    machine.disk.failing_files = set()


@contextmanager
def jump_clock(machine: Machine) -> Generator[None]:
    machine.set_clock(machine.rng.choice((-7200, -90, 90, 7200)))
    yield
    machine.set_clock(0)


def isolate(machine: Machine) -> AbstractContextManager[None]:
    return machine.world.partition([machine], _others(machine))


def drop_outgoing_packets(machine: Machine) -> AbstractContextManager[None]:
    return machine.world.partition([machine], _others(machine), is_one_way=True)


def drop_incoming_packets(machine: Machine) -> AbstractContextManager[None]:
    return machine.world.partition(_others(machine), [machine], is_one_way=True)


def cut_off_from_managers(machine: Machine) -> AbstractContextManager[None]:
    """Leave the links to the workers, so that gossip finds the machine alive."""
    return machine.world.partition([machine], [it for it in _others(machine) if it.is_manager])


def impair_links(machine: Machine) -> AbstractContextManager[None]:
    loss = machine.rng.choice((0.05, 0.3))
    return machine.world.impairment(machine, loss=loss, delay_s=machine.rng.choice((0.002, 0.4)))


@dataclass(frozen=True)
class LastingFault:
    """A kind of fault, and what the other nodes must achieve despite it."""

    inject: Callable[[Machine], AbstractContextManager[None]]
    write_within_s: float
    is_reported: bool = True
    """Whether it must be a problem. A node with a milder fault may do all of its work."""


LASTING_FAULTS = (
    LastingFault(lose_power, DEAD_LEADER_S),
    LastingFault(kill_daemon, DEAD_LEADER_S),
    LastingFault(stop_daemon, DEAD_LEADER_S),
    LastingFault(hang_daemon, HUNG_LEADER_S),
    LastingFault(fill_disk, HUNG_LEADER_S),
    LastingFault(break_disk, HUNG_LEADER_S, is_reported=False),
    LastingFault(jump_clock, UNRELIABLE_LEADER_S, is_reported=False),
    LastingFault(isolate, DEAD_LEADER_S),
    LastingFault(drop_outgoing_packets, DEAD_LEADER_S),
    LastingFault(drop_incoming_packets, DEAD_LEADER_S),
    LastingFault(cut_off_from_managers, DEAD_LEADER_S),
    LastingFault(impair_links, UNRELIABLE_LEADER_S, is_reported=False),
)


def run_with_lasting_fault(world: World, duration_s: float) -> None:
    """Give a random node, often the leader, a random fault."""
    rng = Random(f"{world.seed} lasting fault")
    fault = rng.choice(LASTING_FAULTS)
    world.note("in this run, one node keeps its fault")
    world.timeline.note_drawn("lasting fault", [fault.inject])
    run = Run.form(world)
    leaders = [it for it in run.machines if it.is_leader]
    faulty = rng.choice(leaders if rng.random() < LEADER_SHARE else run.machines)
    if rng.random() < STALL_SHARE:
        fault = stall_before(fault, run.machines, rng.uniform(1, STALL_S_MAX))
    Survivors(world, run.machines, faulty).work_around(fault, SHARE_OF_DURATION * duration_s)
    run.expect_recovery()


def stall_before(fault: LastingFault, machines: Sequence[Machine], stall_s: float) -> LastingFault:
    """Stall all daemons, and return the fault with the time that it may then take.

    Only a leader whose host still responds may be replaced later than usual.
    """
    for machine in machines:
        machine.pause_daemon()
    time.sleep(stall_s)
    for machine in machines:
        machine.resume_daemon()
    if fault.write_within_s == DEAD_LEADER_S:
        return fault
    return replace(fault, write_within_s=UNRELIABLE_LEADER_S)


class Survivors:
    """The nodes without a fault."""

    def __init__(self, world: World, machines: Sequence[Machine], faulty: Machine) -> None:
        self._world = world
        self._all = machines
        self._faulty = faulty
        self._healthy = [it for it in machines if it is not faulty]
        self._managers = [it for it in self._healthy if it.is_manager]
        self._rng = Random(f"{world.seed} survivors")
        self._numbers = itertools.count(1)
        self._version = 0
        """The version of `web` that was deployed last."""

    def work_around(self, fault: LastingFault, duration_s: float) -> None:
        """Inject a fault during an update, and expect writes and updates to succeed.

        Further updates follow for `duration_s`. Only then is the fault repaired.
        """
        world = self._world
        self._begin_update()
        time.sleep(0.01 * 1000 ** self._rng.random())
        checks = world.start(self._keep_checking())
        with fault.inject(self._faulty):
            began_at = world.loop.now
            reporters = self._managers if fault.is_reported else []
            reports = [world.start(self._expect_report(it)) for it in reporters]
            for manager in self._managers:
                world.wait_until(f"{manager} accepts a write", partial(self._write, manager))
            waited_s = world.loop.now - began_at
            assert waited_s <= fault.write_within_s, f"writes waited for {waited_s:.1f} s"
            world.converge(self._update_deviations, UPDATE_S)
            while True:
                self._begin_update()
                world.converge(self._update_deviations, UPDATE_S)
                if world.loop.now >= began_at + duration_s:
                    break
                time.sleep(self._rng.uniform(0, 30))
            world.wait_until("the fault is reported", lambda: all(it.done() for it in reports))
            world.note(f"the others have worked around {self._faulty}")
        checks.cancel()

    def _write(self, manager: Machine) -> bool:
        body = {"Name": f"write{next(self._numbers)}", "Data": "eA=="}
        manager.client.post("/configs/create", body=body)
        return True

    def _begin_update(self) -> None:
        self._version = next(self._numbers)
        order = self._rng.choice(("start-first", "stop-first"))
        self._world.note(f"update web: {order}")
        client = self._rng.choice(self._managers).client
        version = {"version": str(client.get("/services/web").number("Version.Index"))}
        client.post("/services/web/update", version, web_spec(REPLICAS, self._version, order))

    def _update_deviations(self) -> Iterator[str]:
        for manager in self._managers:
            state = manager.client.get("/services/web").text("UpdateStatus.State")
            if state != "completed":
                yield f"{manager} shows the update as {state!r}"
        updated = [it for _, it in processes(self._all, "web") if version_of(it) == self._version]
        if len(updated) < REPLICAS:
            yield f"{len(updated)} of {REPLICAS} replicas are updated"
        for machine in self._healthy:
            for answer in (machine.request(WEB_PORT) for _ in range(REPLICAS)):
                if answer not in updated:
                    yield f"{machine} is answered by {answer.name if answer else 'nobody'}"

    async def _expect_report(self, manager: Machine) -> None:
        deadline = self._world.loop.now + REPORT_S
        while all(it.subject != f"node {self._faulty}" for it in manager.problems()):
            assert self._world.loop.now < deadline, f"{manager} shows no problem of {self._faulty}"
            await asyncio.sleep(CHECK_S)

    async def _keep_checking(self) -> None:
        while True:
            state = latest_state(self._all)
            for machine in self._healthy:
                node = node_of(machine, state)
                assert node is None or node.state is not NodeState.DOWN, f"{machine} is Down"
            await asyncio.sleep(CHECK_S)


def _others(machine: Machine) -> list[Machine]:
    return [it for it in machine.world.machines.values() if it is not machine]
