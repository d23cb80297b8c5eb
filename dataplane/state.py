"""Derives a node's wanted state from its plan: networks, sandboxes and ingress (pure).

A `NodeState` is the vocabulary that the wanted and the found state of a node share: `desired_state`
makes one from a plan, a driver reads one back from the kernel, `dataplane.diff` compares the two.
DNS names are left out: no device carries them.

Invariant: two plans that differ only in what a driver doesn't hold (names, pointers) have equal
states.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network

from dataplane.addressing import (
    INGRESS_VNI,
    Address,
    gateway_address,
    ingress_address,
    wireguard_address,
)
from dataplane.plan import (
    OVERLAY_MTU,
    WIREGUARD_OVERHEAD_BYTES,
    EncryptedPeer,
    Network,
    NodePlan,
    Peer,
    Protocol,
    PublishedPort,
    RemoteEndpoint,
    Sandbox,
    VirtualService,
)

VXLAN_BYTES = 50
"""What a tunnel over IPv4 adds to each frame's payload (RFC 7348)."""


@dataclass(frozen=True, slots=True)
class Segment:
    """The tunnel device of one network on this node."""

    vni: int
    mtu: int
    tunnel: Address
    """Source of what it encapsulates: this node's data-path address, or its sealed one."""
    port: int
    """UDP port of the tunnel, here and on every peer."""


@dataclass(frozen=True, slots=True)
class NetworkState:
    """One network as this node holds it."""

    segment: Segment | None
    """None: the namespace and bridge are there, the tunnel is not."""
    remotes: frozenset[RemoteEndpoint] = frozenset()


@dataclass(frozen=True, slots=True)
class Port:
    """One end of a virtual cable, in a sandbox; the other is in a network's bridge."""

    network: str
    address: Address
    prefix_length: int
    mac: str
    mtu: int


@dataclass(frozen=True, slots=True)
class Uplink:
    """A sandbox's way out of the overlay: a cable to the node, with the default route."""

    address: Address
    gateway: Address
    """The node's own address in its gateway subnet."""
    mtu: int


@dataclass(frozen=True, slots=True)
class SandboxState:
    """One sandbox as this node holds it."""

    interfaces: Mapping[int, Port | Uplink] = field(default_factory=dict[int, Port | Uplink])
    """By number: 0 is eth0. The uplink, if any, is the last one."""
    services: tuple[VirtualService, ...] | None = None
    """None: there are no rules, or others than wanted, and what they are is not known."""


@dataclass(frozen=True, slots=True)
class Base:
    """This node's gateway address, its device on the ingress network and their routing."""

    index: int
    address: Address
    """Data-path address."""
    port: int
    mtu: int
    """Bytes that a clear tunnel carries."""
    pool: IPv4Network
    """The cluster's gateway pool."""
    is_encrypted: bool = False
    """Whether the ingress network is."""

    @property
    def tunnel(self) -> Address:
        """Source of what the ingress network's device encapsulates."""
        return wireguard_address(self.index) if self.is_encrypted else self.address

    @property
    def ingress_mtu(self) -> int:
        """Bytes that the ingress network carries, and so the sandboxes' uplinks."""
        return self.mtu - WIREGUARD_OVERHEAD_BYTES if self.is_encrypted else self.mtu


@dataclass(frozen=True, slots=True)
class EncryptionState:
    """This node's end of the encrypted tunnels, in a namespace that has no other way out or in."""

    address: Address
    """This node's in there (`wireguard_address`)."""
    port: int
    """UDP port, on the node itself and on every peer."""
    mtu: int
    vxlan_port: int
    peers: frozenset[EncryptedPeer]
    members: frozenset[tuple[Address, int]]
    """Sealed address of a node, and VNI of a network that it may send to."""


@dataclass(frozen=True, slots=True)
class HostForwarding:
    """The interfaces from which the host forwards packets for its own purposes."""

    is_enabled: bool = False
    exceptions: frozenset[str] = frozenset()
    """Names of the interfaces that have the opposite setting."""


_NO_FORWARDING = HostForwarding()


@dataclass(frozen=True, slots=True)
class IngressRules:
    """Everything that the node's own firewall rules depend on."""

    base: Base
    peers: frozenset[Peer]
    ports: tuple[PublishedPort, ...]
    vnis: frozenset[int] = frozenset()
    """Of the networks on this node, which only other nodes may send to."""
    ingress_targets: frozenset[tuple[Address, Protocol, int]] = frozenset()
    """Addresses and ports of local tasks and the TLS proxy that other nodes may connect to."""
    link_local_clients: frozenset[Address] = frozenset()
    """Gateway addresses of the local tasks that may connect to link-local addresses."""
    host_forwarding: HostForwarding = _NO_FORWARDING


@dataclass(frozen=True, slots=True)
class NodeState:
    """All that a driver holds on a node."""

    base: Base | None = None
    peers: frozenset[Peer] = frozenset()
    """With the addresses that the ingress network's device sends to."""
    networks: Mapping[str, NetworkState] = field(default_factory=dict[str, NetworkState])
    sandboxes: Mapping[str, SandboxState] = field(default_factory=dict[str, SandboxState])
    rules: IngressRules | None = None
    """As found: None when there are none, or others than wanted."""
    encryption: EncryptionState | None = None
    """The same."""
    is_observed: bool = False
    """Read back from the kernel: what was there before is not known."""
    avoided: frozenset[Address] = frozenset()
    """See `NodePlan.avoided`. The kernel does not store it."""


