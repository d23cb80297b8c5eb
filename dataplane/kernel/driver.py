"""The driver that configures this node's namespaces, devices and rules to match a plan.

The node is the daemon's own network namespace or, in rootless mode, a separate one. `apply`
compares the desired state with the last applied state, or with the state read from the kernel after
a restart or a failure. It executes the resulting operations in a worker thread, so the event loop
is not blocked.

Invariants: traffic does not depend on the daemon running. Only objects with hivewire's names are
removed. At most one plan is being applied at any time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Container, Mapping
from collections.abc import Set as AbstractSet
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from ipaddress import IPv6Address
from itertools import count
from pathlib import Path

from dataplane.addressing import Address, address_order, is_wireguard_address
from dataplane.diff import (
    Attach,
    ConnectGuest,
    ConntrackFilter,
    CreateSandbox,
    Detach,
    FlushRemovedBackends,
    FlushUnbalanced,
    Operation,
    RemoveEncryption,
    SetEncryption,
    endpoints,
    forbidden_flows,
    operations,
)
from dataplane.driver import (
    ApplyResult,
    Driver,
    DriverError,
    DriverStats,
    Listener,
    PathMtus,
    PeerPath,
    T,
    TunnelStats,
)
from dataplane.guests import GuestStatus, GuestTarget
from dataplane.kernel import egress, encryption, ipv6, names, path_probes, pmtu, resets, sandboxes
from dataplane.kernel.deferred_flushes import DeferredFlushes
from dataplane.kernel.executor import Executor, OperationFailures, subject
from dataplane.kernel.features import detect_features
from dataplane.kernel.guests.namespaces import inspect_target
from dataplane.kernel.host import conntrack_shares, forwarding, forwarding6, tables
from dataplane.kernel.host.sandbox_shares import SandboxShares
from dataplane.kernel.host.uplink import device_mtu
from dataplane.kernel.listeners import changed_listeners, open_ports, own_listeners, task_listeners
from dataplane.kernel.netns import run_in_namespace, run_in_turn
from dataplane.kernel.observe import observe
from dataplane.kernel.repairs import SandboxRepairs
from dataplane.kernel.rules.flush_guard import FlushGuard
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.kernel.rules.nftables import NftError, find_nft
from dataplane.kernel.watch import Drift, DriftWatcher
from dataplane.memo import Memo
from dataplane.plan import IPV6_EXTRA_BYTES, OVERLAY_MTU, VXLAN_BYTES, NodePlan
from dataplane.sidecar.controller import CRASH_LOOP_EXITS, CRASH_LOOP_S
from dataplane.state import IngressRules, NodeState, Port, SandboxState, Uplink, desired_state

logger = logging.getLogger(__name__)

_ERRORS_SHOWN_MAX = 3
SETTLE_S = 0.2
"""Delay between detecting an external change and repairing it. Such changes usually come in bursts.
"""
REPAIRS_PER_MINUTE_MAX = 20
"""Limit for the node and its networks. Each sandbox has its own (`dataplane.kernel.repairs`)."""
REREAD_S = 60.0
"""Interval at which the cached state is discarded.

Notifications do not cover most sysctls, nor some routing changes while a plan is being applied.
"""
REREAD_SANDBOXES = 32
"""Number of sandboxes that are read after each interval, in turns.

