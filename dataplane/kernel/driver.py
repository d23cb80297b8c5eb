"""The driver that configures this node's namespaces, devices and rules to match a plan.

The node is the daemon's own network namespace or, in rootless mode, a separate one. A plan is
applied in a worker thread, in five steps, each with its module in `dataplane.kernel.apply`:

1. `desired` derives the state that the kernel should have.
2. `known_state` supplies the state that it has. That is the result of the last plan, unless a
   restart, a failure or another program requires reading the kernel.
3. `changes` lists the operations that lead from one to the other.
4. `enforcer` has the `Executor` turn them into netlink messages and nftables commands.
5. `result` attributes each failure to a task or to the node.

If another program changes the configuration (*drift*), the driver applies the last plan again.
A sandbox is *writable* if its task can make such changes there, because it has `NET_ADMIN`.

Invariants: traffic does not depend on the daemon running. Only objects with hivewire's names are
removed. At most one plan is being applied at any time.
"""

import asyncio
import contextlib
import logging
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
from itertools import count
from pathlib import Path

from dataplane.driver import (
    ApplyResult,
    Driver,
    DriverError,
    DriverStats,
    Listener,
    PathMtus,
    PeerPath,
    TunnelStats,
)
from dataplane.guests import GuestStatus, GuestTarget
from dataplane.kernel import egress, encryption, names, path_probes, pmtu, sandboxes
from dataplane.kernel.apply.changes import Changes, changes_between
from dataplane.kernel.apply.desired import PlanResolver, vxlan_bytes, vxlan_mtu
from dataplane.kernel.apply.enforcer import Enforcer
from dataplane.kernel.apply.flusher import FlowFlusher
from dataplane.kernel.apply.known_state import FoundState, KnownState
from dataplane.kernel.apply.result import apply_result, log_repairs
from dataplane.kernel.executor import Executor, OperationFailures
from dataplane.kernel.features import detect_features
from dataplane.kernel.guests.namespaces import inspect_target
from dataplane.kernel.host import conntrack_shares, wireguard_napi
from dataplane.kernel.host.offload import Offload
from dataplane.kernel.host.sandbox_shares import SandboxShares
from dataplane.kernel.listeners import (
    changed_listeners,
    has_tcp_connection,
    open_ports,
    own_listeners,
    task_listeners,
)
from dataplane.kernel.netns import run_in_namespace, run_in_turn
from dataplane.kernel.observe import observe
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.kernel.rules.nftables import NftError, find_nft
from dataplane.kernel.tunnel_key import TunnelKey
from dataplane.kernel.watch import Drift, DriftWatcher
from dataplane.plan import ETHERNET_MTU, NAT_LINK_MTU, NodePlan
from dataplane.state import NodeState

logger = logging.getLogger(__name__)

SETTLE_S = 0.2
"""Delay between detecting an external change and repairing it. Such changes usually come in bursts.
"""
REPAIRS_PER_MINUTE_MAX = 20
"""Limit for the node and its networks. Each sandbox has its own (`dataplane.kernel.repairs`)."""
REREAD_S = 60.0
"""Interval at which the cached state is discarded.

Notifications do not cover most sysctls, nor some routing changes while a plan is being applied.
"""
FIREWALL_POLL_S = 3.0
"""Interval for reading other programs' firewalls. Legacy iptables sends no notifications."""
_FIREWALL_PAUSE_FACTOR = 200
"""Extends that interval on a host with many rules, to this multiple of the CPU time of a check."""
_PENDING_POLL_S = 1.0
_RETRY_S = 60 / REPAIRS_PER_MINUTE_MAX
"""Delay after a failed repair."""
_REPAIR_FAILED = "failed to repair network configuration, retrying: error=%s"
_PAUSE_FACTOR = 10
"""Ratio of the pause after reading notifications to the CPU time that it took."""
_ALL_FEATURES = KernelFeatures()


