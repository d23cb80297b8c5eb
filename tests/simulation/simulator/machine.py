"""A simulated machine with a real daemon, and the faults that affect one machine."""

import asyncio
import logging
import shutil
from contextvars import Context
from ipaddress import IPv4Network
from random import Random
from typing import TYPE_CHECKING

from cluster.api.dashboard.overview import ClusterView
from cluster.client.connection.api import Client
from cluster.model.node import Feature
from cluster.model.problems import Problem
from cluster.node.daemon import serve_node
from cluster.node.manager.runner import Manager
from cluster.node.member.agent import Agent
from cluster.node.node import Node
from cluster.node.storage import directories
from cluster.node.storage.config import NodeConfig
from cluster.runtime.base import RunSpec
from dataplane.plan import Protocol
from tests.simulation.simulator.host import SimulatedDriver, SimulatedHost, SimulatedRuntime
from tests.simulation.simulator.system.disk import DISK, Disk, Image
from tests.simulation.simulator.system.interpose import CLOCK_OFFSET, EPOCH
from tests.simulation.simulator.system.loop import Process
from tests.simulation.simulator.system.network import Interface
from tests.simulation.simulator.system.sockets import INTERFACE

if TYPE_CHECKING:
    from tests.simulation.simulator.world import World

logger = logging.getLogger(__name__)

FILES_MAX = 65_536
REQUEST_TIMEOUT_S = 300.0


