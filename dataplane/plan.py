"""The desired state of one node's data plane, as immutable values (pure).

The planner builds a `NodePlan` and a driver applies it. The DNS server answers from the same plan,
so names and addresses are always consistent.

Invariant: a plan is complete. Anything that it does not list must not exist on the node.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Network

from dataplane.addressing import GATEWAY_POOL, Address

VXLAN_PORT = 4789
"""Default UDP port for VXLAN (RFC 7348)."""
OVERLAY_MTU = 1450
"""Default overlay MTU in bytes: Ethernet's 1500 minus 50 for VXLAN over IPv4 (RFC 7348)."""
WIREGUARD_OVERHEAD_BYTES = 60
"""Size that WireGuard over IPv4 adds to each packet: 20 for IP, 8 for UDP and 32 of its own."""


class Protocol(StrEnum):
    """Transport protocol of a published port."""

    TCP = "tcp"
    UDP = "udp"


@dataclass(frozen=True, slots=True)
class Underlay:
    """This node's identity and addressing on the network that connects the cluster's nodes."""

    index: int
    """The node's number in the cluster, from 1 to 4094. The managers allocate it and do not reuse
    it while the node exists. It determines the node's gateway subnet and MAC address (see
    `dataplane.addressing`).
    """
    address: Address
    """The data-path address, which is the source of all packets that this node encapsulates."""
    vxlan_port: int = VXLAN_PORT
    pool: IPv4Network = GATEWAY_POOL
    """The cluster's gateway pool, the same on every node."""
    is_ingress_encrypted: bool = False
    """Whether ingress traffic between nodes uses the WireGuard tunnels. Requires
    `NodePlan.encryption`.
    """


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node with which this node may exchange ingress traffic."""

    index: int
    address: Address
    """The peer's data-path address."""


@dataclass(frozen=True, slots=True)
class EncryptedPeer:
    """Another node to which this node has a WireGuard tunnel."""

    index: int
    address: Address
    """The peer's data-path address."""
    key: bytes
    """The peer's 32-byte WireGuard public key."""


@dataclass(frozen=True, slots=True)
class WireGuardConfig:
    """This node's WireGuard tunnels, one to each node that has published its public key."""

    port: int
    """WireGuard's UDP port, which is the same on every node."""
    peers: tuple[EncryptedPeer, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoteEndpoint:
    """The overlay network interface of a task that runs on another node."""

    address: Address
    mac: str
    tunnel: Address
    """VXLAN destination: the node's data-path address, or its `wireguard_address` if the network is
    encrypted.
    """


@dataclass(frozen=True, slots=True)
class Name:
    """A DNS name in one overlay network, and the addresses that it resolves to."""

    name: str
    """The name in lowercase, without the network suffix, such as `web`, `tasks.web` or `web.1.abc`.
    """
    addresses: tuple[Address, ...]
    is_standalone: bool = False
    """Whether it names standalone containers; any matching name of a service takes precedence."""
    starting: tuple[Address, ...] = ()
    """Addresses of tasks with this name that are not serving yet. They are returned only to those
    tasks.
    """


@dataclass(frozen=True, slots=True)
class Pointer:
    """A reverse DNS (PTR) record."""

    address: Address
    name: str
    """The name that the address resolves to, in the form `TASK.NETWORK`."""


@dataclass(frozen=True, slots=True)
class VirtualService:
    """A service's VIP and the endpoints that it is load-balanced to, round-robin on all ports."""

    vip: Address
    backends: tuple[Address, ...]
    """Endpoint addresses in sorted order, excluding those that are draining or unhealthy."""


@dataclass(frozen=True, slots=True)
class Network:
    """An overlay network to which at least one sandbox on this node is attached."""

    id: str
    name: str
    vni: int
    subnet: IPv4Network
    gateway: Address
    """The subnet's reserved gateway address. No task gets it, and the bridge has no address."""
    remotes: tuple[RemoteEndpoint, ...] = ()
    services: tuple[VirtualService, ...] = ()
    names: tuple[Name, ...] = ()
    pointers: tuple[Pointer, ...] = ()
    mtu: int = OVERLAY_MTU
    internal: bool = False
    """Whether the network is internal. A sandbox with only internal networks has no gateway
    interface.
    """
    is_encrypted: bool = False
    """Whether traffic to other nodes can use only the WireGuard tunnels. Requires
    `NodePlan.encryption`.
    """


@dataclass(frozen=True, slots=True)
class Interface:
    """A sandbox's network interface in one overlay network."""

    network: str
    """ID of a `Network` in the same plan."""
    address: Address
    mac: str


@dataclass(frozen=True, slots=True)
class Sandbox:
    """The network namespace of one task."""

    id: str
    """The task's ID."""
    interfaces: tuple[Interface, ...] = ()
    """The overlay interfaces, in the order eth0, eth1 and so on."""
    gateway_address: Address | None = None
    """The sandbox's address in this node's gateway subnet, used for the default route and for
    ingress. None if the sandbox has no gateway interface.
    """
    resolvers: tuple[Address, ...] = ()
    """Upstream DNS servers for names outside the cluster. If empty, the host's resolvers are used.
    """
    ingress_ports: frozenset[tuple[Protocol, int]] = frozenset()
    """The only ports of `gateway_address` that other nodes may connect to."""
    allows_link_local: bool = False
    """Whether the task may connect to 169.254.0.0/16, where clouds serve instance metadata."""


@dataclass(frozen=True, slots=True)
class IngressBackend:
    """One replica behind a published port."""

    node_index: int
    address: Address
    """The replica's gateway address on the node that runs it."""
    port: int
    """Target port in the sandbox."""


@dataclass(frozen=True, slots=True)
class PublishedPort:
    """A service's published port on this node, with the replicas behind it."""

    protocol: Protocol
    port: int
    backends: tuple[IngressBackend, ...]
    """Replicas in sorted order. If there are none, connections are refused."""


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The complete desired state of one node's networks, sandboxes and published ports."""

    underlay: Underlay | None = None
    """None until the node has joined a cluster. All other fields are empty in that case."""
    peers: tuple[Peer, ...] = ()
    networks: tuple[Network, ...] = ()
    sandboxes: tuple[Sandbox, ...] = ()
    ports: tuple[PublishedPort, ...] = ()
    encryption: WireGuardConfig | None = None
    """The WireGuard configuration, or None if the cluster has no encrypted network."""
    proxy_ports: frozenset[tuple[Protocol, int]] = frozenset()
    """The only ports of this node's own ingress address that other nodes may connect to."""
    avoided: frozenset[Address] = frozenset()
    """Overlay and gateway addresses of the replicas that are not backends only because their node
    is suspected. Unlike draining replicas, they keep their UDP flows."""
