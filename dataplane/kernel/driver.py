"""The kernel driver: makes this node's namespaces, devices and rules match a plan.

The node is the network namespace that the process runs in, or, for an ordinary user, another one.
`apply` compares what the plan wants
with what the last application left (after a start or a failure: with what the kernel says) and
performs the difference in a worker thread, so that the event loop goes on.

Invariants: nothing of the traffic depends on this process being there; only things that carry our
names are removed; one application runs at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from dataplane.addressing import Address, is_wireguard_address
from dataplane.diff import (
    Flow,
    FlushRemovedBackends,
    FlushUnbalanced,
    Operation,
    RemoveEncryption,
    SetEncryption,
    endpoints,
    operations,
)
from dataplane.driver import ApplyResult, Driver, DriverError, DriverStats, PathMtus, T, TunnelStats
from dataplane.kernel import encryption, forwarding, names, pmtu, resets
from dataplane.kernel.deferred_flows import DeferredFlows
from dataplane.kernel.executor import Executor, OperationFailures, subject
from dataplane.kernel.features import detect_features
from dataplane.kernel.listeners import open_ports
from dataplane.kernel.netns import run_in_namespace
from dataplane.kernel.observe import observe
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.kernel.rules.nftables import find_nft
from dataplane.kernel.uplink import device_mtu
from dataplane.kernel.watch import Drift, DriftWatcher
from dataplane.plan import OVERLAY_MTU, NodePlan
from dataplane.state import NodeState, Port, desired_state

logger = logging.getLogger(__name__)

_VXLAN_OVERHEAD_BYTES = 50
_ERRORS_SHOWN_MAX = 3
SETTLE_S = 0.2
"""Between the first notice of a change by others and its repair: most come in bursts."""
REPAIRS_PER_MINUTE_MAX = 20
_ALL = KernelFeatures()
_Deferred = FlushRemovedBackends | FlushUnbalanced


class KernelDriver:
    """Drives the kernel; see `dataplane.driver.Driver`. `run` has to run beside it.

    run_directory: where namespaces are pinned (below `netns`); must survive the process, and so
    must the mount namespace it is in. node: the namespace that is the node; None: the process's.
    keepalive_s: see `seal.Surroundings`. kernel: what of the kernel may be used, if it has it.
    on_new_key: called when `tunnel_key` is another than before.
    """

    def __init__(
        self,
        run_directory: Path,
        *,
        node: Path | None = None,
        keepalive_s: int = 0,
        kernel: KernelFeatures = _ALL,
        on_new_key: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_new_key = on_new_key
        self._run_directory = run_directory
        self._directory = run_directory / names.NETNS_DIRECTORY
        self._node = node
        open_socket = None if node is None else _HostThread().open_udp_socket
        self._underlay_config = encryption.UnderlayConfig(open_socket, keepalive_s)
        self._usable = kernel
        self._lock = asyncio.Lock()
        # An application that was cancelled goes on in its thread: the next one waits for it.
        self._running = threading.Lock()
        self._executor: Executor | None = None
        self._state: NodeState | None = None
        """What the node holds; None: not known."""
        self._stats = DriverStats()
        self._deferred = DeferredFlows()
        self._unchecked: list[str] = []
        """Sandboxes in which the previous daemon may not have completed its deferred cleanup."""
        self._is_due = asyncio.Event()
        self._plan: NodePlan | None = None
        """What was applied last, as a whole."""
        self._watch: DriftWatcher | None = None
        """None: nobody hears what others change."""
        self._tunnel_key: bytes | None = None
        """None: not looked at yet."""

    async def apply(self, plan: NodePlan) -> ApplyResult:
        """See `Driver.apply`."""
        async with self._lock:
            try:
                return await self._apply_in_thread(plan)
            finally:
                self._is_due.set()

    async def run(self) -> None:
        """Do what is not to wait for a plan; for ever.

        Connections that have become wrong are forgotten after changes, without hurry. What others
        change of this node's network is repaired at once.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._flush_deferred())
            group.create_task(self._watch_for_drift())

    async def _flush_deferred(self) -> None:
        """Forget one flow after the other.

        Each takes as long as looking at all connections of the machine; it rests that long.
        """
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            took_s = await asyncio.to_thread(self._on_node, self._flush_one)
            if self._deferred or (self._unchecked and self._state is not None):
                self._is_due.set()
            await asyncio.sleep(took_s)

    async def _watch_for_drift(self) -> None:
        """Repair what others change, as soon as the kernel tells of it."""
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        try:
            watch = self._on_node(lambda: DriftWatcher(self._directory))
        except OSError as error:
            logger.warning("changes by others are only noticed within minutes: error=%s", error)
            return
        with contextlib.closing(watch):
            self._watch = watch
            try:
                await self._repair_forever(watch)
            finally:
                self._watch = None

    async def _repair_forever(self, watch: DriftWatcher) -> None:
        clock = asyncio.get_running_loop().time
        repairs = deque[float](maxlen=REPAIRS_PER_MINUTE_MAX)
        while True:
            await watch.wait()
            await asyncio.sleep(SETTLE_S)
            if len(repairs) == REPAIRS_PER_MINUTE_MAX:
                # Some program insists: it is not to be fought with all of a processor's time.
                await asyncio.sleep(repairs[0] + 60 - clock())
            if await self._repair(watch):
                repairs.append(clock())

    async def _repair(self, watch: DriftWatcher) -> bool:
        """Apply the last plan again if others have changed something; return whether they have."""
        async with self._lock:
            drift, plan = self._on_node(lambda: self._read_drift(watch)), self._plan
            if not drift or plan is None or plan.underlay is None:
                return False
            try:
                await self._apply_in_thread(plan, drift)
            except DriverError as error:
                logger.warning("not repaired, will retry: error=%s", error)
        return True

    @property
    def has_reachable_ports(self) -> bool:
        """See `Driver.has_reachable_ports`."""
        return self._node is None

    @property
    def tunnel_key(self) -> bytes:
        """See `Driver.tunnel_key`; that of an earlier daemon holds until a plan says otherwise."""
        if self._tunnel_key is None:
            self._tunnel_key = self._read_tunnel_key()
        return self._tunnel_key

    def _read_tunnel_key(self) -> bytes:
        try:
            return encryption.public_key(self._directory)
        except OSError as error:
            logger.warning("cannot read the key of the encrypted tunnels: error=%s", error)
            return b""

    async def tunnels(self, now: float) -> TunnelStats | None:
        """See `Driver.tunnels`."""
        return await asyncio.to_thread(encryption.read_tunnels, self._directory, now)

    async def probe_tunnels(self) -> None:
        """See `Driver.probe_tunnels`."""
        plan = self._plan
        if plan is not None and plan.encryption is not None:
            await asyncio.to_thread(encryption.probe_peers, self._directory, plan.encryption.peers)

    async def measure_paths(self) -> PathMtus | None:
        """See `Driver.measure_paths`."""
        plan = self._plan
        if plan is None or plan.underlay is None:
            return None
        desired = _vxlan_mtu(plan.underlay.address) + _VXLAN_OVERHEAD_BYTES
        try:
            longest = await asyncio.to_thread(pmtu.measure, plan.underlay, plan.peers, desired)
        except OSError as error:
            logger.warning("cannot measure the ways to other nodes: error=%s", error)
            return None
        return PathMtus(desired, longest)

    def sandbox_path(self, sandbox_id: str) -> Path:
        """See `Driver.sandbox_path`."""
        return names.sandbox_path(self._directory, sandbox_id)

    def run_in_sandbox(self, sandbox_id: str, call: Callable[[], T]) -> T:
        """See `Driver.run_in_sandbox`."""
        return run_in_namespace(self.sandbox_path(sandbox_id), call)

    def open_ports(self, sandbox_id: str | None) -> AbstractSet[tuple[str, int]]:
        """See `Driver.open_ports`; the resolver's own port does not count."""
        if sandbox_id is None:
            return open_ports(None)
        found = open_ports(self.sandbox_path(sandbox_id))
        return {port for port in found if port[1] != names.RESOLVER_LISTENER[1]}

    async def close(self) -> None:
        """See `Driver.close`. Waits for a cancelled application: the next driver would not."""
        async with self._lock:
            await asyncio.to_thread(self._drop_state)

    def _drop_state(self) -> None:
        with self._running:
            self._state = None

    async def invalidate(self) -> None:
        """See `Driver.invalidate`."""
        async with self._lock:
            self._state = None

    def stats(self) -> DriverStats:
        """See `Driver.stats`."""
        forgotten = 0 if self._executor is None else self._executor.forgotten
        return replace(self._stats, forgotten=forgotten, dropped=self._deferred.dropped)

    async def _apply_in_thread(self, plan: NodePlan, drift: Drift | None = None) -> ApplyResult:
        key = self.tunnel_key
        try:
            return await asyncio.to_thread(self._on_node, lambda: self._apply(plan, drift))
        finally:
            if self.tunnel_key != key:
                self._on_new_key()

    def _on_node(self, function: Callable[[], T]) -> T:
        return run_in_namespace(self._node, function)

    def _apply(self, plan: NodePlan, drift: Drift | None = None) -> ApplyResult:
        with self._running:
            started = time.perf_counter()
            executor = self._prepare()
            watch = self._watch
            if drift or (watch is not None and (drift := self._read_drift(watch))):
                executor.invalidate_tables(drift.tables)
                self._state = None
            desired = self._desired(plan)
            found, self._state = self._state, None
            corrected, is_observed = list[str](), found is None
            unreadable: dict[str, str] = {}
            reachable = desired
            if found is None:
                found, corrected, unreadable = self._observe(executor, desired)
                # What cannot be looked at is left as it is: a task may be running in there.
                kept = {s: v for s, v in desired.sandboxes.items() if s not in unreadable}
                reachable = replace(desired, sandboxes=kept)
            if not self._stats.applications:
                self._unchecked = list(found.sandboxes)
            todo = operations(found, reachable)
            self._deferred.add((o for o in todo if isinstance(o, _Deferred)), desired)
            todo = tuple(o for o in todo if not isinstance(o, _Deferred))
            failures = self._execute(todo, found, desired, corrected)
            failures.sandboxes.update(unreadable)
            if is_observed and plan == self._plan and (todo or corrected):
                repaired = ", ".join(dict.fromkeys((*map(subject, todo), *corrected)))
                logger.warning("others changed this node's network, repaired: %s", repaired)
            if any(isinstance(operation, SetEncryption | RemoveEncryption) for operation in todo):
                self._tunnel_key = self._read_tunnel_key()
            self._plan = None if failures else plan
            if not failures:
                self._state = desired
            if watch is not None:
                watch.follow()
                watch.skip(is_nft_in_process=executor.nft.is_in_process)
            before = self._stats
            self._stats = replace(
                before,
                applications=before.applications + 1,
                operations=before.operations + len(todo) + len(corrected),
                failures=before.failures + len(failures),
                observations=before.observations + int(is_observed),
                last_apply_ms=(time.perf_counter() - started) * 1e3,
            )
            if failures.node:
                more = len(failures.node) - _ERRORS_SHOWN_MAX
                suffix = f"; and {more} more" if more > 0 else ""
                raise DriverError("; ".join(failures.node[:_ERRORS_SHOWN_MAX]) + suffix)
            return _apply_result(failures, desired)

    def _desired(self, plan: NodePlan) -> NodeState:
        host = self._forwarding(forwarding.host_settings)
        return desired_state(plan, self._uplink_mtu(plan), self._state, host)

    def _execute(
        self,
        todo: tuple[Operation, ...],
        found: NodeState,
        desired: NodeState,
        corrected: list[str],
    ) -> OperationFailures:
        """Perform operations, with forwarding enabled only while the filter is installed.

        The names of the sysctls that had to be enabled are appended to `corrected`.
        """
        if desired.rules is None:
            self._forwarding(forwarding.restore)
        failures = self._prepare().execute(todo)
        if desired.rules is not None and not failures.node:
            before = None if found.rules is None else found.rules.host_forwarding
            if found.is_observed or before != desired.rules.host_forwarding:
                corrected.extend(self._forwarding(forwarding.enable))
        return failures

    def _forwarding(self, action: Callable[[Path], T]) -> T:
        try:
            return action(self._run_directory)
        except OSError as error:
            raise DriverError(f"failed to configure IP forwarding: {error}") from error

    def _flush_one(self) -> float:
        """Forget the flow that was deferred first; return the seconds that took."""
        with self._running:
            started = time.perf_counter()
            operation = self._deferred.take()
            if operation is None:
                self._check_inherited_sandbox()
            elif failures := self._prepare().execute([operation]):
                logger.warning("connections not forgotten: %s", failures)
            return time.perf_counter() - started

    def _check_inherited_sandbox(self) -> None:
        """Queue the reset of one sandbox's VIP connections whose backends no longer exist."""
        state = self._state
        if state is None or not self._unchecked:
            return
        name = self._unchecked.pop()
        if name not in state.sandboxes:
            return
        vips = {service.vip for service in state.sandboxes[name].services or ()}
        try:
            backends = self.run_in_sandbox(name, lambda: resets.tracked_backends(vips))
        except OSError as error:
            logger.warning("failed to list connections: sandbox=%s error=%s", name, error)
            return
        gone = backends - {address for _, address in endpoints(state)}
        self._deferred.add([FlushRemovedBackends(name, tuple(map(Flow, sorted(gone))))], state)

    def _prepare(self) -> Executor:
        if self._executor is None:
            nft = find_nft()
            if nft is None:
                raise DriverError("neither libnftables.so.1 nor the nft command is installed")
            self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            kernel = detect_features(nft, self._usable)
            self._executor = Executor(self._directory, nft, kernel, self._underlay_config)
        return self._executor

    def _observe(
        self, executor: Executor, desired: NodeState
    ) -> tuple[NodeState, list[str], dict[str, str]]:
        try:
            return observe(self._directory, desired, executor.kernel)
        except OSError as error:
            raise DriverError(f"cannot read the state of the network: {error}") from error

    def _read_drift(self, watch: DriftWatcher) -> Drift:
        """Return what others have changed; the MTU of the underlay's device is part of it."""
        drift = watch.read_drift()
        base = None if self._state is None else self._state.base
        if drift.has_foreign_links and base is not None:
            drift.is_routing |= _vxlan_mtu(base.address) != base.mtu
        if self._state is not None and self._state.rules is not None:
            with contextlib.suppress(OSError):  # the next `apply` reports it
                host = forwarding.host_settings(self._run_directory)
                drift.is_routing |= host != self._state.rules.host_forwarding
        return drift

    def _uplink_mtu(self, plan: NodePlan) -> int:
        """Return what fits the underlay's device after encapsulation."""
        if plan.underlay is None:
            return OVERLAY_MTU
        base = None if self._state is None else self._state.base
        if base is not None and base.address == plan.underlay.address:
            return base.mtu
        return _vxlan_mtu(plan.underlay.address)


