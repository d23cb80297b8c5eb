"""The `HostSystem` of a simulated machine.

The driver and the runtime belong to the machine, and outlive its daemon. Sidecars, floating
addresses and counters are not simulated: they accept every plan and do nothing.
"""
# ruff: noqa: ARG002  (the arguments belong to the interfaces)

import asyncio
import socket
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from collections.abc import Set as AbstractSet
from contextlib import asynccontextmanager
from ipaddress import IPv4Network
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, NoReturn

from cluster.agent.endpoints.flow_history import FlowHistory
from cluster.api.backend.node_context import EngineInfo
from cluster.images.peers.provider import ClusterImages
from cluster.model.assignment import ClusterInfo, HttpsInfo
from cluster.model.errors import ClusterError
from cluster.model.faults import FaultBoard
from cluster.model.node import Feature, ListeningPort, NodeDescription, ResourceSample
from cluster.model.problems import Problem
from cluster.model.protocol_level import LEVEL
from cluster.model.task import Reason
from cluster.model.task_data import TaskData
from cluster.model.version import VERSION
from cluster.node.member.addresses import Interfaces
from cluster.node.member.host_system import DataPlane
from cluster.node.member.https_proxy import HttpsProxy
from cluster.node.storage.state_file import Host, MembershipRecord
from cluster.runtime.base import (
    Exec,
    ExecSpec,
    PauseError,
    RunSpec,
    Runtime,
    TaskRuntimeError,
    ignore,
)
from cluster.runtime.eviction import sample_disk
from cluster.runtime.start_errors import error_reason
from cluster.volumes.mounts import ImageFiles, MountRequest, TaskMounts
from dataplane.dns.sidecar.controller import DnsController
from dataplane.driver import ApplyResult, Counters, FilteredPackets
from dataplane.floating.driver import FloatingDriver
from dataplane.flows import Event, Record, SandboxFlows
from dataplane.kernel.guests.tunnels import GuestTunnels
from dataplane.plan import NodePlan, Sandbox
from tests.fakes.dataplane import RoutingDriver
from tests.fakes.runtime import MemoryRuntime
from tests.simulation.simulator.specs import READY_COMMAND
from tests.simulation.simulator.system.network import LOOPBACK, Address, Kind, Packet

if TYPE_CHECKING:
    from tests.simulation.simulator.machine import Machine

LAN = IPv4Network("192.0.2.0/24")
TASK_PORT = 80
IMAGE_WITH_VOLUME = "with-volume"
"""This image declares `VOLUME /data`."""
MISSING_IMAGES = ("missing/", f"{LOOPBACK}:")
APPLY_S, PREPARE_S, STOP_S = (0.002, 0.05), (0.01, 0.3), (0.01, 1.0)
"""Ranges of the time that it takes to apply a plan, to prepare a task, and for a task to exit."""
FREEZE_S = (0.001, 0.1)


