"""The invariant that each manager names an outage of 30 seconds."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field

from cluster.model.faults import FaultKind
from cluster.model.problems import Problem
from cluster.model.task import is_ended
from cluster.state.snapshot import Snapshot
from tests.simulator.machine import Machine
from tests.simulator.random_faults.workloads import DB_PORT, WEB_PORT
from tests.simulator.world import World

NAMED_S = 30.0
RECOVERY_S = 15.0
"""Time for which an outage may outlast the problem that explained it, as tasks start again."""
REQUESTS = 6
PORTS = {"web": WEB_PORT, "db": DB_PORT}


@dataclass
class Outage:
    """Requests to a service fail at the published port of the machine `entry`."""

    service: str
    entry: Machine
    began_at: float
    named_at: dict[Machine, float] = field(default_factory=dict[Machine, float])
    """The last time at which each manager showed a problem that concerns the outage."""

    def is_named_by(self, problem: Problem, state: Snapshot) -> bool:
        """Return whether a problem is about the service, or about a node that its requests need."""
        if problem.kind == FaultKind.NODE_CLONED:
            return False  # a clone disturbs nothing
        services = {
            it.id for it in state.services.values() if service_of(it.spec.name) == self.service
        }
        tasks = (it for it in state.tasks.values() if it.service in services)
        return (
            not services.isdisjoint(problem.services)
            or problem.subject == f"node {self.entry}"
            or any(it.node == problem.node and not is_ended(it.status.state) for it in tasks)
        )


class Outages:
    def __init__(self, world: World, machines: Sequence[Machine]) -> None:
        self._world = world
        self._machines = machines
        self._current: dict[tuple[str, Machine], Outage] = {}
        self._excused_at: dict[Machine, float] = {}

    def check(self, latest: Snapshot) -> None:
        """Send requests, and compare the results with each manager's problems."""
        self._send_requests(latest)
        now = self._world.loop.now
        outages = [it for it in self._current.values() if now - it.began_at >= NAMED_S - RECOVERY_S]
        for machine in self._machines:
            is_asked = outages and machine.is_manager and machine.is_responsive
            is_silent = is_asked and not self._check_manager(machine, outages)
            if not is_silent or all(now - it.began_at < NAMED_S for it in outages):
                self._excused_at[machine] = now
            assert now - self._excused_at[machine] <= RECOVERY_S, f"{machine} shows no problem"

    def _send_requests(self, latest: Snapshot) -> None:
        has_loss = any(link.loss for link in self._world.network.links.values())
        services = {it.spec.name for it in latest.services.values()}
        for machine in self._machines:
            for service, port in PORTS.items():
                answers = (machine.request(port) for _ in range(REQUESTS))
                is_expected = machine.is_on and service in services
                if (any if has_loss else all)(answers) or not is_expected:
                    self._current.pop((service, machine), None)
                elif (service, machine) not in self._current:
                    self._current[service, machine] = Outage(service, machine, self._world.loop.now)

    def _check_manager(self, manager: Machine, outages: Sequence[Outage]) -> list[Problem]:
        """Note the outages that a manager does not name, and return its problems."""
        assert manager.node is not None
        now = self._world.loop.now
        problems, state = manager.problems(), manager.node.snapshot()
        for outage in outages:
            if any(outage.is_named_by(it, state) for it in problems):
                outage.named_at[manager] = now
            elif now - outage.began_at >= NAMED_S:
                silent_s = now - outage.named_at.get(manager, outage.began_at)
                text = (
                    f"{outage.service} has failed through {outage.entry} for "
                    f"{now - outage.began_at:.0f} s, and {manager} has not named that for "
                    f"{silent_s:.0f} s. It shows {[f'{it.subject}: {it.kind}' for it in problems]}"
                )
                self._world.note(text, level=logging.INFO)
        return problems


def service_of(name: str) -> str:
    """Return the service of a task's name. Jobs with the database's volume count as `db`."""
    return "db" if name.startswith("db-job") else name.partition(".")[0]