class Daemon(Process):
    """One run of `hivewire daemon`. If it crashes, the simulation fails."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine.world.loop, machine.name)
        self.node: Node | None = None
        """For invariants, which only read it."""
        self._runtime = machine.runtime
        self._stop = asyncio.Event()
        self.context.run(INTERFACE.set, machine.interface)
        self.context.run(DISK.set, machine.disk)
        self.context.run(CLOCK_OFFSET.set, lambda: machine.clock_offset_s)
        self._task = self._loop.create_task(self._run(machine), context=self.context)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self._stop.set()

    def kill(self) -> None:
        if self.is_alive:
            self._runtime.thaws_at.clear()  # the shims lose their connections
        super().kill()

    async def _run(self, machine: Machine) -> None:
        config = machine.config
        try:
            directories.check(config.data_root, config.run_root, config.image_root)
            directories.make_replaceable(config.data_root, config.run_root, config.image_root)
            directories.write_versions(config.data_root, config.run_root)
            self.node = Node(config, SimulatedHost(machine), FILES_MAX)
            await serve_node(config, self.node, self._stop)
        except Exception as error:
            logger.exception("the daemon crashed")
            if self.is_alive:
                self._loop.failure = AssertionError(f"the daemon of {self.name} crashed: {error!r}")
        self.kill()


class Machine:
    """A host. No method waits, so all can be called from callbacks too."""

    def __init__(self, world: World, name: str) -> None:
        """Create a machine that is powered off."""
        root = world.root / name
        self.world = world
        self.name = name
        self.rng = Random(f"{world.seed} {name}")
        self.config = NodeConfig(root / "data", root / "run", hostname=name)
        self.client = Client(f"unix://{self.config.api_socket}", timeout_s=REQUEST_TIMEOUT_S)
        """Blocks, and advances the simulation meanwhile."""
        self.routes: list[IPv4Network] = []
        """The networks besides the LAN to which the host has a route."""
        self.mac = (b"\2" + self.rng.randbytes(5)).hex(":")
        self.uuid = self.rng.randbytes(16).hex()
        self.clock_offset_s = 0.0
        self.features = frozenset(Feature)
        """The optional features that the next daemon finds."""
        self.interface = Interface(world.network, name, world.new_address())
        self.address_changed = asyncio.Event()
        self.disk = Disk(self.config.data_root, self.rng)
        self.image: Image = {}
        """The content of the disk at the next boot."""
        self.driver = SimulatedDriver(self)
        self.runtime = SimulatedRuntime(self)
        self.daemon: Daemon | None = None

    def __repr__(self) -> str:
        return self.name

    @property
    def address(self) -> str:
        return self.interface.address

    @property
    def is_on(self) -> bool:
        return self.interface.is_up

    @property
    def node(self) -> Node | None:
        """The node, while its daemon is alive."""
        return self.daemon.node if self.daemon is not None and self.daemon.is_alive else None

    @property
    def agent(self) -> Agent | None:
        return None if self.node is None else self.node.agent()

    @property
    def manager(self) -> Manager | None:
        return None if self.node is None else self.node._manager

    @property
    def is_responsive(self) -> bool:
        return self.daemon is not None and self.daemon.is_running

    @property
    def is_manager(self) -> bool:
        return self.node is not None and self.node.membership().is_manager

    @property
    def is_leader(self) -> bool:
        """Whether the daemon acts as the Raft leader, possibly of an outdated term."""
        node = self.node
        return (
            node is not None
            and self.is_manager
            and node.raft_view().leader == node.membership().node
        )

    def problems(self) -> list[Problem]:
        """Return the problems that `hivewire doctor` would list here, without its probes.

        The warning about two managers is left out, because a scenario chooses their number.
        """
        assert self.node is not None
        return [it for it in ClusterView(self.node).problems() if it.kind != "two-managers"]

    def now(self) -> float:
        return EPOCH + self.world.loop.now + self.clock_offset_s

    def note_step(self, text: str) -> None:
        """Record an event of a task or a helper, at which an observer may inject a fault."""
        self.world.note(text, self.name, logging.INFO)
        for observer in tuple(self.world.step_observers):
            observer(f"{self}: {text}")

    def power_on(self) -> None:
        """Boot, and start the daemon."""
        assert not self.is_on
        self.world.note(f"{self} boots")
        self._kill_processes()  # the callback in which the power failed may have left something
        Context().run(self.disk.restore, self.image)
        shutil.rmtree(self.config.run_root, ignore_errors=True)
        self.config.run_root.mkdir()
        self.driver = SimulatedDriver(self)
        self.interface.power_on()
        self.daemon = Daemon(self)

    def power_off(self) -> None:
        """Cut the power: peers are not notified, and unsynchronized writes may be lost."""
        self.disk.before_sync = bool
        if self.is_on:
            self.world.note(f"{self} loses power")
            self.image = self.disk.capture()
            self.interface.power_off()
            self._kill_processes()

    def start_daemon(self) -> None:
        assert self.is_on
        assert self.daemon is None or not self.daemon.is_alive
        self.world.note(f"the daemon of {self} starts")
        self.daemon = Daemon(self)

    def terminate_daemon(self) -> None:
        self._signaled("SIGTERM").terminate()

    def kill_daemon(self) -> None:
        self._signaled("SIGKILL").kill()

    def pause_daemon(self) -> None:
        self._signaled("SIGSTOP").pause()

    def resume_daemon(self) -> None:
        self._signaled("SIGCONT").resume()

    def set_clock(self, offset_s: float) -> None:
        self.world.note(f"the clock of {self} is off by {offset_s:+.0f} s")
        self.clock_offset_s = offset_s

    def set_disk_full(self, *, is_full: bool) -> None:
        self.world.note(f"the disk of {self} {'is full' if is_full else 'has space again'}")
        self.disk.is_full = is_full

    def change_address(self, address: str = "") -> None:
        self.interface.renumber(address or self.world.new_address())
        self.world.note(f"{self} gets the address {self.address}")
        self.address_changed.set()
        self.address_changed = asyncio.Event()

    def request(self, port: int) -> RunSpec | None:
        """Connect to a published TCP port of this machine, and return the task that answers.

        The request follows the plans of both machines, and fails across a broken link.
        """
        route = self.driver.route(Protocol.TCP, port) if self.is_on else None
        if route is None:
            return None
        driver, task_id = route
        host = next(it for it in self.world.machines.values() if it.driver is driver)
        if not host.runtime.is_listening(task_id):
            return None
        host.driver.count_connection(task_id)
        return next(it for it in host.runtime.running() if it.task_id == task_id)

    def _signaled(self, signal: str) -> Daemon:
        assert self.daemon is not None
        self.world.note(f"{signal} to the daemon of {self}")
        return self.daemon

    def _kill_processes(self) -> None:
        if self.daemon is not None:
            self.daemon.kill()
        self.runtime.kill_all()