class SimulatedDriver(RoutingDriver):
    """Applies plans after a delay, and sends packets through the simulated network."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(self._send)
        self.listening = {("tcp", TASK_PORT)}
        self.flows: dict[str, SandboxFlows] = {}
        """The connections that each sandbox has accepted through published ports."""
        self.on_new_key: Callable[[], object] = bool
        self._machine = machine
        self._key = machine.rng.randbytes(32)

    async def apply(self, plan: NodePlan) -> ApplyResult:
        if plan != self.plan:
            await asyncio.sleep(self._machine.rng.uniform(*APPLY_S))
        previous_key = self.tunnel_key
        result = await super().apply(plan)
        unused = SandboxFlows(self._machine.now())
        self.flows = {it.id: self.flows.get(it.id, unused) for it in plan.sandboxes}
        self.tunnel_key = self._key if plan.encryption else b""
        if self.tunnel_key != previous_key:
            self.on_new_key()
        return result

    def count_connection(self, sandbox_id: str) -> None:
        flows = self.flows[sandbox_id]
        count = 1 + sum(it.count for it in flows.records)
        now = self._machine.now()
        record = Record(Event.ACCEPTED, "", socket.IPPROTO_TCP, TASK_PORT, count, now)
        self.flows[sandbox_id] = SandboxFlows(flows.started_at, (record,))

    def open_ports(self, sandbox_id: str) -> AbstractSet[tuple[str, int]]:
        ports = super().open_ports(sandbox_id)
        return ports if self._machine.runtime.is_listening(sandbox_id) else frozenset()

    def _send_datagram(
        self, source: Address, target: Address
    ) -> tuple[RoutingDriver, Address] | None:
        """Send from the machine's actual address, and through NAT."""
        world, (_, port) = self._machine.world, source
        packet = Packet((self._machine.address, port), target, Kind.DATAGRAM)
        if (routed := world.network.route(self._machine.interface, packet)) is None:
            return None
        receiver, packet = routed
        return world.machines[receiver.name].driver, packet.source

    def _send(self, address: str, port: int) -> RoutingDriver | None:
        world = self._machine.world
        receiver = world.network.passes(self._machine.interface, address, port)
        return None if receiver is None else world.machines[receiver.name].driver


class SimulatedRuntime(MemoryRuntime):
    """Runs tasks that take time to start and stop, with the node's real volumes."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(clock_ns=time.time_ns)
        self.mounts: TaskMounts | None = None
        self.ignores_stop_signals = False
        self.primaries: set[str] = set()
        """The IDs of the tasks in which `READY_COMMAND` succeeds. A new process is a standby."""
        self._machine = machine
        self._started: dict[str, RunSpec] = {}

    def running(self) -> list[RunSpec]:
        return [spec for task, spec in self._started.items() if self.pid(task)]

    def task_ids(self) -> list[str]:
        return list(self._tasks)

    def is_listening(self, task_id: str) -> bool:
        return bool(self.pid(task_id)) and self._tasks[task_id].is_server

    def is_frozen(self, task_id: str) -> bool:
        """Like the shim, thaw a task at the limit of its pause, even if the daemon hangs."""
        return self._machine.world.loop.now < self.thaws_at.get(task_id, 0)

    def send_signal(self, task_id: str, signal: str) -> None:
        """SIGUSR1 closes a server's port, and SIGUSR2 opens it, as in `traffic_faults.closable`."""
        if signal.endswith(("USR1", "USR2")):
            self._tasks[task_id].is_server = signal.endswith("USR2")
        else:
            super().send_signal(task_id, signal)

    def kill_all(self) -> None:
        for spec in self.running():
            self.finish(spec.task_id, 137, "the task was killed together with its shim")

    async def prepare(self, run_spec: RunSpec, on_progress: Callable[[str], None] = ignore) -> None:
        if run_spec.image.startswith(MISSING_IMAGES):
            raise TaskRuntimeError(f"No such image: {run_spec.image}", Reason.IMAGE)
        await super().prepare(run_spec, on_progress)
        await asyncio.sleep(self._machine.rng.uniform(*PREPARE_S))
        if not run_spec.is_standby:
            await self._mount(run_spec)

    async def start(self, run_spec: RunSpec, sandbox: Path | None) -> int:
        is_new = run_spec.task_id not in self._started
        if is_new:
            await self._mount(run_spec)
        self.primaries.discard(run_spec.task_id)
        pid = await super().start(run_spec, sandbox)
        self._started[run_spec.task_id] = run_spec
        if is_new and self._machine.is_on:
            for observer in self._machine.world.start_observers:
                observer(self._machine, run_spec)
            self._machine.note_step(f"process started: {run_spec.name}")
        return pid

    @asynccontextmanager
    async def paused(self, task_ids: Sequence[str], limit_s: float) -> AsyncGenerator[None]:
        if not task_ids:
            yield
            return
        await asyncio.sleep(self._machine.rng.uniform(*FREEZE_S))
        for task_id in task_ids:
            if not self.pid(task_id):
                raise PauseError(task_id, "exited during the pause")
        async with super().paused(task_ids, limit_s):
            self._machine.note_step("writers frozen")
            yield
        self._machine.note_step("writers thawed")

    async def execute(self, run_spec: RunSpec, spec: ExecSpec) -> Exec:
        if spec.command[-1] == READY_COMMAND:
            script = "true" if run_spec.task_id in self.primaries else "echo standby; exit 1"
            spec = ExecSpec(("sh", "-c", script))
        return await super().execute(run_spec, spec)

    async def stop(
        self,
        task_id: str,
        *,
        signal: str,
        grace_s: float,
        awaits_disks: Callable[[], bool] | None = None,
    ) -> None:
        if self.is_frozen(task_id):
            self.thaws_at[task_id] = self._machine.world.loop.now
        running = self._started.get(task_id) if self.pid(task_id) else None
        if running:
            stop_s = min(grace_s, self._machine.rng.uniform(*STOP_S))
            await asyncio.sleep(grace_s if self.ignores_stop_signals else stop_s)
        await super().stop(task_id, signal=signal, grace_s=grace_s, awaits_disks=awaits_disks)
        if running:
            self._machine.note_step(f"process stopped: {running.name}")

    async def find_data(self, run_spec: RunSpec) -> TaskData:
        assert self.mounts is not None
        return await self.mounts.find_data(_request(run_spec), _declared_volumes(run_spec))

    async def keep_data(self, run_spec: RunSpec) -> None:
        assert self.mounts is not None
        try:
            await self.mounts.keep(_request(run_spec))
        except OSError as error:
            raise TaskRuntimeError(f"failed to keep the task's volumes: {error}") from error

    async def reset(self, run_spec: RunSpec) -> None:
        await super().reset(run_spec)
        self._started.pop(run_spec.task_id, None)

    async def remove(self, task_id: str) -> None:
        self.send_signal(task_id, "SIGKILL")
        if self.mounts is not None:
            await self.mounts.release(task_id)
        await super().remove(task_id)
        self._started.pop(task_id, None)

    async def _mount(self, run_spec: RunSpec) -> None:
        assert self.mounts is not None
        files = ImageFiles(
            (), _declared_volumes(run_spec), (-1, -1)
        )  # chown(2) needs no privileges
        try:
            self._machine.disk.allocate()
            await self.mounts.prepare(
                run_spec.task_id, run_spec.mounts, files, run_spec.slot, run_spec.stack
            )
        except (ClusterError, OSError) as error:
            raise TaskRuntimeError(
                f"failed to prepare the task: {error}", error_reason(error)
            ) from error


