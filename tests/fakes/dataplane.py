"""An in-memory data-plane driver for tests and simulations. It forwards no packets.

It implements the guarantees of `Driver` that need no kernel: sandboxes exist, VIPs and published
ports are load-balanced round-robin, an unchanged plan causes no operations, and a sandbox that
fails (see `obstacles`) does not affect the others.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

from cluster.model.cluster import ENCRYPTED_PATH_PORT
from dataplane.addressing import Address
from dataplane.diff import operations
from dataplane.driver import (
    ApplyResult,
    Driver,
    DriverStats,
    Listener,
    PathMtus,
    PeerPath,
    Tunnel,
    TunnelStats,
)
from dataplane.guests import GuestLink, GuestStatus, GuestTarget
from dataplane.plan import ETHERNET_MTU, VXLAN_PORT, NodePlan, Protocol
from dataplane.state import NodeState, desired_state
from tests.fakes.round_robin import RoundRobin

type _Target = tuple[Address, int]
type _Endpoint = tuple[str, int]


class MemoryDriver:
    """Stores the last plan and simulates load balancing according to it."""

    def __init__(self, run_directory: Path = Path("/nonexistent")) -> None:
        self.plan = NodePlan()
        self.guest_link = GuestLink.UP
        """The state that is reported for the device of every guest."""
        self.applied = 0
        """Number of calls to `apply` that changed something."""
        self.operations = 0
        """Total number of operations across all changes."""
        self.obstacles: dict[str, str] = {}
        """Error message for each sandbox whose creation should fail, by sandbox ID."""
        self.listening: AbstractSet[tuple[str, int]] | None = None
        """The (protocol, port) pairs that every task listens on, or None if listing fails."""
        self.busy: set[str] = set()
        """The IDs of the sandboxes that have a client."""
        self.taken: AbstractSet[tuple[str, int]] = frozenset()
        """Ports that other programs on the host listen on."""
        self.has_reachable_ports = True
        """See `Driver.has_reachable_ports`."""
        self.is_firewall_blocking = False
        self.is_wireguard_failing = False
        self.tunnel_key = b""
        """See `Driver.tunnel_key`; a dummy key while the plan uses encryption."""
        self.blocked: set[PeerPath] = set()
        """The paths on which probes get no reply."""
        self._directory = run_directory
        self._state = NodeState()
        self._services: dict[Address, RoundRobin[Address]] = {}
        self._ports: dict[tuple[Protocol, int], RoundRobin[_Target]] = {}

    async def apply(self, plan: NodePlan) -> ApplyResult:
        """See `Driver.apply`."""
        desired = desired_state(plan)
        broken = {s: why for s, why in self.obstacles.items() if s in desired.sandboxes}
        made = {s: state for s, state in desired.sandboxes.items() if s not in broken}
        desired = replace(desired, sandboxes=made)
        todo = operations(self._state, desired)
        if plan != self.plan or todo:
            self.operations += len(todo)
            self.plan, self._state = plan, desired
            self.applied += 1
            self.tunnel_key = b"k" * 32 if plan.encryption else b""
            self._balance(plan)
        return ApplyResult(broken)

    async def tunnels(self, now: float) -> TunnelStats | None:
        """See `Driver.tunnels`. Every peer reports a handshake at `now` (Unix time)."""
        encryption = self.plan.encryption
        if encryption is None:
            return None
        tunnels = tuple(Tunnel(peer.key, now, 0, 0) for peer in encryption.peers)
        return TunnelStats(is_kernel=False, tunnels=tunnels)

    async def probe_tunnels(self) -> None:
        """See `Driver.probe_tunnels`."""

    @property
    def link_mtu(self) -> int:
        """See `Driver.link_mtu`."""
        return ETHERNET_MTU

    async def measure_paths(self, across_nat: Collection[int]) -> PathMtus | None:
        """See `Driver.measure_paths`. There is no network to measure."""

    async def probe_paths(
        self, paths: Collection[PeerPath], wait_s: float
    ) -> Mapping[PeerPath, bool]:
        """See `Driver.probe_paths`."""
        results = {path: path not in self.blocked for path in paths}
        await asyncio.sleep(wait_s)
        return results

    def _balance(self, plan: NodePlan) -> None:
        services = {
            service.vip: service.backends
            for network in plan.networks
            for service in network.services
        }
        for vip in self._services.keys() - services.keys():
            del self._services[vip]
        for vip, backends in services.items():
            self._services.setdefault(vip, RoundRobin()).replace(backends)
        ports = {(port.protocol, port.port): port.backends for port in plan.ports}
        for key in self._ports.keys() - ports.keys():
            del self._ports[key]
        for key, targets in ports.items():
            self._ports.setdefault(key, RoundRobin()).replace(
                tuple(sorted((target.address, target.port) for target in targets))
            )

    async def run(self) -> None:
        """See `Driver.run`. There is no background work."""
        await asyncio.Event().wait()

    async def watch_tables(self, evict: Callable[[str, str], Awaitable[None]]) -> None:
        """Do nothing, because there are no tables to fill."""

    def sandbox_path(self, sandbox_id: str) -> Path:
        """See `Driver.sandbox_path`. The path does not exist."""
        return self._directory / f"t-{sandbox_id}"

    def run_in_sandbox[T](self, sandbox_id: str, call: Callable[[], T]) -> T:
        """See `Driver.run_in_sandbox`. All sandboxes share the test's namespace."""
        if sandbox_id not in self._state.sandboxes:
            raise FileNotFoundError(f"no sandbox {sandbox_id}")
        return call()

    def open_ports(self, sandbox_id: str) -> AbstractSet[tuple[str, int]]:
        """Return the (protocol, port) pairs that a sandbox listens on."""
        self.run_in_sandbox(sandbox_id, bool)
        if self.listening is None:
            raise OSError("failed to list listening sockets")
        return self.listening

    def is_idle(self, sandbox_id: str) -> bool:
        """See `Driver.is_idle`."""
        self.run_in_sandbox(sandbox_id, bool)
        return sandbox_id not in self.busy

    def task_listeners(self, sandbox_id: str) -> AbstractSet[Listener]:
        """See `Driver.task_listeners`. Tasks listen only on IPv4."""
        return {Listener(*port, IPv4Address(0)) for port in self.open_ports(sandbox_id)}

    def changed_listeners(
        self, expected: Mapping[str, Collection[Listener]]
    ) -> Mapping[str, AbstractSet[Listener]]:
        """See `Driver.changed_listeners`."""
        if self.listening is None:
            return {}
        found = {key: self.task_listeners(key) for key in expected if self.has_sandbox(key)}
        return {
            key: it for key, it in found.items() if not (expected[key] and it >= {*expected[key]})
        }

    def host_listeners(self, ignored: Collection[tuple[str, int, int]]) -> AbstractSet[Listener]:
        """See `Driver.host_listeners`."""
        found = (Listener(protocol, port, IPv4Address(0)) for protocol, port in self.taken)
        return {it for it in found if it.socket not in ignored}

    def inspect_guest(self, path: Path) -> GuestTarget:
        """See `Driver.inspect_guest`. Every path is an empty namespace."""
        return GuestTarget(str(path), frozenset({"lo"}), frozenset())

    def guest_status(self, sandbox_id: str) -> GuestStatus:
        """See `Driver.guest_status`."""
        return self.run_in_sandbox(sandbox_id, lambda: GuestStatus(self.guest_link))

    def stats(self) -> DriverStats:
        """See `Driver.stats`."""
        return DriverStats(applications=self.applied, operations=self.operations)

    async def close(self) -> None:
        """See `Driver.close`."""

    def has_sandbox(self, sandbox_id: str) -> bool:
        """Return whether the sandbox exists."""
        return sandbox_id in self._state.sandboxes

    def connect(self, vip: Address) -> Address | None:
        """Return the backend for a new connection to `vip`, or None if it would be refused."""
        picker = self._services.get(vip)
        return None if picker is None else picker.pick()

    def connect_port(self, protocol: Protocol, port: int) -> tuple[Address, int] | None:
        """Return the backend for a client of a published port, or None if it would be refused."""
        picker = self._ports.get((protocol, port))
        return None if picker is None else picker.pick()


