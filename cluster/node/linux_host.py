"""Implements `HostSystem` with the Linux host that the daemon runs on."""
# ruff: noqa: D102  (`HostSystem` documents the methods)

import asyncio
import math
import secrets
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from ipaddress import IPv4Network
from random import Random

from cluster.agent.endpoints.flow_history import FlowHistory
from cluster.agent.state_file import StateFile
from cluster.images.peers.provider import ClusterImages
from cluster.model.assignment import ClusterInfo, HttpsInfo
from cluster.model.faults import FaultBoard
from cluster.model.node import ListeningPort, NodeDescription, ResourceSample
from cluster.model.problems import Problem
from cluster.node.doctor.firewall_checks import FirewallMonitor, check_firewall
from cluster.node.doctor.host_checks import check_apparmor, check_before_joining, check_host
from cluster.node.doctor.task_network_checks import check_task_network
from cluster.node.member import conditions, description
from cluster.node.member.addresses import Interfaces
from cluster.node.member.clones import read_host
from cluster.node.member.host_system import DataPlane
from cluster.node.member.https_proxy import HttpsProxy
from cluster.node.storage.config import TASKS_DIRECTORY, WORKER_DIRECTORY, NodeConfig
from cluster.node.storage.state_file import Host, MembershipRecord
from cluster.runtime.base import Runtime
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.features import find_features, missing_programs
from cluster.runtime.supervised import SupervisedRuntime
from cluster.volumes.mounts import TaskMounts
from dataplane.dns.server import Sockets, open_listening_sockets
from dataplane.dns.sidecar.controller import DnsController
from dataplane.floating.driver import FloatingDriver, remove_floating_addresses
from dataplane.haproxy.program import find_haproxy
from dataplane.kernel.counters import KernelMeter
from dataplane.kernel.driver import KernelDriver
from dataplane.kernel.guests.devices import open_dhcp_socket
from dataplane.kernel.guests.tunnels import SIDECAR_SOCKETS, GuestTunnels
from dataplane.kernel.host import firewalls, tailscale, uplink
from dataplane.kernel.names import RESOLVER_LISTENER
from dataplane.kernel.netns import run_in_namespace
from dataplane.plan import NodePlan
from dataplane.sidecar.spawn import kill

_UNKNOWN_TASK_GRACE_S = 10.0
"""Grace period of a task that the saved state lacks. It is Docker's default."""