def _declared_volumes(run_spec: RunSpec) -> tuple[str, ...]:
    return ("/data",) if run_spec.image.startswith(IMAGE_WITH_VOLUME) else ()


def _request(run_spec: RunSpec) -> MountRequest:
    return MountRequest(run_spec.task_id, run_spec.mounts, kept_volumes=run_spec.kept_volumes)


class SimulatedHost:
    """The interface between a machine and one run of its daemon."""

    def __init__(self, machine: Machine) -> None:
        self.rng = Random(machine.rng.random())
        self.engine = EngineInfo(
            machine.name,
            machine.config.hostname,
            VERSION,
            "Simulated Linux",
            cpus=2,
            memory_bytes=4 << 30,
            features=machine.features,
        )
        self._machine = machine

    def now(self) -> float:
        return self._machine.now()

    def addresses(self) -> Interfaces:
        return {"lo": (LOOPBACK,), "eth0": (self._machine.address,)}

    async def address_changes(self) -> AsyncIterator[None]:
        while True:
            changed = self._machine.address_changed
            yield
            await changed.wait()

    def networks(self) -> Sequence[IPv4Network]:
        return (LAN, *self._machine.routes)

    def identify(self, record: MembershipRecord) -> Host:
        return Host(record.address, self._machine.mac, self._machine.uuid)

    def describe(self, *, is_behind_nat: bool) -> NodeDescription:
        return NodeDescription(
            hostname=self.engine.hostname,
            os="linux",
            architecture=self.engine.architecture,
            nano_cpus=self.engine.cpus * 1_000_000_000,
            memory_bytes=self.engine.memory_bytes,
            engine_version=VERSION,
            engine_labels=dict(self._machine.config.labels),
            protocol_level=LEVEL,
            features=self.engine.features
            - ({Feature.CLEAR_NETWORKS} if is_behind_nat else set[Feature]()),
            networks=tuple(map(str, self.networks())),
            addresses=(self._machine.address,),
            has_haproxy=True,
        )

    def listening_ports(self) -> tuple[ListeningPort, ...]:
        return ()

    def has_haproxy(self) -> bool:
        return True

    def measure(self) -> tuple[ResourceSample, ...]:
        return sample_disk(self._machine.disk.root)

    def warnings(self) -> list[str]:
        return []

    def diagnose(self) -> list[Problem]:
        return []

    def find_pool_conflicts(self, gateway_pool: IPv4Network) -> Sequence[str]:
        return ()

    def check_network(self, plan: NodePlan, info: ClusterInfo, device: str) -> list[Problem]:
        return []

    async def watch_firewall(
        self,
        served: Callable[[], tuple[NodePlan | None, ClusterInfo]],
        device: str,
        board: FaultBoard,
    ) -> None:
        pass

    def create_runtime(self, images: ClusterImages, mounts: TaskMounts) -> Runtime:
        self._machine.runtime.mounts = mounts
        return self._machine.runtime

    def create_data_plane(
        self,
        record: MembershipRecord,
        *,
        on_new_key: Callable[[], None],
        https: Callable[[], Iterable[HttpsInfo]],
        guest_key: Callable[[str], bytes],
    ) -> DataPlane:
        driver, run_root = self._machine.driver, self._machine.config.run_root
        driver.on_new_key = on_new_key
        dns = _IdleDns(run_root, _open_no_sockets, version="simulated")
        return DataPlane(
            driver,
            dns,
            _IdleProxy(run_root),
            _IdleGuestTunnels(run_root, driver.sandbox_path, guest_key, self.now),
            _IdleFloatingDriver(record.cluster),
            _SimulatedFlows(self._machine, dns),
            lambda _: _ZeroMeter(),
        )

    async def tear_down(self, grace_s_max: float) -> None:
        self._machine.runtime.kill_all()
        await self._machine.driver.apply(NodePlan())


