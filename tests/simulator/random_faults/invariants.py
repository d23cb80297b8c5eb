"""What must be true throughout a run, judged by the machines' processes, plans and disks."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

from cluster.runtime.base import RunSpec
from cluster.state.snapshot import Snapshot
from tests.simulator.machine import Machine
from tests.simulator.random_faults.workloads import DB_PORT, VOLUME, WEB_PORT
from tests.simulator.world import World

CHECK_S = 1.0
NAMED_S = 30.0
"""Duration of an outage after which every manager must show a problem."""
RECOVERY_S = 15.0
"""Time for which an outage may outlast the problem that explained it, as tasks start again."""
REQUESTS = 6


class Invariants:
    def __init__(self, world: World, machines: Sequence[Machine]) -> None:
        self._world = world
        self._machines = machines
        self._rows = 0
        """Number of rows that the database has acknowledged."""
        self._states: dict[int, Snapshot] = {}
        self._last_states: dict[Machine, Snapshot] = {}
        self._due_times: dict[str, float] = {}
        """The due time of each run of the job, by task ID."""
        self._runs: set[str] = set()
        self._served_at: dict[tuple[Machine, int], float] = {}
        self._unnamed_s = Counter[Machine]()
        world.start_observers.append(self._on_start)

    async def run(self) -> None:
        while True:
            self._check_addresses()
            self._check_outages()
            for machine in self._machines:
                self._check_state(machine)
            for machine in self._running("db"):
                self._insert_row(machine)
            await asyncio.sleep(CHECK_S)

    def _on_start(self, machine: Machine, task: RunSpec) -> None:
        service = task.name.partition(".")[0]
        if machine not in self._machines:
            self._world.fail(f"the clone {machine} started {task.name}")
        if service in ("db", "cron") and len(hosts := self._running(service)) > 1:
            self._world.fail(f"{service} runs more than once: on {hosts}")
        if service == "db":
            self._insert_row(machine)
        if service == "cron":
            if task.task_id in self._runs:
                self._world.fail(f"the run {task.name} started twice")
            self._runs.add(task.task_id)
        self._check_addresses()

    def _running(self, service: str) -> list[Machine]:
        """Return the machine of each of a service's processes."""
        tasks = ((it, task) for it in self._machines if it.is_on for task in it.runtime.running())
        return [machine for machine, task in tasks if task.name.startswith(f"{service}.")]

    def _insert_row(self, machine: Machine) -> None:
        """Act as the database: expect all earlier rows in the volume, and commit one more."""
        path = machine.config.data_root / "docker/volumes" / VOLUME / "_data/rows"
        found = path.stat().st_size if path.exists() else 0
        if found != self._rows:
            self._world.fail(f"the volume on {machine} has {found} of {self._rows} rows")
        elif not machine.disk.is_full:
            with path.open("ab", buffering=0) as file:
                file.write(b"x")
                machine.disk.store(file.fileno(), has_metadata=False)
            self._rows += 1

    def _check_addresses(self) -> None:
        owners: dict[tuple[str, object], str] = {}
        for machine in self._machines:
            running = {it.task_id for it in machine.runtime.running() if machine.is_on}
            for sandbox in (it for it in machine.driver.plan.sandboxes if it.id in running):
                addresses: list[tuple[str, object]] = [("", sandbox.gateway_address)]
                addresses += [(it.network, it.address) for it in sandbox.interfaces]
                for address in addresses:
                    if (
                        address[1]
                        and (owner := owners.setdefault(address, sandbox.id)) != sandbox.id
                    ):
                        self._world.fail(f"{owner} and {sandbox.id} both use {address[1]}")

    def _check_state(self, machine: Machine) -> None:
        state = Snapshot() if machine.node is None else machine.node.snapshot()
        if not state.index or self._last_states.get(machine) is state:
            return
        self._last_states[machine] = state
        other = self._states.setdefault(state.index, state)
        assert state == other, f"{machine} has another state at the Raft index {state.index}"
        for runs in (it.runs for it in state.services.values()):
            if runs.task is not None and runs.task not in self._due_times and not runs.has_overrun:
                due_at = runs.due_times[-1]
                assert due_at not in self._due_times.values(), f"two runs were due at {due_at}"
                self._due_times[runs.task] = due_at

    def _check_outages(self) -> None:
        now = self._world.loop.now
        has_loss = any(link.loss for link in self._world.network.links.values())
        for machine in self._machines:
            for port in (WEB_PORT, DB_PORT):
                answers = (machine.request(port) for _ in range(REQUESTS))
                if (any if has_loss else all)(answers) or not machine.is_on:
                    self._served_at[machine, port] = now
        outages = [key for key, at in self._served_at.items() if now - at >= NAMED_S]
        for machine in self._machines:
            is_silent = (
                outages and machine.is_manager and machine.is_responsive and not machine.problems()
            )
            self._unnamed_s[machine] = self._unnamed_s[machine] + 1 if is_silent else 0
            assert self._unnamed_s[machine] * CHECK_S <= RECOVERY_S, (
                f"{machine} shows no problem, although these ports have failed for long: {outages}"
            )