Those of guests are always read as well, because a guest's own namespace is not watched.
"""
_PENDING_POLL_S = 1.0
_RETRY_S = 60 / REPAIRS_PER_MINUTE_MAX
"""Delay after a failed repair."""
_REPAIR_FAILED = "failed to repair network configuration, retrying: error=%s"
_PAUSE_FACTOR = 10
"""Ratio of the pause after reading notifications to the CPU time that it took."""
_ALL = KernelFeatures()
_Deferred = FlushRemovedBackends | FlushUnbalanced
_Rewiring = CreateSandbox | Attach | Detach | ConnectGuest


class KernelDriver:
    """The kernel implementation of `dataplane.driver.Driver`.

    The caller must keep `run` running concurrently with calls to `apply`.

    Args:
        run_directory: Directory under which network namespaces are pinned. It and its mount
            namespace must outlive the daemon.
        node: Path of the node's network namespace, or None to use this process's namespace.
        keepalive_s: WireGuard keepalive interval, or 0 to disable keepalives.
        kernel: The optional kernel features that the driver may use if they are available.
        on_new_key: Called whenever `tunnel_key` changes.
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
        self._underlay_config = encryption.UnderlayConfig(
            None if node is None else _HostThread().open_udp_socket, keepalive_s
        )
        self._usable = kernel
        self._lock = asyncio.Lock()
        # A cancelled `apply` keeps running in its thread. This lock makes the next one wait for it.
        self._running = threading.Lock()
        self._executor: Executor | None = None
        self._state: NodeState | None = None
        """The node's current state, or None if it must be read from the kernel."""
        self._sandboxes: Mapping[str, SandboxState] = {}
        """The sandboxes as last configured. Unlike `_state`, this survives an external change."""
        self._trusted: AbstractSet[str] = frozenset()
        """The sandboxes that need not be read although `_state` is None."""
        self._waiting: list[str] = []
        """The sandboxes that the last periodic read left out, in the order of their turns."""
        self._memo = Memo()
        self._guard = FlushGuard()
        self._repairs = SandboxRepairs()
        self._shares = SandboxShares(NodeState(), (), self.sandbox_path)
        self._reading_s = 0.0
        self._stats = DriverStats()
        self._deferred = DeferredFlushes()
        self._enforced: IngressRules | None = None
        """The rules whose restrictions all established connections are known to meet."""
        self._unchecked: list[str] = []
        """Sandboxes in which the previous daemon may not have completed its deferred cleanup."""
        self._is_due = asyncio.Event()
        self._plan: NodePlan | None = None
        """The latest plan, even if parts of it failed. A repair must still restore the rest."""
        self._applied: NodePlan | None = None  # the same, if at most sandboxes have failed
        self._watch: DriftWatcher | None = None
        """The watcher for external changes, or None while they are not being monitored."""
        self._tunnel_key: bytes | None = None
        """The cached WireGuard public key, or None if it has not been read yet."""
        self._key_losses = deque([-math.inf] * CRASH_LOOP_EXITS, CRASH_LOOP_EXITS)
        """The monotonic times at which that key was last lost, as when its sidecar exits."""
        self._ipv6_obstacle: str | None = None
        """Why the kernel cannot run dual-stack networks, or "". None until a plan needs IPv6."""

    async def apply(self, plan: NodePlan) -> ApplyResult:
        """Configure the kernel to match `plan`, and return the parts that could not be applied.

        Raises:
            DriverError: If the node-wide configuration failed. It may be partially applied.
        """
        async with self._lock:
            try:
                return await self._apply_in_thread(path_probes.with_probe_network(plan))
            finally:
                self._is_due.set()

    async def run(self) -> None:
        """Run the driver's background tasks until cancelled.

        One task flushes stale conntrack entries at a limited rate. Another repairs changes that
        other programs make to the node's network configuration. A third looks for those that the
        kernel does not report, and a fourth keeps room in the conntrack table.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._flush_deferred())
            group.create_task(self._watch_for_drift())
            group.create_task(self._reread_periodically())
            group.create_task(self._share_conntrack())

    async def watch_tables(self, evict: Callable[[str, str], Awaitable[None]]) -> None:
        """See `Driver.watch_tables`."""
        for number in count():
            started = time.perf_counter()
            victims = await asyncio.to_thread(self._shares.check, number)
            pause_s = (time.perf_counter() - started) * conntrack_shares.PAUSE_PER_SCAN
            for task, reason in victims.items():
                logger.warning("evicting task: task=%s reason=%r", task, reason)
                with contextlib.suppress(OSError):  # the next check finds it again
                    await evict(task, reason)
            await asyncio.sleep(max(conntrack_shares.CHECK_INTERVAL_S, pause_s))

    async def _reread_periodically(self) -> None:
        while True:
            await asyncio.sleep(REREAD_S)
            await self.invalidate(is_partial=True)

    async def _share_conntrack(self) -> None:
        shares, took_s = conntrack_shares.ConntrackShares(), 0.0
        while True:
            pause_s = took_s * conntrack_shares.PAUSE_PER_SCAN
            await asyncio.sleep(max(conntrack_shares.CHECK_INTERVAL_S, pause_s))
            started = time.perf_counter()
            if self._enforced is not None:
                check = partial(shares.check, self._enforced, self._prepare().nft)
                try:
                    await asyncio.to_thread(self._on_node, check)
                except (OSError, NftError) as error:
                    logger.warning("failed to evict conntrack entries, will retry: error=%s", error)
            took_s = time.perf_counter() - started

    async def _flush_deferred(self) -> None:
        """Execute the deferred conntrack flushes one at a time, until cancelled.

        Each flush scans the host's whole conntrack table. To limit CPU use, it is followed by a
        pause as long as the flush took.
        """
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            took_s = await asyncio.to_thread(self._on_node, self._flush_one)
            if self._deferred or (self._unchecked and self._state is not None):
                self._is_due.set()
            await asyncio.sleep(took_s)

    async def _watch_for_drift(self) -> None:
        """Repair external changes to the network as soon as the kernel reports them."""
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        try:
            watch = self._on_node(lambda: DriftWatcher(self._directory))
        except OSError as error:
            logger.warning(
                (
                    "failed to watch for network changes by other programs; "
                    "such changes may take minutes to be detected and undone: error=%s"
                ),
                error,
            )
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
        is_retry = False
        while True:
            if is_retry:
                await asyncio.sleep(_RETRY_S)
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_PENDING_POLL_S if self._repairs.pending else None):
                        await watch.wait()
            await asyncio.sleep(SETTLE_S + _PAUSE_FACTOR * self._reading_s)
            if len(repairs) == REPAIRS_PER_MINUTE_MAX:
                # Another program keeps undoing the repairs. Limit their rate to save CPU time.
                await asyncio.sleep(repairs[0] + 60 - clock())
            try:
                is_counted, is_retry = await self._repair(watch, is_retry=is_retry), False
            except DriverError as error:
                if not is_retry:
                    logger.warning(_REPAIR_FAILED, error)
                is_counted = is_retry = True
            if is_counted:
                repairs.append(clock())

    async def _repair(self, watch: DriftWatcher, *, is_retry: bool) -> bool:
        """Reapply the last plan if needed. Return whether that counts against the node's limit."""
        async with self._lock:
            drift = await asyncio.to_thread(self._on_node, lambda: self._read_drift(watch))
            plan, is_due = self._plan, self._repairs.is_due(time.monotonic())
            if not (drift or is_due or is_retry) or plan is None or plan.underlay is None:
                return False
            known = dict(self._repairs.errors)
            errors = (await self._apply_in_thread(plan, drift)).broken
            if errors.items() - known.items():
                details = "; ".join(f"{key} {it}" for key, it in errors.items())
                logger.warning(_REPAIR_FAILED, details)
        # A task's change may have side effects outside its sandbox. Its own limit covers those.
        return bool(drift.tables) or (drift.is_routing and not drift.sandboxes)

    @property
    def has_reachable_ports(self) -> bool:
        """Whether clients can reach published ports directly, which is false in rootless mode."""
        return self._node is None

    @property
    def tunnel_key(self) -> bytes:
        """This node's 32-byte WireGuard public key, or empty if it has no WireGuard device.

        A key created by a previous daemon is reported until a plan removes the device.
        """
        if self._tunnel_key is None:
            self._tunnel_key = self._read_tunnel_key()
        return self._tunnel_key

    @property
    def is_wireguard_failing(self) -> bool:
        """See `Driver.is_wireguard_failing`."""
        return time.monotonic() < self._key_losses[0] + CRASH_LOOP_S

    def _read_tunnel_key(self) -> bytes:
        try:
            return encryption.public_key(self._directory)
        except OSError as error:
            logger.warning("failed to read the WireGuard public key: error=%s", error)
            return b""

    async def tunnels(self, now: float) -> TunnelStats | None:
        """Return the status of the WireGuard tunnels, or None if encryption is not in use.

        Args:
            now: Current Unix time in seconds.

        Raises:
            OSError: If the kernel or the WireGuard sidecar does not respond.
        """
        return await asyncio.to_thread(encryption.read_tunnels, self._directory, now)

    async def probe_tunnels(self) -> None:
        """Send a packet through each WireGuard tunnel, so that `tunnels` shows whether it works."""
        plan = self._plan
        if plan is not None and plan.encryption is not None:
            await asyncio.to_thread(encryption.probe_peers, self._directory, plan.encryption.peers)

    async def measure_paths(self) -> PathMtus | None:
        """Probe the path MTU to each peer. Return None if there is no plan or the probe fails."""
        plan = self._plan
        if plan is None or plan.underlay is None:
            return None
        desired = _vxlan_mtu(plan.underlay.address) + _vxlan_bytes(plan.underlay.address)
        try:
            longest = await asyncio.to_thread(pmtu.measure, plan.underlay, plan.peers, desired)
        except OSError as error:
            logger.warning("path MTU probe failed: error=%s", error)
            return None
        return PathMtus(desired, longest)

    async def probe_paths(
        self, paths: Collection[PeerPath], wait_s: float
    ) -> Mapping[PeerPath, bool]:
        """Probe the tunnels to other nodes (see `Driver.probe_paths`)."""
        if (rules := self._enforced) is None:
            await asyncio.sleep(wait_s)
            return {}
        return await path_probes.probe(self._directory, self._node, rules.base, paths, wait_s)

    def sandbox_path(self, sandbox_id: str) -> Path:
        """Return the path of the sandbox's network namespace, for use with setns(2)."""
        return names.sandbox_path(self._directory, sandbox_id)

    def run_in_sandbox(self, sandbox_id: str, call: Callable[[], T]) -> T:
        """Run `call` in a task's network namespace (sandbox), wait for it, and return its result.

        Raises:
            OSError: If the sandbox does not exist.
        """
        return run_in_namespace(self.sandbox_path(sandbox_id), call)

    def open_grant_socket(self) -> socket.socket:
        """Return a socket with which the DNS sidecar can open addresses, or raise OSError."""
        return self._on_node(egress.open_grant_socket)

    def egress_revision(self, sandbox_id: str) -> int:
        """Return how often this driver has written a sandbox's egress policy."""
        return 0 if self._executor is None else self._executor.egress_revisions[sandbox_id]

    def host_listeners(self, ignored: Container[tuple[str, int, int]]) -> AbstractSet[Listener]:
        """Return the listening sockets of the host, or raise OSError."""
        return own_listeners(ignored=ignored).keys()

    def task_listeners(self, sandbox_id: str) -> AbstractSet[Listener]:
        """Return the listening sockets of a sandbox (see `Driver.task_listeners`)."""
        return self.run_in_sandbox(sandbox_id, task_listeners).keys()

    def changed_listeners(
        self, expected: Mapping[str, Collection[Listener]]
    ) -> Mapping[str, AbstractSet[Listener]]:
        """Check the sockets of several sandboxes on one thread (see `Driver.changed_listeners`)."""
        ids = {self.sandbox_path(it): it for it in expected}
        found = run_in_turn(ids, lambda path: changed_listeners(expected[ids[path]]))
        return {ids[path]: it for path, it in found.items() if it is not None}

    def open_ports(self, sandbox_id: str) -> AbstractSet[tuple[str, int]]:
        """Return the listening (protocol, port) pairs of a sandbox.

        The port of the sandbox's embedded DNS resolver is omitted.

        Raises:
            OSError: If the sandbox does not exist or its sockets cannot be listed.
        """
        found = open_ports(self.sandbox_path(sandbox_id))
        return {port for port in found if port[1] != names.RESOLVER_LISTENER[1]}

    def inspect_guest(self, path: Path) -> GuestTarget:
        """Describe another program's network namespace (see `Driver.inspect_guest`)."""
        return self._on_node(lambda: inspect_target(path, self._directory))

    def guest_status(self, sandbox_id: str) -> GuestStatus:
        """Return the state of a sandbox's guest (see `Driver.guest_status`)."""
        if self._executor is None:
            raise FileNotFoundError("no plan has been applied yet")
        return self._executor.guests.status(sandbox_id)

    async def close(self) -> None:
        """Discard the cached state and the flush guard, leaving the node's networking in place.

        This waits for a cancelled `apply` to finish, so that it cannot race with a new driver.
        """
        async with self._lock:
            await asyncio.to_thread(self._drop_state)

    def _drop_state(self) -> None:
        with self._running:
            self._state = None
            self._guard.remove()

    async def invalidate(self, *, is_partial: bool = False) -> None:
        """Make the next `apply` read the state from the kernel and repair any external changes.

        With `is_partial`, only some sandboxes are read if notifications work (`REREAD_SANDBOXES`).
        """
        async with self._lock:
            known, self._state, self._trusted = self._state, None, frozenset()
            if is_partial and known is not None and self._watch is not None:
                tasks = {name for name, it in known.sandboxes.items() if it.guest is None}
                queue = dict.fromkeys((*self._waiting, *known.sandboxes))
                self._waiting = [it for it in queue if it in tasks][REREAD_SANDBOXES:]
                self._trusted = set(self._waiting)

    def stats(self) -> DriverStats:
        """Return the driver's counters of applied plans, operations, failures and flushes."""
        flushed_flows = 0 if self._executor is None else self._executor.flushed_flows
        return replace(self._stats, flushed_flows=flushed_flows, dropped=self._deferred.dropped)

    async def _apply_in_thread(self, plan: NodePlan, drift: Drift | None = None) -> ApplyResult:
        key = self.tunnel_key
        try:
            return await asyncio.to_thread(self._on_node, lambda: self._apply(plan, drift))
        finally:
            if self.tunnel_key != key:
                if key and plan.encryption is not None:
                    self._key_losses.append(time.monotonic())
                self._on_new_key()

    def _on_node(self, function: Callable[[], T]) -> T:
        return run_in_namespace(self._node, function)

    def _apply(self, plan: NodePlan, drift: Drift | None = None) -> ApplyResult:
        with self._running:
            started = time.perf_counter()
            self._plan, applied, self._applied = plan, self._applied, None
            executor, watch = self._prepare(), self._watch
            writable = self._confine(plan)
            if drift or (watch is not None and (drift := self._read_drift(watch))):
                executor.invalidate_tables(drift.tables)
                self._state, self._trusted = None, frozenset()
            desired, unsupported = self._desired(plan)
            self._shares = SandboxShares(desired, writable, self.sandbox_path)
            failed_before = set(self._repairs.errors)
            due = self._repairs.take(desired.sandboxes, writable, time.monotonic())
            is_observed = self._state is None or bool(due)
            found, corrected = self._find(executor, desired, due)
            held = dict(self._repairs.errors)
            if not self._stats.applications:
                self._unchecked = list(found.sandboxes)
            todo = tuple(
                o for o in operations(found, desired) if getattr(o, "sandbox", None) not in held
            )
            deferred = [o for o in todo if isinstance(o, _Deferred)]
            self._deferred.add(deferred, desired)
            todo = tuple(o for o in todo if not isinstance(o, _Deferred))
            kept = _kept_interfaces(found, desired, held, writable, is_observed=is_observed)
            try:
                sandboxes.disconnect(self._directory, kept)
                failures = self._execute(todo, found, desired, corrected)
            except OSError as error:
                raise DriverError(f"failed to disconnect a sandbox: {error}") from error
            failures.sandboxes.update(held)
            self._deferred.discard(executor.needless(deferred))
            self._skip_own_changes(todo, is_observed=is_observed)
            # Guests are verified after every observation, whether or not they have changed.
            todo = tuple(o for o in todo if not (is_observed and isinstance(o, ConnectGuest)))
            if is_observed and plan == applied:
                _log_repairs(tuple(o for o in todo if not failures.concerns(o)), corrected)
            if any(isinstance(operation, SetEncryption | RemoveEncryption) for operation in todo):
                self._tunnel_key = self._read_tunnel_key()
            self._remember(plan, desired, failures, writable | failed_before)
            before = self._stats
            self._stats = replace(
                before,
                applications=before.applications + 1,
                operations=before.operations + len(todo) + len(corrected),
                failures=before.failures + len(failures),
                observations=before.observations + int(is_observed),
                last_apply_ms=(time.perf_counter() - started) * 1e3,
            )
            return _apply_result(failures, desired, unsupported)

    def _remember(
        self, plan: NodePlan, desired: NodeState, failures: OperationFailures, suspects: set[str]
    ) -> None:
        """Cache the result of an `apply`.

        If a sandbox outside `suspects` has failed, the cause may be elsewhere on the node, so the
        next `apply` reads everything.
        """
        self._repairs.fail(failures.sandboxes)
        self._sandboxes = desired.sandboxes
        self._applied = plan if len(failures) == len(failures.sandboxes) else None
        if self._applied is not None and failures.sandboxes.keys() <= suspects:
            self._state = desired

    def _skip_own_changes(self, todo: tuple[Operation, ...], *, is_observed: bool) -> None:
        """Discard the notifications that an `apply` has caused, and watch its new namespaces."""
        nft = self._prepare().nft
        if (watch := self._watch) is not None:
            watch.follow(may_be_replaced=is_observed)
            rewired = {it.sandbox for it in todo if isinstance(it, _Rewiring)}
            watch.skip(rewired, nft.written, is_nft_in_process=nft.is_in_process)
        nft.written.clear()

    def _confine(self, plan: NodePlan) -> set[str]:
        """Return the writable sandboxes, including unplanned ones, and confine nftables there."""
        pinned = names.sandboxes_among(os.listdir(self._directory))  # noqa: PTH208 - for speed
        writable = pinned - {it.id for it in plan.sandboxes}
        writable |= {it.id for it in plan.sandboxes if it.is_writable}
        self._prepare().nft.writable = list(map(self.sandbox_path, writable))
        return writable

    def _find(
        self, executor: Executor, desired: NodeState, due: Mapping[str, bool]
    ) -> tuple[NodeState, list[str]]:
        """Return the current state, and the names of the objects that reading it has corrected.

        If the state is cached, only the sandboxes in `due` are read. Those that have failed are
        assumed to be as desired, so that they are left alone: tasks may still be running in them.
        """
        known, self._state = self._state, None
        last, self._sandboxes = self._sandboxes, {}
        repairs = self._repairs
        repairs.fail(executor.invalidate_tables(self.sandbox_path(it) for it in due if due[it]))
        trusted, self._trusted = self._trusted, frozenset()
        unread = ((trusted if known is None else last.keys()) - due.keys()) | repairs.pending.keys()
        skipped = {name: it for name, it in last.items() if name in unread}
        skipped |= {name: desired.sandboxes[name] for name in repairs.errors}
        if known is not None and not due:
            return replace(known, sandboxes=skipped), []
        if self._watch is not None:
            self._watch.follow()  # release the namespaces that another program has unpinned
        expected = _with_last_rules(desired, last, self._enforced)
        try:
            found, corrected, errors = observe(self._directory, expected, executor.kernel, skipped)
        except OSError as error:
            raise DriverError(
                f"failed to read the node's network configuration: {error}"
            ) from error
        repairs.fail(errors)
        return replace(known or found, sandboxes=found.sandboxes), corrected

    def _desired(self, plan: NodePlan) -> tuple[NodeState, dict[str, str]]:
        """Return the desired state, and an error for each sandbox that cannot get IPv6 here."""
        mtu, host = self._uplink_mtu(plan), self._forwarding(forwarding.host_settings)
        if plan.underlay is None or plan.underlay.pool6 is None:
            return desired_state(plan, mtu, self._memo, host), {}
        if self._ipv6_obstacle is None:
            self._ipv6_obstacle = ipv6.kernel_obstacle(self._prepare().nft)
            tables.raise_ipv6_limits()
        host6 = self._forwarding(forwarding6.host_settings)
        desired = desired_state(plan, mtu, self._memo, host, host6)
        obstacle = self._ipv6_obstacle or ipv6.mtu_obstacle(plan, desired)
        if not obstacle:
            return desired, {}
        error = f"this node cannot run a dual-stack network: {obstacle}"
        unsupported = dict.fromkeys(ipv6.dual_stack_sandboxes(plan), error)
        return desired_state(ipv6.without_ipv6(plan), mtu, self._memo, host), unsupported

    def _execute(
        self,
        todo: tuple[Operation, ...],
        found: NodeState,
        desired: NodeState,
        corrected: list[str],
    ) -> OperationFailures:
        """Execute operations, enabling IP forwarding only while the packet filter is installed.

        The names of the sysctls that had to be enabled are appended to `corrected`.
        """
        has_ipv6 = desired.base is not None and desired.base.pool6 is not None
        if not has_ipv6:
            self._forwarding(forwarding6.restore)
        if desired.rules is None:
            self._enforced = None
            self._forwarding(forwarding.restore)
            self._guard.remove()
        else:
            self._guard.prepare(desired)
        failures = self._prepare().execute(todo)
        self._guard.update()
        if desired.rules is not None and not failures.node:
            failures.node += (
                self._prepare().execute(forbidden_flows(self._enforced, desired.rules)).node
            )
            self._enforced = None if failures.node else desired.rules
            before = None if found.rules is None else found.rules.host_forwarding
            if found.is_observed or before != desired.rules.host_forwarding:
                corrected.extend(self._forwarding(forwarding.enable))
            if has_ipv6:
                corrected.extend(self._forwarding(forwarding6.enable))
        return failures

    def _forwarding(self, action: Callable[[Path], T]) -> T:
        try:
            return action(self._run_directory)
        except OSError as error:
            raise DriverError(f"failed to configure IP forwarding: {error}") from error

    def _flush_one(self) -> float:
        """Execute the next deferred conntrack flush, and return its duration in seconds."""
        with self._running:
            started = time.perf_counter()
            operation = self._deferred.take()
            if operation is None:
                self._check_inherited_sandbox()
            elif failures := self._prepare().execute([operation]):
                logger.warning("failed to flush conntrack entries: error=%s", failures)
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
        self._deferred.add(
            [
                FlushRemovedBackends(
                    name, tuple(map(ConntrackFilter, sorted(gone, key=address_order)))
                )
            ],
            state,
        )

    def _prepare(self) -> Executor:
        if self._executor is None:
            nft = find_nft()
            if nft is None:
                raise DriverError(
                    "nftables is not installed: install the libnftables1 or nftables package"
                )
            self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            kernel = detect_features(nft, self._usable)
            self._executor = Executor(self._directory, nft, kernel, self._underlay_config)
        return self._executor

    def _read_drift(self, watch: DriftWatcher) -> Drift:
        """Return the pending external changes, including underlay MTU and forwarding changes."""
        started_s = time.thread_time()
        drift = watch.read_drift()
        self._reading_s = time.thread_time() - started_s
        for name, sandbox in self._sandboxes.items() if drift.deleted_ports else ():
            if drift.deleted_ports & names.port_names(name, sandbox.interfaces):
                drift.sandboxes.setdefault(name, False)
        self._repairs.add(drift.sandboxes)
        if (rules := self._enforced) is None:
            return drift
        if drift.has_foreign_links:
            drift.is_routing |= _vxlan_mtu(rules.base.address) != rules.base.mtu
        with contextlib.suppress(OSError):  # the next `apply` reports it
            host = forwarding.host_settings(self._run_directory)
            drift.is_routing |= host != rules.host_forwarding
            if rules.base.pool6 is not None:
                host = forwarding6.host_settings(self._run_directory)
                drift.is_routing |= host != rules.host_forwarding6
                drift.is_routing |= not forwarding6.is_enabled()
        return drift

    def _uplink_mtu(self, plan: NodePlan) -> int:
        """Return the MTU for uplinks and the ingress device, reusing the last value if valid."""
        if plan.underlay is None:
            return OVERLAY_MTU
        base = None if self._state is None else self._state.base
        if base is not None and base.address == plan.underlay.address:
            return base.mtu
        return _vxlan_mtu(plan.underlay.address)


