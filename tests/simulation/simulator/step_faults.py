"""Runs a command of the real client, and injects one fault at one of its steps.

A step is an event that `Machine.note_step` reports, or a commit that changes the record of a
restore, a move or an export. The fault comes within that event, before other nodes learn of it.
"""

from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import StrEnum
from typing import assert_never

from click.testing import Result

from cluster.formats.volumes.pause import PAUSE_S
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import all_bindings
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.random_faults.observations import latest_state
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedNode

OUTAGE_S = 25.0
"""Long enough for an election, and for a node to be Down."""
HANG_S = PAUSE_S + 3
RESTART_S = 1.0
COMMAND_S = 180.0
"""Time in which a command must end, including its fault."""
LAST_STEP_S = 1.0
"""Time after a command in which a further step may follow."""


class Victim(StrEnum):
    CLIENT = "the client"
    COORDINATOR = "the coordinating manager"
    LEADER = "the leader"
    NODE = "the node of the data"
    TARGET = "the target node"


class Kind(StrEnum):
    DIES = "dies"
    """A host loses power for `OUTAGE_S`."""
    RESTARTS = "restarts"
    """A daemon or the client gets SIGKILL, and is run again at once."""
    IS_PARTITIONED = "is partitioned"
    HANGS = "hangs"
    IS_LOST = "is lost"
    """A host loses power for good. The operator interrupts the client, which may wait for it."""
    DIES_IN_FSYNC = "loses power during an fsync"
    """The victim's calls of fsync(2) take the place of the steps."""


@dataclass(frozen=True)
class Fault:
    victim: Victim
    kind: Kind

    def __str__(self) -> str:
        return f"{self.victim} {self.kind}"


class _ClientKilledError(BaseException):
    """Ends the client in the call in which it waits."""


class Injection:
    """One fault, at the step with a number (from 1) or at the first step that contains a text."""

    def __init__(self, world: World, fault: Fault, step: int | str) -> None:
        self.fault = fault
        self.has_happened = False
        self._world = world
        self._step = step
        self._count = 0
        self._is_faulty = False
        self._is_client_running = False

    def run(
        self, machines: Mapping[Victim, Machine], arguments: str, stdin: bytes = b""
    ) -> Result | None:
        """Return after the command and the fault have ended, with None for a killed client."""
        world, result = self._world, None
        timeout = world.loop.call_later(COMMAND_S, world.fail, "the command does not end")
        with self._observing_steps(machines):
            self._is_client_running = True
            try:
                result = SimulatedNode(machines[Victim.COORDINATOR]).invoke(arguments, stdin)
                world.note(f"exit status {result.exit_code}: {result.stderr.strip()}")
            except _ClientKilledError:
                world.loop.failure = None
            self._is_client_running = False
            timeout.cancel()
            has_failed = result is None or result.exit_code
            assert self.has_happened or not has_failed, "the command has failed without a fault"
            world.loop.run_until(lambda: self.has_happened, LAST_STEP_S)
        world.loop.run_until(lambda: not self._is_faulty)
        return result

    @contextmanager
    def _observing_steps(self, machines: Mapping[Victim, Machine]) -> Generator[None]:
        leader, victim = machines[Victim.LEADER], machines.get(self.fault.victim)
        state = latest_state([leader])

        def on_step(text: str) -> None:
            if not self.has_happened:
                self._count += 1
                self._world.note(f"step {self._count}: {text}")
                if self._step == self._count or (
                    isinstance(self._step, str) and self._step in text
                ):
                    self._inject(victim)

        def on_send() -> None:
            nonlocal state
            before, state = state, latest_state([leader])
            if state is not before and _records(state) != _records(before):
                on_step(f"committed: {_records(state)}")

        if victim is not None and self.fault.kind is Kind.DIES_IN_FSYNC:
            victim.disk.before_sync = lambda: on_step("fsync")
            yield
            victim.disk.before_sync = bool
        else:
            leader.interface.send_observers.append(on_send)
            self._world.step_observers.append(on_step)
            yield
            self._world.step_observers.remove(on_step)
            leader.interface.send_observers.remove(on_send)

    def _inject(self, victim: Machine | None) -> None:
        self.has_happened = True
        self._world.note(f"FAULT: {self.fault}")
        if victim is None:
            self._kill_client()
            return
        match self.fault.kind:
            case Kind.DIES:
                victim.power_off()
                self._end_after(OUTAGE_S, victim.power_on)
            case Kind.RESTARTS:
                victim.kill_daemon()
                self._end_after(RESTART_S, victim.start_daemon)
            case Kind.IS_PARTITIONED:
                cut = ExitStack()
                cut.enter_context(self._world.partition([victim], [*self._world.machines.values()]))
                self._end_after(OUTAGE_S, cut.close)
            case Kind.HANGS:
                victim.pause_daemon()
                self._end_after(HANG_S, victim.resume_daemon)
            case Kind.IS_LOST:
                victim.power_off()
                self._end_after(RESTART_S, self._kill_client)
            case Kind.DIES_IN_FSYNC:
                victim.power_off()
                self._end_after(RESTART_S, victim.power_on)
            case _:
                assert_never(self.fault.kind)

    def _end_after(self, delay_s: float, repair: Callable[[], object]) -> None:
        def end() -> None:
            repair()
            self._is_faulty = False

        self._is_faulty = True
        self._world.loop.schedule(self._world.loop.now + delay_s, end)

    def _kill_client(self) -> None:
        if self._is_client_running:
            self._world.loop.failure = self._world.loop.failure or _ClientKilledError()


def _records(state: Snapshot) -> str:
    records = [
        f"restore {it.phase} (pending {list(it.pending)}, stage {it.started_stages})"
        for it in state.restores.values()
        if it.pending or not it.is_over
    ]
    records += (f"move {'stopped' if it.is_stopped else 'begun'}" for it in state.moves.values())
    exported_at = max((it.exported_at or 0 for it in all_bindings(state)), default=0)
    return ", ".join(records) or f"no move or restore, last export at {exported_at:.1f}"