class KernelDriver:
    """The kernel implementation of `dataplane.driver.Driver`.

    The caller must keep `run` running concurrently with calls to `apply`.

    Args:
        run_directory: Directory under which network namespaces are pinned. It and its mount
            namespace must outlive the daemon.
        node: Path of the node's network namespace, or None to use this process's namespace.
        kernel: The optional kernel features that the driver may use if they are available.
        on_new_key: Called whenever `tunnel_key` changes.
    """

    def __init__(
        self,
        run_directory: Path,
        *,
        node: Path | None = None,
        kernel: KernelFeatures = _ALL_FEATURES,
        on_new_key: Callable[[], None] = lambda: None,
    ) -> None:
        self._directory = run_directory / names.NETNS_DIRECTORY
        self._node = node
        self._underlay_config = encryption.UnderlayConfig(
            None if node is None else _HostThread().open_udp_socket
        )
        self._usable = kernel
        self._executor: Executor | None = None
        """Created by `_prepare` for the first plan."""
        self._lock = asyncio.Lock()
        # A canceled `apply` keeps running in its thread. This lock makes the next one wait for it.
        self._running = threading.Lock()

        # The application of plans.
        self._plan: NodePlan | None = None
        """The latest plan, even if parts of it failed. A repair must still restore the rest."""
        self._is_plan_applied = False
        """Whether that plan has succeeded, except possibly for some sandboxes."""
        self._resolver = PlanResolver(run_directory)
        self._known = KnownState()
        self._enforcer = Enforcer(run_directory)
        self._offload = Offload()
        self._key = TunnelKey(self._directory, on_new_key)
        self._stats = DriverStats()

        # The background tasks.
        self._flusher = FlowFlusher(self._directory)
        self._flush_due = asyncio.Event()
        self._shares = SandboxShares(NodeState(), (), self.sandbox_path)
        self._watch: DriftWatcher | None = None
        """The watcher for external changes, or None while they are not being monitored."""
        self._reading_s = 0.0
        """The CPU time that it last took to read the watcher's notifications."""

    async def apply(self, plan: NodePlan) -> ApplyResult:
        """Configure the kernel to match `plan`, and return the parts that could not be applied.

        Raises:
            DriverError: If the node-wide configuration failed. It may be partially applied.
        """
        async with self._lock:
            try:
                return await self._apply_in_thread(path_probes.with_probe_network(plan))
            finally:
                self._flush_due.set()

    async def run(self) -> None:
        """Run the driver's background tasks until canceled.

        One task flushes stale conntrack entries at a limited rate. Another repairs changes that
        other programs make to the node's network configuration. A third looks for those that the
        kernel does not report, a fourth keeps room in the conntrack table, and a fifth follows the
        host's other firewalls and updates the flowtable.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._flush_deferred())
            group.create_task(self._watch_for_drift())
            group.create_task(self._reread_periodically())
            group.create_task(self._share_conntrack())
            group.create_task(self._follow_firewalls())

    async def close(self) -> None:
        """Discard the cached state and the flush guard, leaving the node's networking in place.

        This waits for a canceled `apply` to finish, so that it cannot race with a new driver.
        """
        async with self._lock:
            await asyncio.to_thread(self._drop_state)

    def _drop_state(self) -> None:
        with self._running:
            self._known.invalidate()
            self._enforcer.close()
            self._offload.close()

    async def invalidate(self, *, is_partial: bool = False) -> None:
        """Make the next `apply` read the state from the kernel and repair any external changes.

        With `is_partial`, only some sandboxes are read if notifications work.
        """
        async with self._lock:
            if is_partial and self._watch is not None:
                self._known.invalidate_in_turns()
            else:
                self._known.invalidate()

    # The application of one plan.

    async def _apply_in_thread(self, plan: NodePlan, drift: Drift | None = None) -> ApplyResult:
        def apply_exclusively() -> ApplyResult:
            with self._running:
                return self._apply(plan, drift)

        with self._key.watching(is_needed=plan.encryption is not None):
            return await asyncio.to_thread(self._on_node, apply_exclusively)

    def _apply(self, plan: NodePlan, drift: Drift | None) -> ApplyResult:
        """Apply a plan, in the node's namespace. `drift` has the changes that were already read."""
        started = time.perf_counter()
        previous = self._plan if self._is_plan_applied else None
        self._plan = plan
        self._is_plan_applied = False
        nft = self._prepare().nft
        writable = self._confine(plan)
        self._notice_drift(drift)
        suspects = writable | self._known.repairs.errors.keys()

        # 1. The desired state.
        desired, unsupported = self._resolver.resolve(plan, self._known.cache.node, nft)
        self._shares = SandboxShares(desired, writable, self.sandbox_path)

        # 2. The current state.
        found = self._current_state(desired, writable)
        if not self._stats.applications:
            self._flusher.inherit(found.state.sandboxes)

        # 3. The difference.
        changes = changes_between(found, desired, writable)

        # 4. The execution.
        failures = self._execute(changes, found, desired)

        # 5. The result.
        if found.was_read and plan == previous:
            log_repairs(changes, failures, found.corrected)
        self._remember(desired, failures, suspects)
        self._count(changes, found, failures, time.perf_counter() - started)
        return apply_result(failures, desired, unsupported)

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

    def _confine(self, plan: NodePlan) -> set[str]:
        """Return the writable sandboxes, including unplanned ones, and confine nftables there."""
        pinned = names.sandboxes_among(os.listdir(self._directory))  # noqa: PTH208 - for speed
        writable = pinned - {it.id for it in plan.sandboxes}
        writable |= {it.id for it in plan.sandboxes if it.is_writable}
        self._prepare().nft.writable = list(map(self.sandbox_path, writable))
        return writable

    def _notice_drift(self, drift: Drift | None) -> None:
        """Stop relying on the known state if another program has changed the node."""
        if not drift and (watch := self._watch) is not None:
            drift = self._read_drift(watch)
        if drift:
            self._prepare().invalidate_tables(drift.tables)
            self._known.invalidate()

    def _current_state(self, desired: NodeState, writable: Container[str]) -> FoundState:
        """Return the current state. Only the parts that are not known are read from the kernel."""
        executor = self._prepare()
        cache = self._known.take()
        repairs = self._known.repairs
        due = repairs.take(desired.sandboxes, writable, time.monotonic())
        modified = (self.sandbox_path(name) for name, has_new_rules in due.items() if has_new_rules)
        repairs.fail(executor.invalidate_tables(modified))
        unread = cache.unread_sandboxes(desired, due, repairs)
        if cache.node is not None and not due:
            return FoundState(replace(cache.node, sandboxes=unread), held=dict(repairs.errors))

        if self._watch is not None:
            self._watch.follow()  # release the namespaces that another program has unpinned
        expected = cache.with_last_rules(desired, self._enforcer.enforced)
        try:
            read, corrected, errors = observe(self._directory, expected, executor.kernel, unread)
        except OSError as error:
            raise DriverError(
                f"failed to read the node's network configuration: {error}"
            ) from error
        repairs.fail(errors)
        state = replace(cache.node or read, sandboxes=read.sandboxes)
        return FoundState(state, held=dict(repairs.errors), was_read=True, corrected=corrected)

    def _execute(
        self, changes: Changes, found: FoundState, desired: NodeState
    ) -> OperationFailures:
        """Make the immediate changes, queue the deferred ones, and return what has failed."""
        executor = self._prepare()
        self._flusher.queue.add(changes.deferred, desired)
        if executor.kernel.has_flowtable:
            self._offload.restrict(desired)
        try:
            sandboxes.disconnect(self._directory, changes.kept_interfaces)
            failures = self._enforcer.execute(executor, changes.immediate, found, desired)
        except OSError as error:
            raise DriverError(f"failed to disconnect a sandbox: {error}") from error
        failures.sandboxes.update(found.held)
        self._flusher.queue.discard(executor.needless(changes.deferred))
        self._skip_own_changes(changes, found)
        if changes.affects_encryption:
            self._key.refresh()
        if changes.affects_encryption or found.was_read:
            wireguard_napi.configure(self._directory)
        return failures

    def _skip_own_changes(self, changes: Changes, found: FoundState) -> None:
        """Discard the notifications that the changes have caused, and watch the new namespaces."""
        nft = self._prepare().nft
        if (watch := self._watch) is not None:
            watch.follow(may_be_replaced=found.was_read)
            watch.skip(changes.rewired_sandboxes, nft.written, is_nft_in_process=nft.is_in_process)
        nft.written.clear()

    def _remember(
        self, desired: NodeState, failures: OperationFailures, suspects: set[str]
    ) -> None:
        """Cache the result of a plan.

        `suspects` are the sandboxes that are writable or had already failed. Any other failure may
        have its cause elsewhere on the node, so the next plan reads everything.
        """
        self._is_plan_applied = len(failures) == len(failures.sandboxes)
        self._known.remember(desired, failures.sandboxes)
        if not self._is_plan_applied or failures.sandboxes.keys() - suspects:
            self._known.invalidate()

    def _count(
        self, changes: Changes, found: FoundState, failures: OperationFailures, took_s: float
    ) -> None:
        before = self._stats
        self._stats = replace(
            before,
            applications=before.applications + 1,
            operations=before.operations + len(changes.effective) + len(found.corrected),
            failures=before.failures + len(failures),
            observations=before.observations + int(found.was_read),
            last_apply_ms=took_s * 1e3,
        )

    def _on_node[T](self, function: Callable[[], T]) -> T:
        return run_in_namespace(self._node, function)

    # The upkeep of conntrack and other kernel tables.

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

    async def _share_conntrack(self) -> None:
        shares = conntrack_shares.ConntrackShares()
        took_s = 0.0
        while True:
            pause_s = took_s * conntrack_shares.PAUSE_PER_SCAN
            await asyncio.sleep(max(conntrack_shares.CHECK_INTERVAL_S, pause_s))
            started = time.perf_counter()
            if self._enforcer.enforced is not None:
                check = partial(shares.check, self._enforcer.enforced, self._prepare().nft)
                try:
                    await asyncio.to_thread(self._on_node, check)
                except (OSError, NftError) as error:
                    logger.warning("failed to evict conntrack entries, will retry: error=%s", error)
            took_s = time.perf_counter() - started

    async def _flush_deferred(self) -> None:
        """Execute the deferred conntrack flushes one at a time, until canceled.

        Each flush scans the host's whole conntrack table. To limit CPU use, it is followed by a
        pause as long as the flush took.
        """
        while True:
            await self._flush_due.wait()
            self._flush_due.clear()
            took_s = await asyncio.to_thread(self._on_node, self._flush_one)
            if self._flusher.has_work(self._known.cache.node):
                self._flush_due.set()
            await asyncio.sleep(took_s)

    def _flush_one(self) -> float:
        """Execute the next deferred conntrack flush, and return its duration in seconds."""
        with self._running:
            started = time.perf_counter()
            if self._executor is not None:
                self._flusher.flush_one(self._executor, self._known.cache.node)
            return time.perf_counter() - started

    # The repair of drift.

    async def _reread_periodically(self) -> None:
        while True:
            await asyncio.sleep(REREAD_S)
            self._enforcer.forget_firewalls()
            await self.invalidate(is_partial=True)

    async def _follow_firewalls(self) -> None:
        def check() -> tuple[bool, float]:
            self._offload.update()  # untimed, so that a new flowtable does not delay the next check
            started_s = time.thread_time()
            self._enforcer.check_firewalls()
            return self._resolver.notice_firewall(), time.thread_time() - started_s

        took_s = 0.0
        while True:
            await asyncio.sleep(max(FIREWALL_POLL_S, took_s * _FIREWALL_PAUSE_FACTOR))
            with contextlib.suppress(OSError):  # a plan reports that the namespace is unusable
                has_firewall, took_s = await asyncio.to_thread(self._on_node, check)
                if has_firewall:
                    await self._obey_firewall()

    async def _obey_firewall(self) -> None:
        """Apply the last plan again, unless its published ports already ask the host's firewall."""
        async with self._lock:
            plan = self._plan
            rules = self._enforcer.enforced
            if plan is None or rules is None or rules.has_firewall:
                return
            try:
                await self._apply_in_thread(plan)
            except DriverError as error:
                logger.warning(_REPAIR_FAILED, error)

    async def _watch_for_drift(self) -> None:
        """Repair external changes to the network as soon as the kernel reports them."""
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        try:
            watch = self._on_node(lambda: DriftWatcher(self._directory))
        except OSError as error:
            logger.warning(
                "failed to watch for network changes by other programs; "
                "such changes may take minutes to be detected and undone: error=%s",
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
                timeout_s = _PENDING_POLL_S if self._known.repairs.pending else None
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await watch.wait()
            await asyncio.sleep(SETTLE_S + _PAUSE_FACTOR * self._reading_s)
            if len(repairs) == REPAIRS_PER_MINUTE_MAX:
                # Another program keeps undoing the repairs. Limit their rate to save CPU time.
                await asyncio.sleep(repairs[0] + 60 - clock())
            try:
                is_counted = await self._repair(watch, is_retry=is_retry)
                is_retry = False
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
            plan = self._plan
            is_due = self._known.repairs.is_due(time.monotonic())
            if not (drift or is_due or is_retry) or plan is None or plan.underlay is None:
                return False
            known = dict(self._known.repairs.errors)
            errors = (await self._apply_in_thread(plan, drift)).broken
            if errors.items() - known.items():
                details = "; ".join(f"{key} {it}" for key, it in errors.items())
                logger.warning(_REPAIR_FAILED, details)
        # A task's change may have side effects outside its sandbox. Its own limit covers those.
        return bool(drift.tables) or (drift.is_routing and not drift.sandboxes)

    def _read_drift(self, watch: DriftWatcher) -> Drift:
        """Return the pending external changes, including underlay MTU and forwarding changes."""
        started_s = time.thread_time()
        drift = watch.read_drift()
        self._reading_s = time.thread_time() - started_s
        if drift.deleted_ports:
            for name, sandbox in self._known.cache.sandboxes.items():
                if drift.deleted_ports & names.port_names(name, sandbox.interfaces):
                    drift.sandboxes.setdefault(name, False)
        self._known.repairs.add(drift.sandboxes)
        if (rules := self._enforcer.enforced) is not None:
            drift.is_routing |= self._resolver.has_host_changed(
                rules, has_link_changes=drift.has_foreign_links
            )
        return drift

    # Queries and probes, which leave the configuration as it is.

    @property
    def has_reachable_ports(self) -> bool:
        """Whether clients can reach published ports directly, which is false in rootless mode."""
        return self._node is None

    @property
    def tunnel_key(self) -> bytes:
        """This node's 32-byte WireGuard public key, or empty if it has no WireGuard device.

        A key created by a previous daemon is reported until a plan removes the device.
        """
        return self._key.public

    @property
    def is_firewall_blocking(self) -> bool:
        """See `Driver.is_firewall_blocking`."""
        return self._enforcer.is_firewall_blocking

    @property
    def is_wireguard_failing(self) -> bool:
        """See `Driver.is_wireguard_failing`."""
        return self._key.is_lost_repeatedly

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

    @property
    def link_mtu(self) -> int:
        """See `Driver.link_mtu`."""
        rules = self._enforcer.enforced
        return ETHERNET_MTU if rules is None else rules.base.mtu + rules.base.vxlan_bytes

    async def measure_paths(self, across_nat: Collection[int]) -> PathMtus | None:
        """Probe the path MTU to each peer. Return None if there is no plan or the probe fails."""
        plan = self._plan
        if plan is None or plan.underlay is None:
            return None
        desired = vxlan_mtu(plan.underlay.address) + vxlan_bytes(plan.underlay.address)
        if plan.underlay.is_behind_nat:
            desired = min(desired, NAT_LINK_MTU)
        direct = [peer for peer in plan.peers if peer.index not in across_nat]
        try:
            longest = await asyncio.to_thread(pmtu.measure, plan.underlay, direct, desired)
            tunneled = [peer.index for peer in plan.peers if peer.index not in longest]
            if tunneled and (rules := self._enforcer.enforced) is not None:
                measure = partial(pmtu.measure_tunnels, rules.base, tunneled, desired)
                longest |= await asyncio.to_thread(self._on_node, measure)
        except OSError as error:
            logger.warning("path MTU probe failed: error=%s", error)
            return None
        return PathMtus(desired, longest)

    async def probe_paths(
        self, paths: Collection[PeerPath], wait_s: float
    ) -> Mapping[PeerPath, bool]:
        """Probe the tunnels to other nodes (see `Driver.probe_paths`)."""
        if (rules := self._enforcer.enforced) is None:
            await asyncio.sleep(wait_s)
            return {}
        return await path_probes.probe(self._directory, self._node, rules.base, paths, wait_s)

    def sandbox_path(self, sandbox_id: str) -> Path:
        """Return the path of the sandbox's network namespace, for use with setns(2)."""
        return names.sandbox_path(self._directory, sandbox_id)

    def run_in_sandbox[T](self, sandbox_id: str, call: Callable[[], T]) -> T:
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

    def host_listeners(self, ignored: Collection[tuple[str, int, int]]) -> AbstractSet[Listener]:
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

    def is_idle(self, sandbox_id: str) -> bool:
        """Return whether a sandbox has no client (see `Driver.is_idle`)."""
        if any(protocol != "tcp" for protocol, _ in open_ports(self.sandbox_path(sandbox_id))):
            return False
        return not run_in_namespace(self.sandbox_path(sandbox_id), has_tcp_connection)

    def inspect_guest(self, path: Path) -> GuestTarget:
        """Describe another program's network namespace (see `Driver.inspect_guest`)."""
        return self._on_node(lambda: inspect_target(path, self._directory))

    def guest_status(self, sandbox_id: str) -> GuestStatus:
        """Return the state of a sandbox's guest (see `Driver.guest_status`)."""
        if self._executor is None:
            raise FileNotFoundError("no plan has been applied yet")
        return self._executor.guests.status(sandbox_id)

    def stats(self) -> DriverStats:
        """Return the driver's counters of applied plans, operations, failures and flushes."""
        flushed_flows = 0 if self._executor is None else self._executor.flushed_flows
        return replace(
            self._stats, flushed_flows=flushed_flows, dropped=self._flusher.queue.dropped
        )


class _HostThread:
    """A thread that stays in the host's network namespace to open underlay sockets there."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "outside")
        self._thread.submit(int)  # start the thread now, so it inherits this namespace

    def open_udp_socket(self, port: int) -> socket.socket:
        return self._thread.submit(encryption.open_udp_socket, port).result()


_: type[Driver] = KernelDriver
