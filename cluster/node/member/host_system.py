"""The interface through which a node uses its host.

It covers whatever the standard library does not: netlink, nftables, cgroups, /proc and other
processes. `cluster.node.linux_host` implements it for the daemon, and the simulator for its hosts.

Source: `docs/development/simulator.md`.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network
from random import Random
from typing import Protocol

from cluster.agent.endpoints.flow_history import FlowHistory
from cluster.api.backend.node_context import EngineInfo
from cluster.images.peers.provider import ClusterImages
from cluster.model.assignment import ClusterInfo, HttpsInfo
from cluster.model.faults import FaultBoard
from cluster.model.node import ListeningPort, NodeDescription, ResourceSample
from cluster.model.problems import Problem
from cluster.node.member.addresses import Interfaces
from cluster.node.member.https_proxy import HttpsProxy
from cluster.node.storage.state_file import Host, MembershipRecord
from cluster.runtime.base import Runtime
from cluster.volumes.mounts import TaskMounts
from dataplane.dns.sidecar.controller import DnsController
from dataplane.driver import Driver, Meter
from dataplane.floating.driver import FloatingDriver
from dataplane.kernel.guests.tunnels import GuestTunnels
from dataplane.plan import NodePlan


@dataclass(frozen=True, slots=True)
class DataPlane:
    """The components that apply a node's plan, and that read its counters."""

    driver: Driver
    dns: DnsController
    proxy: HttpsProxy
    guest_tunnels: GuestTunnels
    floating: FloatingDriver
    flows: FlowHistory
    create_meter: Callable[[NodePlan], Meter]


class HostSystem(Protocol):
    """A node's host. Methods that are not coroutines may block."""

    engine: EngineInfo
    """The facts that are constant while the daemon runs."""
    rng: Random
    """Source of IDs, keys and jitter."""

    def now(self) -> float:
        """Return the Unix time in seconds."""
        ...

    def addresses(self) -> Interfaces:
        """Return the addresses that a node may use."""
        ...

    def address_changes(self) -> AsyncIterator[None]:
        """Yield at once, and then whenever `addresses` may have changed."""
        ...

    def networks(self) -> Sequence[IPv4Network]:
        """Return the networks that the host has routes to, without hivewire's own."""
        ...

    def identify(self, record: MembershipRecord) -> Host:
        """Return the attributes that distinguish this host from a clone."""
        ...

    def describe(self, *, is_behind_nat: bool) -> NodeDescription:
        """Return the host's description for the managers, without `listening_ports`."""
        ...

    def listening_ports(self) -> tuple[ListeningPort, ...]:
        """Return the ports that other programs listen on. This can take long."""
        ...

    def has_haproxy(self) -> bool:
        """Return whether a usable HAProxy is installed."""
        ...

    def measure(self) -> tuple[ResourceSample, ...]:
        """Return the usage of the disk and the kernel's tables, as far as it can be read."""
        ...

    def warnings(self) -> list[str]:
        """Return the warnings of `docker info` about missing programs and firewall rules."""
        ...

    def diagnose(self) -> list[Problem]:
        """Run the checks of `hivewire doctor` that need no cluster."""
        ...

    def find_pool_conflicts(self, gateway_pool: IPv4Network) -> Sequence[str]:
        """Describe the rules of other programs that drop the packets of the gateway pool."""
        ...

    def check_network(self, plan: NodePlan, info: ClusterInfo, device: str) -> list[Problem]:
        """Check the host's firewall, routing and names. `device` is the data path's interface."""
        ...

    async def watch_firewall(
        self,
        served: Callable[[], tuple[NodePlan | None, ClusterInfo]],
        device: str,
        board: FaultBoard,
    ) -> None:
        """Keep the firewall's denied ports and dropped connections on `board`, as faults."""
        ...

    def create_runtime(self, images: ClusterImages, mounts: TaskMounts) -> Runtime:
        """Return a runtime, which can adopt the tasks of earlier ones."""
        ...

    def create_data_plane(
        self,
        record: MembershipRecord,
        *,
        on_new_key: Callable[[], None],
        https: Callable[[], Iterable[HttpsInfo]],
        guest_key: Callable[[str], bytes],
    ) -> DataPlane:
        """Return the data plane's components, without starting them.

        Args:
            record: This node's membership.
            on_new_key: Called when `Driver.tunnel_key` has changed.
            https: Returns the cluster's HTTPS hostnames.
            guest_key: Returns the private key of a WireGuard guest's tunnel, given its task ID.
        """
        ...

    async def tear_down(self, grace_s_max: float) -> None:
        """Stop the tasks and remove the networks while no agent runs, and notify no other node.

        Raises:
            DriverError: If some networks could not be removed.
        """
        ...