class _Idle:
    async def apply(self, *args: Any, **kwargs: Any) -> None:
        pass

    async def run(self, *args: Any, **kwargs: Any) -> None:
        pass


class _IdleDns(_Idle, DnsController):
    pass


class _IdleProxy(_Idle, HttpsProxy):
    pass


class _IdleGuestTunnels(_Idle, GuestTunnels):
    pass


class _IdleFloatingDriver(FloatingDriver):
    def step(self, desired: object, node: int, now: float) -> None:
        pass


class _SimulatedFlows(FlowHistory):
    """Reads the driver's records instead of the kernel's."""

    def __init__(self, machine: Machine, dns: DnsController) -> None:
        super().__init__(machine.config.run_root, None, dns.lookups, machine.now)
        self._driver = machine.driver

    async def _read_sandbox(
        self, plan: NodePlan, sandbox: Sandbox, *, with_open: bool
    ) -> SandboxFlows | None:
        return self._driver.flows.get(sandbox.id)


class _ZeroMeter:
    async def counters(self) -> Counters:
        return Counters()

    async def filtered(self) -> FilteredPackets:
        return FilteredPackets()

    async def backends(
        self, targets: Collection[str], sandbox_id: str | None = None
    ) -> Mapping[str, set[frozenset[str]]]:
        return {}


def _open_no_sockets(_sandbox: str) -> NoReturn:
    raise NotImplementedError("DNS is not simulated")
