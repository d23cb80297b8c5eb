"""The machines and the network of one simulation. A scenario is a function that takes a `World`."""

import asyncio
import gc
import itertools
import logging
import time
from collections.abc import Callable, Coroutine, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

from cluster.client.errors import CliError
from cluster.runtime.base import RunSpec
from tests.simulation.simulator.host import LAN
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.names import Names
from tests.simulation.simulator.programs import start_program
from tests.simulation.simulator.system.interpose import interpose
from tests.simulation.simulator.system.loop import PROCESS, Loop
from tests.simulation.simulator.system.nat import Nat
from tests.simulation.simulator.system.network import Network
from tests.simulation.simulator.timeline import Timeline

WRITEBACK_S = 30.0
POLL_S = 0.5


class World:
    """Takes over the process: `time.sleep` and blocking sockets then advance the simulation."""

    def __init__(self, seed: int, root: Path) -> None:
        self.seed = seed
        self.root = root
        self.loop = Loop()
        self.machines: dict[str, Machine] = {}
        self.timeline = Timeline(self.loop, root, Names(self.machines))
        self.note = self.timeline.note
        self.network = Network(self.loop, Random(f"{seed} network"), self.timeline.record_packet)
        self.start_observers: list[Callable[[Machine, RunSpec], None]] = []
        """Called whenever a task's process has started."""
        self.step_observers: list[Callable[[str], None]] = []
        """Called by `Machine.note_step`."""
        self._addresses = iter(LAN.hosts())
        interpose(self.loop, seed, partial(start_program, self._note_step))
        logging.basicConfig(
            level=logging.INFO, format="%(message)s", handlers=[self.timeline], force=True
        )
        gc.disable()  # finalizers must run at the same moments in every replay
        gc.freeze()
        self._do_housekeeping()

    def new_address(self) -> str:
        return str(next(self._addresses))

    def add_machine(self, name: str, address: str = "", nat: Nat | None = None) -> Machine:
        """Boot a machine, possibly behind NAT, and wait until its daemon answers."""
        machine = self.machines[name] = Machine(self, name)
        machine.interface.renumber(address or machine.address)
        machine.interface.nat = nat
        if nat is not None:
            self.network.nats.append(nat)
        machine.power_on()
        self.loop.run_until(machine.config.api_socket.exists)
        return machine

    def clone(self, original: Machine, name: str) -> Machine:
        """Return a machine that is powered off, with a snapshot of another machine's disk."""
        self.note(f"{name} is cloned from {original}")
        copy = self.machines[name] = Machine(self, name)
        copy.config = replace(copy.config, hostname=original.config.hostname)
        copy.image = original.disk.capture() if original.is_on else original.image
        return copy

    def form_cluster(self, managers: int, workers: int, **init: object) -> list[Machine]:
        """Return the machines `m1`... and `w1`... of a new cluster. `init` is for `/swarm/init`."""
        names = [f"m{it + 1}" for it in range(managers)] + [f"w{it + 1}" for it in range(workers)]
        first, *others = map(self.add_machine, names)
        request = {"ListenAddr": "0.0.0.0", "EncryptNetworks": False, **init}
        first.client.post("/swarm/init", body=request)
        for machine in others:
            self.join(machine, first, "Manager" if machine.name.startswith("m") else "Worker")
        self.wait_until("all nodes are ready", lambda: _are_ready(first))
        return [first, *others]

    def join(self, machine: Machine, manager: Machine, role: str) -> None:
        token = manager.client.get("/swarm").text(f"JoinTokens.{role}")
        request = {"ListenAddr": "0.0.0.0", "RemoteAddrs": [manager.address], "JoinToken": token}
        machine.client.post("/swarm/join", body=request)
        node_id = machine.client.get("/info").text("Swarm.NodeID")
        self.note(f"{node_id} has joined as a {role.lower()}")

    @contextmanager
    def partition(
        self, senders: Sequence[Machine], receivers: Sequence[Machine], *, is_one_way: bool = False
    ) -> Generator[None]:
        """Drop all packets between two groups of machines. Partitions may overlap."""
        pairs = [(a.name, b.name) for a, b in itertools.product(senders, receivers) if a is not b]
        pairs += [] if is_one_way else [(b, a) for a, b in pairs]
        description = f"{list(senders)} {'->' if is_one_way else '<->'} {list(receivers)}"
        self.note(f"partition begins: {description}")
        for pair in pairs:
            self.network.links[pair].cuts += 1
        yield
        self.note(f"partition ends: {description}")
        for pair in pairs:
            self.network.links[pair].cuts -= 1

    @contextmanager
    def impairment(self, machine: Machine, *, loss: float, delay_s: float) -> Generator[None]:
        """Drop a share of a machine's packets, and delay the others."""
        others = [it for it in self.machines if it != machine.name]
        links = [self.network.links[machine.name, it] for it in others]
        links += [self.network.links[it, machine.name] for it in others]
        self.note(f"the links of {machine} lose {loss:.0%}, and take {delay_s * 1000:.0f} ms")
        for link in links:
            link.loss, link.delay_s = loss, delay_s
        yield
        self.note(f"the links of {machine} are clean again")
        for link in links:
            link.loss = link.delay_s = 0.0

    def wait_until[T](self, description: str, check: Callable[[], T], within_s: float = 120.0) -> T:
        """Poll until `check` returns a true value, and return it. A failed request is retried.

        Time is virtual, so `within_s` may check a promised duration.
        """
        deadline = self.loop.now + within_s
        while True:
            try:
                if result := check():
                    return result
                last = repr(result)
            except CliError as error:
                last = error.message
            assert self.loop.now < deadline, f"not within {within_s:g} s: {description} ({last})"
            time.sleep(POLL_S)

    def converge(self, deviations: Callable[[], Iterable[str]], within_s: float = 120.0) -> None:
        """Poll until `deviations` yields nothing. A failed request is retried."""

        def check() -> bool:
            for deviation in deviations():
                raise CliError(deviation)
            return True

        self.wait_until("the cluster converges", check, within_s)

    def start(self, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background. If it fails, so does the simulation."""

        def on_done(task: asyncio.Task[None]) -> None:
            if not task.cancelled():
                self.loop.failure = self.loop.failure or task.exception()

        task = self.loop.create_task(coroutine)
        task.add_done_callback(on_done)
        return task

    def run(self, *coroutines: Coroutine[None, None, None]) -> None:
        """Run coroutines concurrently, and wait for all."""
        for task in list(map(self.start, coroutines)):
            self.loop.run_until(task.done)
            task.result()

    def fail(self, reason: str) -> None:
        """End the simulation from a callback, where the daemon might catch an exception."""
        self.loop.failure = self.loop.failure or AssertionError(reason)

    def _note_step(self, text: str) -> None:
        process = PROCESS.get()
        assert process is not None
        self.machines[process.name].note_step(text)

    def _do_housekeeping(self) -> None:
        gc.collect()
        gc.freeze()  # scanning the survivors again would take a tenth of the time
        for machine in self.machines.values():
            machine.disk.sync_all()
        self.loop.call_later(WRITEBACK_S, self._do_housekeeping)


def _are_ready(manager: Machine) -> bool:
    return all(it.text("Status.State") == "ready" for it in manager.client.get("/nodes").items())