class RoutingDriver(MemoryDriver):
    """Follows probes and requests to other nodes, according to the plans at both ends."""

    def __init__(self, send: Callable[[str, int], RoutingDriver | None]) -> None:
        """`send` returns the node that a packet to an IP address and port reaches, if any."""
        super().__init__()
        self.endpoints: dict[int, _Endpoint] = {}
        """The WireGuard endpoint of each peer, by node index."""
        self._send_packet = send

    async def apply(self, plan: NodePlan) -> ApplyResult:
        """Like the real driver, overwrite a learned endpoint only if its peer has changed."""
        known = self.plan.encryption.peers if self.plan.encryption else ()
        learned, self.endpoints = self.endpoints, {}
        if plan.encryption is not None:
            for peer in plan.encryption.peers:
                planned = str(peer.address), plan.encryption.port
                self.endpoints[peer.index] = (
                    learned.get(peer.index, planned) if peer in known else planned
                )
        return await super().apply(plan)

    async def probe_paths(
        self, paths: Collection[PeerPath], wait_s: float
    ) -> Mapping[PeerPath, bool]:
        ports = {it: ENCRYPTED_PATH_PORT if it.is_encrypted else VXLAN_PORT for it in paths}
        self.blocked = {it for it in paths if self._round_trip(it.node_index, ports[it]) is None}
        return await super().probe_paths(paths, wait_s)

    def route(self, protocol: Protocol, port: int) -> tuple[RoutingDriver, str] | None:
        """Return the node and the sandbox that a client of a published port reaches, if any."""
        if (target := self.connect_port(protocol, port)) is None:
            return None
        backends = (backend for it in self.plan.ports for backend in it.backends)
        index = next(it.node_index for it in backends if it.address == target[0])
        is_encrypted = self.plan.underlay is not None and self.plan.underlay.is_ingress_encrypted
        node = self._round_trip(index, ENCRYPTED_PATH_PORT if is_encrypted else VXLAN_PORT)
        if node is None:
            return None
        for sandbox in node.plan.sandboxes:
            is_open = node is self or (protocol, target[1]) in sandbox.ingress_ports
            if sandbox.gateway_address == target[0] and is_open:
                return node, sandbox.id
        return None

    def _round_trip(self, node_index: int, port: int) -> RoutingDriver | None:
        peer, underlay = self._send_to(node_index, port), self.plan.underlay
        if peer is None or underlay is None:
            return None
        if peer.plan.underlay is None or peer.plan.underlay.index != node_index:
            return None  # the packet inside the tunnel is for another node
        return peer if peer._send_to(underlay.index, port) is self else None

    def _send_to(self, node_index: int, port: int) -> RoutingDriver | None:
        plan = self.plan
        if plan.underlay is not None and plan.underlay.index == node_index:
            return self
        if plan.underlay and plan.encryption and port == plan.encryption.port:
            return self._send_encrypted((str(plan.underlay.address), port), node_index)
        addresses = {it.index: it.address for it in plan.peers}
        if plan.encryption is not None:
            addresses |= {it.index: it.address for it in plan.encryption.peers}
        return self._send_packet(str(addresses.get(node_index)), port)

    def _send_encrypted(self, source: _Endpoint, node_index: int) -> RoutingDriver | None:
        """Deliver a packet if both ends know each other's key. The receiver learns its source."""
        target = self.endpoints.get(node_index)
        if target is None or (arrived := self._send_datagram(source, target)) is None:
            return None
        peer, source = arrived
        if self._authenticate(peer) != node_index or (index := peer._authenticate(self)) is None:
            return None
        peer.endpoints[index] = source
        return peer

    def _authenticate(self, other: RoutingDriver) -> int | None:
        """Return the index of the peer whose key `other` has, if any."""
        peers = self.plan.encryption.peers if self.plan.encryption else ()
        return next((it.index for it in peers if it.key == other.tunnel_key), None)

    def _send_datagram(
        self, source: _Endpoint, target: _Endpoint
    ) -> tuple[RoutingDriver, _Endpoint] | None:
        """Return the node that a datagram reaches, if any, and the source that it sees."""
        peer = self._send_packet(*target)
        return None if peer is None else (peer, source)


_: type[Driver] = MemoryDriver