class _HostThread:
    """A thread that stays in the process's own namespace, where the other nodes are."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "outside")
        self._thread.submit(int)  # started here and now, it begins in this namespace

    def open_udp_socket(self, port: int) -> socket.socket:
        return self._thread.submit(encryption.open_udp_socket, port).result()


def _vxlan_mtu(address: Address) -> int:
    """Return what fits the device with this address after encapsulation."""
    mtu = device_mtu(address)
    return OVERLAY_MTU if mtu is None else min(OVERLAY_MTU, mtu - _VXLAN_OVERHEAD_BYTES)


def _apply_result(failures: OperationFailures, desired: NodeState) -> ApplyResult:
    """Say whom the failures concern: those of a network all sandboxes that are in it."""
    if failures.encryption:
        for name, network in desired.networks.items():
            if network.segment is not None and is_wireguard_address(network.segment.tunnel):
                failures.networks.setdefault(name, failures.encryption)
    broken = {s: reason for s, reason in failures.sandboxes.items() if s in desired.sandboxes}
    for name, sandbox in desired.sandboxes.items():
        for interface in sandbox.interfaces.values():
            if isinstance(interface, Port) and interface.network in failures.networks:
                # Ahead of what then went wrong with the sandbox itself.
                broken[name] = failures.networks[interface.network]
    used = {
        interface.network
        for sandbox in desired.sandboxes.values()
        for interface in sandbox.interfaces.values()
        if isinstance(interface, Port)
    }
    leftovers = [
        *failures.leftovers,
        *(reason for n, reason in failures.networks.items() if n not in used),
        *(reason for s, reason in failures.sandboxes.items() if s not in desired.sandboxes),
    ]
    return ApplyResult(broken, tuple(leftovers))


_: type[Driver] = KernelDriver