class LinuxHost:
    """The real host."""

    def __init__(self, config: NodeConfig) -> None:
        """Detect the host's features."""
        self._config = config
        self._namespace = config.node_namespace
        self._cgroups = Cgroups.detect()
        features = find_features(self._cgroups, is_rootless=self._namespace is not None)
        self.engine = description.describe(config, features=features)
        self.rng: Random = secrets.SystemRandom()

    def now(self) -> float:
        return time.time()  # noqa: TID251  (the one place where the wall clock is read)

    def addresses(self) -> Interfaces:
        return uplink.node_addresses()

    def address_changes(self) -> AsyncIterator[None]:
        return uplink.address_changes()

    def networks(self) -> Sequence[IPv4Network]:
        return uplink.own_networks()

    def identify(self, record: MembershipRecord) -> Host:
        return read_host(record)

    def describe(self, *, is_behind_nat: bool) -> NodeDescription:
        return description.describe_node(self.engine, is_behind_nat=is_behind_nat)

    def listening_ports(self) -> tuple[ListeningPort, ...]:
        return description.listening_ports(self._config.run_root)

    def has_haproxy(self) -> bool:
        return find_haproxy() is not None

    def measure(self) -> tuple[ResourceSample, ...]:
        return conditions.measure(self._config.data_root, self._namespace, self._cgroups)

    def warnings(self) -> list[str]:
        return [*missing_programs(), *run_in_namespace(self._namespace, firewalls.find_conflicts)]

    def diagnose(self) -> list[Problem]:
        name = self.engine.hostname
        return [
            *check_host(name, self._namespace),
            *check_apparmor(name, self._config.data_root),
            *check_before_joining(name, self._config),
        ]

    def find_pool_conflicts(self, gateway_pool: IPv4Network) -> Sequence[str]:
        return run_in_namespace(self._namespace, lambda: tailscale.find_conflicts(gateway_pool))

    def check_network(self, plan: NodePlan, info: ClusterInfo, device: str) -> list[Problem]:
        if self._namespace:
            return []
        name = self.engine.hostname
        return [*check_firewall(name, plan, info, device), *check_task_network(name, plan)]

    async def watch_firewall(
        self,
        served: Callable[[], tuple[NodePlan | None, ClusterInfo]],
        device: str,
        board: FaultBoard,
    ) -> None:
        if self._namespace is None:
            await FirewallMonitor(device).run(served, board)

    def create_runtime(self, images: ClusterImages, mounts: TaskMounts) -> Runtime:
        return SupervisedRuntime(
            self._config.data_root / TASKS_DIRECTORY,
            images=images,
            mounts=mounts,
            hidden=self._config.private,
            shared=self._config.shared,
            shared_links=self._config.shared_links,
            is_host_writable=self._config.is_host_writable,
            cgroups=self._cgroups,
            storage=mounts.storage,
        )

    def create_data_plane(
        self,
        record: MembershipRecord,
        *,
        on_new_key: Callable[[], None],
        https: Callable[[], Iterable[HttpsInfo]],
        guest_key: Callable[[str], bytes],
    ) -> DataPlane:
        run_root, node = self._config.run_root, self._namespace
        driver = KernelDriver(run_root, node=node, on_new_key=on_new_key)

        def open_resolver(sandbox: str) -> Sockets:
            return driver.run_in_sandbox(sandbox, lambda: open_listening_sockets(RESOLVER_LISTENER))

        def open_dhcp(sandbox: str) -> tuple[socket.socket, int]:
            return driver.run_in_sandbox(sandbox, open_dhcp_socket)

        dns = DnsController(run_root, open_resolver, open_dhcp_socket=open_dhcp, kernel=driver)
        return DataPlane(
            driver,
            dns,
            HttpsProxy(run_root, node, self._config.proxy_processes, https),
            GuestTunnels(run_root, driver.sandbox_path, guest_key, self.now),
            FloatingDriver(record.cluster),
            FlowHistory(run_root, node, dns.lookups, self.now),
            partial(KernelMeter, run_root, node),
        )

    async def tear_down(self, grace_s_max: float) -> None:
        await tear_down(self._config, grace_s_max)


async def tear_down(config: NodeConfig, grace_s_max: float = math.inf) -> Sequence[str]:
    """Stop the tasks and remove the networks of a node whose agent is not running.

    Each task gets its own stop signal, and its own grace period up to `grace_s_max` seconds. No
    other node is notified. The tasks keep their files and cgroups, and their IDs are returned.

    Raises:
        DriverError: If some networks could not be removed.
    """
    if config.node_namespace is None:
        remove_floating_addresses()
    runtime = SupervisedRuntime(config.data_root / TASKS_DIRECTORY)
    tasks = await runtime.adopt()
    saved = StateFile(config.data_root / WORKER_DIRECTORY).load()
    stops = {str(it.id): (it.spec.stop_signal, it.spec.stop_grace_s) for it in saved.tasks()}
    async with asyncio.TaskGroup() as group:
        for task in tasks:
            signal, grace_s = stops.get(task, ("", _UNKNOWN_TASK_GRACE_S))
            group.create_task(runtime.stop(task, signal=signal, grace_s=min(grace_s, grace_s_max)))
    await runtime.close()
    await KernelDriver(config.run_root, node=config.node_namespace).apply(NodePlan())
    if config.run_root == NodeConfig().run_root:  # a custom one may hold other programs' sockets
        for path in (*config.run_root.iterdir(), *config.run_root.glob(SIDECAR_SOCKETS)):
            if path.is_socket():
                kill(path)
    return tasks