def desired_state(
    plan: NodePlan,
    uplink_mtu: int = OVERLAY_MTU,
    previous: NodeState | None = None,
    host_forwarding: HostForwarding = _NO_FORWARDING,
) -> NodeState:
    """Return what the node must hold to match `plan`.

    uplink_mtu: MTU in bytes of the uplinks and the ingress tunnel. previous: a state whose equal
    parts are shared, so that comparing the two is quick. host_forwarding: the host's own settings.
    """
    underlay = plan.underlay
    if underlay is None:
        return NodeState()
    base = Base(
        underlay.index,
        underlay.address,
        underlay.vxlan_port,
        uplink_mtu,
        underlay.pool,
        underlay.is_ingress_encrypted,
    )
    networks = {network.id: network for network in plan.networks}
    known = NodeState() if previous is None else previous
    services = _ServicesByNetworks(networks, known)
    peers = frozenset(peer for peer in plan.peers if peer.index != underlay.index)
    routed = {s.gateway_address: s for s in plan.sandboxes if s.gateway_address is not None}
    return NodeState(
        base=base,
        peers=_inside_tunnels(peers) if base.is_encrypted else peers,
        networks={
            network.id: NetworkState(
                _segment(network, base),
                _shared_remotes(network, known),
            )
            for network in plan.networks
        },
        sandboxes={
            sandbox.id: SandboxState(_interfaces(sandbox, networks, base), services.of(sandbox))
            for sandbox in plan.sandboxes
        },
        rules=IngressRules(
            base,
            peers,
            tuple(sorted(plan.ports, key=lambda port: (port.protocol, port.port))),
            frozenset(network.vni for network in plan.networks if not network.is_encrypted),
            frozenset((a, *port) for a, sandbox in routed.items() for port in sandbox.ingress_ports)
            | {(ingress_address(base.index, base.pool), *port) for port in plan.proxy_ports},
            frozenset(a for a, sandbox in routed.items() if sandbox.allows_link_local),
            host_forwarding,
        ),
        encryption=_encryption(plan, base),
        avoided=plan.avoided,
    )


def _inside_tunnels(peers: Iterable[Peer]) -> frozenset[Peer]:
    return frozenset(Peer(peer.index, wireguard_address(peer.index)) for peer in peers)


def _encryption(plan: NodePlan, base: Base) -> EncryptionState | None:
    if plan.encryption is None:
        return None
    members = {
        (remote.tunnel, network.vni)
        for network in plan.networks
        if network.is_encrypted
        for remote in network.remotes
    }
    if base.is_encrypted:
        members |= {(peer.address, INGRESS_VNI) for peer in _inside_tunnels(plan.peers)}
    return EncryptionState(
        address=wireguard_address(base.index),
        port=plan.encryption.port,
        mtu=base.mtu + VXLAN_BYTES - WIREGUARD_OVERHEAD_BYTES,
        vxlan_port=base.port,
        peers=frozenset(plan.encryption.peers),
        members=frozenset(members),
    )


def _segment(network: Network, base: Base) -> Segment:
    tunnel = wireguard_address(base.index) if network.is_encrypted else base.address
    return Segment(network.vni, _network_mtu(network, base), tunnel, base.port)


class _ServicesByNetworks:
    """Joins the services of a sandbox's networks, once for all sandboxes on the same ones."""

    def __init__(self, networks: Mapping[str, Network], previous: NodeState) -> None:
        self._networks = networks
        self._previous = previous.sandboxes
        self._known: dict[tuple[str, ...], tuple[VirtualService, ...]] = {}

    def of(self, sandbox: Sandbox) -> tuple[VirtualService, ...]:
        """Return the services that `sandbox` may reach by virtual address."""
        key = tuple(interface.network for interface in sandbox.interfaces)
        if key not in self._known:
            services = tuple(
                service for network in key for service in self._networks[network].services
            )
            before = self._previous.get(sandbox.id)
            is_equal = before is not None and before.services == services
            self._known[key] = (before.services or ()) if before and is_equal else services
        return self._known[key]


def _shared_remotes(network: Network, previous: NodeState) -> frozenset[RemoteEndpoint]:
    remotes = frozenset(network.remotes)
    before = previous.networks.get(network.id)
    return before.remotes if before is not None and before.remotes == remotes else remotes


def _network_mtu(network: Network, base: Base) -> int:
    """Return the network's MTU on this node: less than elsewhere if the underlay carries less here.

    Each end of a TCP connection tells the other what it can receive, so the lowest MTU of the pair
    is kept without any exchange between nodes.
    """
    limit = base.mtu - WIREGUARD_OVERHEAD_BYTES if network.is_encrypted else base.mtu
    return network.mtu if base.mtu >= OVERLAY_MTU else min(network.mtu, limit)


def _interfaces(
    sandbox: Sandbox, networks: Mapping[str, Network], base: Base
) -> dict[int, Port | Uplink]:
    found: dict[int, Port | Uplink] = {}
    for number, interface in enumerate(sandbox.interfaces):
        network = networks[interface.network]
        prefix_length = network.subnet.prefixlen
        found[number] = Port(
            network.id, interface.address, prefix_length, interface.mac, _network_mtu(network, base)
        )
    if sandbox.gateway_address is not None:
        gateway = gateway_address(base.index, base.pool)
        found[len(sandbox.interfaces)] = Uplink(sandbox.gateway_address, gateway, base.ingress_mtu)
    return found