class _HostThread:
    """A thread that stays in the host's network namespace to open underlay sockets there."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "outside")
        self._thread.submit(int)  # start the thread now, so it inherits this namespace

    def open_udp_socket(self, port: int) -> socket.socket:
        return self._thread.submit(encryption.open_udp_socket, port).result()


def _with_last_rules(
    desired: NodeState, last: Mapping[str, SandboxState], rules: IngressRules | None
) -> NodeState:
    """Return `desired` with the load-balancing rules that were last installed, where known.

    Only a table's digest is read. If it were compared with that of a new plan, the whole table
    would be replaced, which restarts every round robin and loses the record of UDP flows.
    """
    expected = {
        name: replace(it, services=last[name].services) if name in last else it
        for name, it in desired.sandboxes.items()
    }
    is_same_base = rules is not None and rules.base == desired.base
    return replace(desired, sandboxes=expected, rules=rules if is_same_base else desired.rules)


def _kept_interfaces(
    found: NodeState,
    desired: NodeState,
    held: Container[str],
    writable: Container[str],
    *,
    is_observed: bool,
) -> dict[str, Mapping[int, Port | Uplink]]:
    """Return the argument of `sandboxes.disconnect` for the sandboxes that may not cooperate.

    A task can hide an interface by renaming it. A sandbox that is left alone (`held`) loses the
    interfaces that it no longer has in the plan, or all if it has a policy, which may be outdated.
    """
    kept: dict[str, Mapping[int, Port | Uplink]] = {}
    for name, sandbox in desired.sandboxes.items():
        if name in held:
            kept[name] = {} if sandbox.policy or sandbox.egress else sandbox.interfaces
        elif name in writable:
            current = found.sandboxes.get(name, SandboxState()).interfaces
            if is_observed or current != sandbox.interfaces:
                kept[name] = dict(current.items() & sandbox.interfaces.items())
    return kept


def _log_repairs(todo: tuple[Operation, ...], corrected: list[str]) -> None:
    if repaired := ", ".join(dict.fromkeys((*map(subject, todo), *corrected))):
        logger.warning(
            "repaired external changes to the network configuration: objects=%s", repaired
        )


def _vxlan_mtu(address: Address) -> int:
    """Return the VXLAN MTU for the interface that has `address`, at most that over Ethernet."""
    ethernet = OVERLAY_MTU + VXLAN_BYTES
    return min(ethernet, device_mtu(address) or ethernet) - _vxlan_bytes(address)


def _vxlan_bytes(address: Address) -> int:
    """Return the size that VXLAN adds to a packet, given the node's data-path address."""
    return VXLAN_BYTES + (IPV6_EXTRA_BYTES if isinstance(address, IPv6Address) else 0)


def _apply_result(
    failures: OperationFailures, desired: NodeState, unsupported: dict[str, str]
) -> ApplyResult:
    """Convert failures to an `ApplyResult`. A network's failure applies to all of its sandboxes.

    Raises:
        DriverError: If the node-wide configuration has failed.
    """
    if failures.node:
        more = len(failures.node) - _ERRORS_SHOWN_MAX
        suffix = f"; and {more} more" if more > 0 else ""
        raise DriverError("; ".join(failures.node[:_ERRORS_SHOWN_MAX]) + suffix)
    if not failures:
        return ApplyResult(unsupported)
    if failures.encryption:
        for name, network in desired.networks.items():
            if network.segment is not None and is_wireguard_address(network.segment.tunnel):
                failures.networks.setdefault(name, failures.encryption)
    broken = {s: reason for s, reason in failures.sandboxes.items() if s in desired.sandboxes}
    for name, sandbox in desired.sandboxes.items():
        for interface in sandbox.interfaces.values():
            if isinstance(interface, Port) and interface.network in failures.networks:
                # The network's error is the root cause, so it replaces the sandbox's own error.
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
    return ApplyResult({**broken, **unsupported}, tuple(leftovers))


_: type[Driver] = KernelDriver
