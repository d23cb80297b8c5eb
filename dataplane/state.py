"""Derives the desired state of a node's devices and rules from its plan (pure).

`NodeState` describes both the desired and the observed state: `desired_state` builds one from a
plan, a driver reads one from the kernel, and `dataplane.diff` compares the two.

Invariant: DNS records are not part of the state, so plans that differ only in them yield equal
states.
"""

from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from operator import attrgetter

from dataplane.addressing import (
    INGRESS_VNI,
    PROXY_SUBNET,
    Address,
    Prefix,
    gateway_address,
    ingress_address,
    wireguard_address,
)
from dataplane.affinity import score
from dataplane.dual_stack import SubnetPair
from dataplane.egress import EgressPolicy
from dataplane.guests import GuestState
from dataplane.memo import Memo
from dataplane.plan import (
    ETHERNET_MTU,
    IPV6_EXTRA_BYTES,
    NAT_LINK_MTU,
    OVERLAY_MTU,
    VXLAN_BYTES,
    WIREGUARD_OVERHEAD_BYTES,
    EncryptedPeer,
    Network,
    NodePlan,
    Peer,
    Protocol,
    PublishedPort,
    RemoteEndpoint,
    Sandbox,
    Underlay,
    VirtualService,
    WireGuardConfig,
)
from dataplane.policy import BridgePort, Policy, SourceCheck, SourceFilter, with_ipv6

_WIREGUARD_BLOCK_BYTES = 16


def allow_for_padding(mtu: int) -> int:
    """Round an overlay MTU down, so that WireGuard adds no padding to a full-size packet."""
    return mtu - (mtu + VXLAN_BYTES) % _WIREGUARD_BLOCK_BYTES


@dataclass(frozen=True, slots=True)
class Segment:
    """The VXLAN device of one overlay network on this node."""

    vni: int
    mtu: int
    tunnel: Address
    """The source IP address of the VXLAN packets that this device sends.

    It is this node's data-path address. On an encrypted network, it is this node's address inside
    the WireGuard tunnels.
    """
    port: int
    """The VXLAN UDP port, which is the same on every node."""


@dataclass(frozen=True, slots=True)
class NetworkState:
    """The VXLAN device and the remote endpoints of one overlay network on this node."""

    segment: Segment | None
    """The settings of the overlay network's VXLAN device on this node.

    None if the network's namespace and bridge exist but the VXLAN device is missing.
    """
    remotes: frozenset[RemoteEndpoint] = frozenset()
    source_filter: SourceFilter | None = None
    """The bridge's anti-spoofing rules, or None if it has none."""


@dataclass(frozen=True, slots=True)
class Port:
    """The sandbox's end of a veth pair that is attached to an overlay network's bridge."""

    network: str
    address: Address
    prefix_length: int
    mac: str
    mtu: int
    routes: frozenset[IPv4Network] = frozenset()
    """The network's other subnets, which are on the same link."""
    address6: IPv6Interface | None = None
    """The IPv6 address with its prefix length, on a dual-stack network."""
    route_mtu: int = 0
    """See `Base.route_mtu`."""

    @property
    def subnet(self) -> IPv4Network:
        """The subnet of `address`."""
        return IPv4Network((self.address, self.prefix_length), strict=False)

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The interface's addresses in both families."""
        return (self.address,) if self.address6 is None else (self.address, self.address6.ip)


@dataclass(frozen=True, slots=True)
class Uplink:
    """A sandbox's gateway interface: a veth pair to the node that carries the default route."""

    address: Address
    gateway: Address
    """The task's default gateway: the IP address of the host on this interface."""
    mtu: int
    address6: IPv6Address | None = None
    """The IPv6 address, if the task is on a dual-stack network that has external access."""

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The interface's addresses in both families."""
        return (self.address,) if self.address6 is None else (self.address, self.address6)


@dataclass(frozen=True, slots=True)
class EgressState:
    """The egress policy of a sandbox that has an uplink."""

    policy: EgressPolicy
    uplink: int
    """The number of that interface."""
    address: Address
    """The task's IPv4 address on the uplink."""


@dataclass(frozen=True, slots=True)
class OwnAddress:
    """The overlay addresses that a sandbox's default routes have as their source."""

    uplink_number: int
    uplink: Uplink
    address: Address
    address6: IPv6Address | None = None


@dataclass(frozen=True, slots=True)
class SandboxState:
    """The interfaces and the load-balancing rules of one sandbox."""

    interfaces: Mapping[int, Port | Uplink] = field(default_factory=dict)
    """Interfaces by number, where 0 is eth0."""
    services: tuple[VirtualService, ...] | None = None
    """The services whose VIPs are load-balanced by the rules in this task's network namespace.

    None if the rules are missing, or if the rules found in the kernel are not the expected ones.
    """
    policy: Policy | None = None
    guest: GuestState | None = None
    """The sandbox's guest. Always None in a state that was read from the kernel."""
    has_user_namespace: bool = field(default=False, compare=False)
    """See `Sandbox.has_user_namespace`. It applies at creation, and is not read from the kernel."""
    is_writable: bool = field(default=False, compare=False)
    """See `Sandbox.is_writable`. It is not read from the kernel either."""
    egress: EgressState | None = None
    cohort: str = field(default="", compare=False)
    """See `Sandbox.cohort`. It is not read from the kernel."""
    own_address: OwnAddress | None = None
    """None if the default routes have the uplink's addresses as their source."""


@dataclass(frozen=True, slots=True)
class Base:
    """The node-wide network setup: gateway address, ingress VXLAN device and their routes."""

    index: int
    address: Address
    """The node's data-path address."""
    port: int
    mtu: int
    """MTU of an unencrypted VXLAN device, in bytes. It allows for an IPv6 data-path address."""
    pool: IPv4Network
    """The cluster-wide address range for the interfaces that connect tasks to their hosts."""
    is_encrypted: bool = False
    """Whether the ingress network is encrypted."""
    requested_mtu: int | None = None
    """The configured MTU of the ingress network (see `Underlay.ingress_mtu`)."""
    pool6: IPv6Network | None = None
    """The IPv6 counterpart of `pool`, or None if the node routes no IPv6."""
    is_behind_nat: bool = False

    @property
    def vxlan_bytes(self) -> int:
        """The size that VXLAN adds to a packet, including the larger header of IPv6 nodes."""
        return VXLAN_BYTES + (IPV6_EXTRA_BYTES if isinstance(self.address, IPv6Address) else 0)

    @property
    def pools(self) -> SubnetPair | None:
        """The gateway pool in both address families, or None if the node routes no IPv6."""
        return None if self.pool6 is None else SubnetPair(self.pool, self.pool6)

    @property
    def tunnel(self) -> Address:
        """Source address of the ingress VXLAN device's outer packets."""
        return wireguard_address(self.index) if self.is_encrypted else self.address

    @property
    def ipv4_source(self) -> Address:
        """The IPv4 address that this node substitutes for a client's where it needs SNAT."""
        is_usable = not isinstance(self.address, IPv6Address) and self.address not in PROXY_SUBNET
        return self.address if is_usable else gateway_address(self.index, self.pool)

    @property
    def ingress_mtu(self) -> int:
        """MTU of the ingress network and of the sandboxes' uplinks, in bytes."""
        if self.requested_mtu is not None:
            return self.fitting_mtu(self.requested_mtu, is_encrypted=self.is_encrypted)
        return self.mtu - WIREGUARD_OVERHEAD_BYTES if self.is_encrypted else self.mtu

    def fitting_mtu(self, mtu: int, *, is_encrypted: bool) -> int:
        """Return a network's MTU on this node, reduced if the underlay is smaller than Ethernet.

        Both ends of a TCP connection announce their MSS, so the smaller MTU applies without any
        coordination between nodes.
        """
        limit = self.mtu - WIREGUARD_OVERHEAD_BYTES if is_encrypted else self.mtu
        return mtu if self.mtu + self.vxlan_bytes >= ETHERNET_MTU else min(mtu, limit)

    def route_mtu(self, mtu: int, *, is_encrypted: bool) -> int:
        """Return the largest packet to send and announce on an interface, or 0 if its MTU applies.

        The interface still receives larger ones, as established connections need.
        """
        overhead = self.vxlan_bytes + WIREGUARD_OVERHEAD_BYTES
        link_mtu = mtu + overhead
        if self.is_behind_nat and link_mtu <= ETHERNET_MTU:  # jumbo frames are a deliberate choice
            link_mtu = min(link_mtu, NAT_LINK_MTU)
        if not is_encrypted or link_mtu >= ETHERNET_MTU:
            return 0
        return allow_for_padding(link_mtu - overhead)


@dataclass(frozen=True, slots=True)
class EncryptionState:
    """The configuration of this node's WireGuard device, which encrypts overlay traffic.

    The device is in a network namespace of its own that has no other link to the outside, so
    traffic can leave that namespace only encrypted.
    """

    address: Address
    """This node's address inside the tunnels (see `wireguard_address`)."""
    port: int
    """WireGuard's UDP port, which is the same on every node."""
    mtu: int
    vxlan_port: int
    peers: frozenset[EncryptedPeer]
    members: frozenset[tuple[Address, int]]
    """The allowlist for VXLAN traffic that arrives through WireGuard.

    Each entry is the tunnel address of another node, and the VXLAN ID (VNI) of a network on which
    that node may send.
    """
    is_over_ipv6: bool = False
    """Whether the nodes have IPv6 addresses. The traffic inside the tunnels is IPv4 either way."""


@dataclass(frozen=True, slots=True)
class HostForwarding:
    """The IP forwarding settings that the host would have without hivewire.

    hivewire turns on forwarding for all interfaces. Its firewall rules then enforce these original
    settings for all traffic that is not its own.
    """

    is_enabled: bool = False
    exceptions: frozenset[str] = frozenset()
    """Names of the interfaces whose IP forwarding setting is the opposite of `is_enabled`."""


_NO_FORWARDING = HostForwarding()


@dataclass(frozen=True, slots=True)
class IngressRules:
    """All inputs to the node's own firewall and load-balancing rules."""

    base: Base
    peers: frozenset[Peer]
    ports: tuple[PublishedPort, ...]
    vnis: frozenset[int] = frozenset()
    """VXLAN IDs (VNIs) of the unencrypted overlay networks on this node.

    The firewall drops VXLAN packets with these IDs unless they come from a node of the cluster.
    """
    ingress_targets: frozenset[tuple[Address, Protocol, int]] = frozenset()
    """Addresses and ports of local tasks and the HTTPS proxy that other nodes may connect to."""
    link_local_clients: frozenset[Address] = frozenset()
    """Source addresses of this node's tasks that may connect to 169.254.0.0/16 (cloud metadata)."""
    host_forwarding: HostForwarding = _NO_FORWARDING
    host_forwarding6: HostForwarding = _NO_FORWARDING
    proxy_targets: frozenset[tuple[Address, Protocol, int]] = frozenset()
    """Addresses and ports on this node that admit the proxies of this node and of `tls_nodes`."""
    tls_nodes: frozenset[int] = frozenset()
    excluded_nodes: frozenset[int] = frozenset()
    cluster_ports: frozenset[tuple[Protocol, int]] = frozenset()
    node_addresses: frozenset[Address] = frozenset()
    gossip_endpoints: frozenset[tuple[Address, int]] = frozenset()
    needed_ports: frozenset[tuple[Protocol, int]] = frozenset()
    """The ports that the node serves, which source NAT gives only to `port_owners`."""
    shared_ports: frozenset[tuple[Protocol, int]] = frozenset()
    """The `needed_ports` that are kept only from tasks: the host's own UDP and SCTP listeners.

    Docker and podman listen on a port that they publish, and its container may send from it.
    """
    port_owners: frozenset[tuple[Address, Protocol, int]] = frozenset()
    """The local tasks that may send from a published port, in both address families."""
    routed_sources: tuple[Prefix, ...] = ()
    """The source prefixes for which the host has routing rules, the longest first."""
    hidden_clients: frozenset[tuple[Prefix, Address]] = frozenset()
    """The overlay subnets of local backends, each with the backend's IPv4 gateway address.

    A task would send its replies to a client in such a subnet into the overlay network.
    """
    has_firewall: bool = False
    """Whether other programs filter the host's input, so that published ports must ask them."""

    def destinations(self, port: PublishedPort) -> list[tuple[Address, int]]:
        """Return the (address, port) pairs of both families to which a port is translated."""
        found = [(backend.address, backend.port) for backend in port.backends]
        pools = self.base.pools if port.is_dual_stack else None
        return found if pools is None else [*found, *((pools.to_ipv6(a), n) for a, n in found)]


@dataclass(frozen=True, slots=True)
class NodeState:
    """All devices, routes and rules that a driver manages on one node."""

    base: Base | None = None
    peers: frozenset[Peer] = frozenset()
    """The other nodes of the cluster, each with the IP address to send ingress VXLAN packets to."""
    networks: Mapping[str, NetworkState] = field(default_factory=dict)
    sandboxes: Mapping[str, SandboxState] = field(default_factory=dict)
    rules: IngressRules | None = None
    """The inputs to the node's firewall and published-port load-balancing rules.

    In a state that was read from the kernel, None means that the installed rules are missing or are
    not the expected ones.
    """
    encryption: EncryptionState | None = None
    """The WireGuard configuration, or None if there is none."""
    is_observed: bool = False
    """True if this state was read from the kernel instead of computed from the desired
    configuration.

    In that case it is unknown which rules were installed earlier.
    """
    avoided: frozenset[Address] = frozenset()
    """IP addresses of replicas that get no new connections because their node may be down.

    This is `NodePlan.avoided` in both families. It cannot be read back from the kernel.
    """
    keeps_guard: bool = False
    """`NodePlan.keeps_guard`. It is not read back from the kernel."""


def desired_state(
    plan: NodePlan,
    uplink_mtu: int = OVERLAY_MTU,
    memo: Memo | None = None,
    host_forwarding: HostForwarding = _NO_FORWARDING,
    host_forwarding6: HostForwarding = _NO_FORWARDING,
) -> NodeState:
    """Return the devices, routes and rules that the node needs in order to match `plan`.

    Args:
        plan: The node's plan.
        uplink_mtu: MTU in bytes of the uplinks and the ingress VXLAN device, before any encryption
            overhead.
        memo: The results of the previous call. The parts of the state that have not changed are
            the same objects as then, and cost almost nothing here and in `dataplane.diff`.
        host_forwarding: The host's own IPv4 forwarding settings.
        host_forwarding6: The host's own IPv6 forwarding settings.
    """
    memo = memo or Memo()
    return memo.call("", _node_state, memo, plan, uplink_mtu, host_forwarding, host_forwarding6)


def _base(underlay: Underlay, uplink_mtu: int) -> Base:
    return Base(
        underlay.index,
        underlay.address,
        underlay.vxlan_port,
        uplink_mtu,
        underlay.pool,
        underlay.is_ingress_encrypted,
        underlay.ingress_mtu,
        pool6=underlay.pool6,
        is_behind_nat=underlay.is_behind_nat,
    )


def _node_state(
    memo: Memo,
    plan: NodePlan,
    uplink_mtu: int,
    host_forwarding: HostForwarding,
    host_forwarding6: HostForwarding,
) -> NodeState:
    """Derive the state. Each `memo.call` gets only what it depends on, so that most are reused."""
    if plan.underlay is None:
        return NodeState()
    base = memo.call("", _base, plan.underlay, uplink_mtu)
    settings = {network.id: network for network in memo.map("", _settings, plan.networks)}
    sandboxes = _sandbox_states(memo, plan, settings, base)
    networks = _network_states(memo, plan, settings, base)
    rules = replace(
        _ingress_rules(memo, plan, settings, base),
        host_forwarding=host_forwarding,
        host_forwarding6=host_forwarding6,
    )
    members = [
        memo.call(network.id, _members, network.remotes, network.vni)
        for network in plan.networks
        if network.is_encrypted
    ]
    return NodeState(
        base=base,
        peers=memo.call("", _inside_tunnels, rules.peers) if base.is_encrypted else rules.peers,
        networks=networks,
        sandboxes=sandboxes,
        rules=rules,
        encryption=memo.call("", _encryption, plan.encryption, plan.peers, members, base),
        avoided=_avoided(plan, base),
        keeps_guard=plan.keeps_guard,
    )


def _sandbox_states(
    memo: Memo, plan: NodePlan, settings: Mapping[str, Network], base: Base
) -> dict[str, SandboxState]:
    """Return the state of each sandbox. `settings` has each network's result of `_settings`."""
    services = _ServicesByNetworks(plan.networks, memo)
    states: dict[str, SandboxState] = {}
    for sandbox in plan.sandboxes:
        own_networks = {it.network: settings[it.network] for it in sandbox.interfaces}
        # The services change far more often than the rest, so they are added in a second step.
        state = memo.call(sandbox.id, _sandbox, sandbox, own_networks, base)
        states[sandbox.id] = memo.call(sandbox.id, _with_services, state, services.of(sandbox))
    return states


def _network_states(
    memo: Memo, plan: NodePlan, settings: Mapping[str, Network], base: Base
) -> dict[str, NetworkState]:
    """Return the state of each network. `settings` has each network's result of `_settings`."""
    attached: dict[str, list[Sandbox]] = {name: [] for name in settings}
    for sandbox in plan.sandboxes:
        for interface in sandbox.interfaces:
            attached[interface.network].append(sandbox)
    states: dict[str, NetworkState] = {}
    for network in plan.networks:
        name = network.id
        segment = memo.call(name, _segment, settings[name], base)
        remotes = memo.map(name, _in_both_families, network.remotes, network.dual_stack)
        source_filter = memo.call(name, _source_filter, settings[name], attached[name])
        states[name] = memo.call(name, _network, segment, remotes, source_filter)
    return states


def _ingress_rules(
    memo: Memo, plan: NodePlan, settings: Mapping[str, Network], base: Base
) -> IngressRules:
    """Return the inputs to the node's rules, except for the host's forwarding settings."""
    published = [(port.protocol, port.port) for port in plan.ports]
    served_by_cluster = plan.cluster_ports.union(published)
    served_by_host = plan.host_ports - served_by_cluster
    local_backends = [
        backend.address
        for port in plan.ports
        for backend in port.backends
        if backend.node_index == base.index
    ]
    rules = replace(
        memo.call("", _rules, base, plan.peers, plan.sandboxes, plan.proxy_ports),
        ports=tuple(sorted(plan.ports, key=attrgetter("protocol", "port"))),
        vnis=frozenset({network.vni for network in plan.networks if not network.is_encrypted}),
        tls_nodes=plan.tls_nodes,
        excluded_nodes=plan.excluded_nodes,
        cluster_ports=plan.cluster_ports,
        node_addresses=plan.node_addresses,
        gossip_endpoints=plan.gossip_endpoints,
        needed_ports=served_by_cluster | plan.host_ports,
        shared_ports=frozenset(
            (protocol, number) for protocol, number in served_by_host if protocol != Protocol.TCP
        ),
        hidden_clients=memo.call("", _hidden_clients, plan.sandboxes, settings, local_backends),
    )
    return replace(rules, port_owners=_port_owners(rules, plan.host_ports | plan.cluster_ports))


def _port_owners(
    rules: IngressRules, reserved: frozenset[tuple[Protocol, int]]
) -> frozenset[tuple[Address, Protocol, int]]:
    """Return the tasks that get all of a port's traffic anyway, and listen on the same number.

    Peers of a VPN or SIP server expect it to send from its port. TCP servers have no such need.
    """
    owners: set[tuple[Address, Protocol, int]] = set()
    for port in rules.ports:
        # A task that sends from a port also receives the replies, so it must not share the port
        # with the host, the cluster or another backend.
        if port.protocol is Protocol.TCP or (port.protocol, port.port) in reserved:
            continue
        if len(port.backends) != 1:
            continue
        (backend,) = port.backends
        if backend.node_index == rules.base.index and backend.port == port.port:
            for address, target in rules.destinations(port):
                owners.add((address, port.protocol, target))
    return frozenset(owners)


def _hidden_clients(
    sandboxes: Iterable[Sandbox], networks: Mapping[str, Network], backends: Iterable[Address]
) -> frozenset[tuple[Prefix, Address]]:
    """Return `IngressRules.hidden_clients`, given the addresses of the local backends."""
    published = set(backends)  # includes the ports in host mode
    found: set[tuple[Prefix, Address]] = set()
    for sandbox in sandboxes:
        address = sandbox.gateway_address
        has_clients = sandbox.ingress_ports or sandbox.backend_ports or address in published
        if address is None or not has_clients:
            continue
        for interface in sandbox.interfaces:
            network = networks[interface.network]
            found.update((subnet.prefix, address) for subnet in network.subnets)
            if network.subnet6:
                found.add((network.subnet6, address))
    return frozenset(found)


def _settings(network: Network) -> Network:
    """Return a network without the fields that change whenever one of its tasks does."""
    return replace(network, remotes=(), services=(), names=(), pointers=(), ipv4_only=frozenset())


def _rules(
    base: Base,
    peers: Iterable[Peer],
    sandboxes: Iterable[Sandbox],
    proxy_ports: Iterable[tuple[Protocol, int]],
) -> IngressRules:
    """Return the part of the rules that describes other nodes and local tasks."""
    routed = {it.gateway_address: it for it in sandboxes if it.gateway_address is not None}
    proxy_address = ingress_address(base.index, base.pool)
    proxy = {(proxy_address, *port) for port in proxy_ports}
    published: set[tuple[Address, Protocol, int]] = set()
    backends: set[tuple[Address, Protocol, int]] = set()
    link_local_clients: set[Address] = set()
    for address, sandbox in routed.items():
        published |= {(address, *port) for port in sandbox.ingress_ports}
        backends |= {(address, *port) for port in sandbox.backend_ports}
        if sandbox.allows_link_local:
            link_local_clients.add(address)
    return IngressRules(
        base=base,
        peers=frozenset(peer for peer in peers if peer.index != base.index),
        ports=(),
        ingress_targets=frozenset(published | proxy),
        link_local_clients=frozenset(link_local_clients),
        proxy_targets=frozenset(backends | proxy),
    )


def _sandbox(sandbox: Sandbox, networks: Mapping[str, Network], base: Base) -> SandboxState:
    """Return a sandbox's state without its services."""
    interfaces = _interfaces(sandbox, networks, base)
    return SandboxState(
        interfaces=interfaces,
        services=None,
        policy=_policy(sandbox, networks),
        guest=_guest(sandbox, networks, base),
        has_user_namespace=sandbox.has_user_namespace,
        is_writable=sandbox.is_writable,
        egress=_egress(sandbox),
        cohort=sandbox.cohort,
        own_address=_own_address(sandbox, interfaces),
    )


def _own_address(sandbox: Sandbox, interfaces: Mapping[int, Port | Uplink]) -> OwnAddress | None:
    """Return the task's first overlay address of each family, unless it does its own routing."""
    number = sandbox.interface_numbers[-1]
    uplink = interfaces.get(number)
    ports = [it for it in interfaces.values() if isinstance(it, Port)]
    if not isinstance(uplink, Uplink) or not ports or sandbox.is_writable or sandbox.guest:
        return None
    addresses6 = (it.address6.ip for it in ports if it.address6 and uplink.address6)
    return OwnAddress(number, uplink, ports[0].address, next(addresses6, None))


def _egress(sandbox: Sandbox) -> EgressState | None:
    if sandbox.egress is None or sandbox.gateway_address is None:
        return None
    return EgressState(sandbox.egress, sandbox.interface_numbers[-1], sandbox.gateway_address)


def _with_services(state: SandboxState, services: tuple[VirtualService, ...]) -> SandboxState:
    return replace(state, services=services)


def _dual_stack(sandbox: Sandbox, network: Network) -> SubnetPair | None:
    """Return the subnets if the sandbox has an IPv6 address in the network."""
    return network.dual_stack if sandbox.has_ipv6 else None


def _policy(sandbox: Sandbox, networks: Mapping[str, Network]) -> Policy | None:
    """Return the sandbox's policy, extended to the IPv6 addresses of its callers."""
    pairs = [_dual_stack(sandbox, networks[it.network]) for it in sandbox.interfaces]
    if sandbox.policy is None or not any(pairs):
        return sandbox.policy
    callers = zip(sandbox.policy.callers, pairs, strict=True)
    return replace(sandbox.policy, callers=tuple(with_ipv6(it, pair) for it, pair in callers))


def _avoided(plan: NodePlan, base: Base) -> frozenset[Address]:
    """Return the avoided addresses with their IPv6 counterparts."""
    counterparts: list[Address] = []
    for pair in (base.pools, *(network.dual_stack for network in plan.networks)):
        if pair is not None:
            counterparts += (pair.to_ipv6(it) for it in plan.avoided if it in pair.ipv4)
    return plan.avoided.union(counterparts)


def _inside_tunnels(peers: Iterable[Peer]) -> frozenset[Peer]:
    return frozenset(Peer(peer.index, wireguard_address(peer.index)) for peer in peers)


def _members(remotes: Iterable[RemoteEndpoint], vni: int) -> set[tuple[Address, int]]:
    return {(remote.tunnel, vni) for remote in remotes}


def _encryption(
    config: WireGuardConfig | None,
    peers: Iterable[Peer],
    by_network: Iterable[set[tuple[Address, int]]],
    base: Base,
) -> EncryptionState | None:
    if config is None:
        return None
    members = set[tuple[Address, int]]().union(*by_network)
    if base.is_encrypted:
        members |= {(peer.address, INGRESS_VNI) for peer in _inside_tunnels(peers)}
    return EncryptionState(
        address=wireguard_address(base.index),
        port=config.port,
        mtu=base.mtu + VXLAN_BYTES - WIREGUARD_OVERHEAD_BYTES,
        vxlan_port=base.port,
        peers=frozenset(config.peers),
        members=frozenset(members),
        is_over_ipv6=isinstance(base.address, IPv6Address),
    )


def _segment(network: Network, base: Base) -> Segment:
    tunnel = wireguard_address(base.index) if network.is_encrypted else base.address
    return Segment(network.vni, _network_mtu(network, base), tunnel, base.port)


class _ServicesByNetworks:
    """Collects the services of a sandbox's networks, once per combination of networks.

    A sandbox is a single client, so a sticky service is reduced to the one backend that it uses.
    """

    def __init__(self, networks: Iterable[Network], memo: Memo) -> None:
        self._networks = {network.id: network for network in networks}
        self._memo = memo
        self._known: dict[object, tuple[VirtualService, ...]] = {}
        self._sticky = {
            key: [it for it in network.services if it.balancing.is_sticky and it.backends]
            for key, network in self._networks.items()
        }

    def of(self, sandbox: Sandbox) -> tuple[VirtualService, ...]:
        """Return the services that the sandbox can reach by VIP."""
        networks = tuple([interface.network for interface in sandbox.interfaces])
        chosen = {
            service.vip: min(service.backends, key=partial(score, int(interface.address)))
            for interface in sandbox.interfaces
            for service in self._sticky[interface.network]
        }
        # Sandboxes with the same key share one tuple, whose rules are then rendered only once.
        key = (networks, sandbox.has_ipv6, *chosen.values())
        if key not in self._known:
            self._known[key] = self._collect(key, sandbox, chosen)
        return self._known[key]

    def _collect(
        self, key: Hashable, sandbox: Sandbox, chosen: Mapping[Address, Address]
    ) -> tuple[VirtualService, ...]:
        """Return the IPv4 services, and then their IPv6 twins. `chosen` has the sticky backends."""
        networks = [self._networks[interface.network] for interface in sandbox.interfaces]
        services = [
            replace(service, backends=(chosen[service.vip],))
            if service.balancing.is_sticky and service.backends
            else service
            for network in networks
            for service in network.services
        ]
        twins: list[VirtualService] = []
        for network in networks:
            if pair := _dual_stack(sandbox, network):
                twins += filter(None, self._memo.map((key, pair), _twin, services, pair))
        return self._memo.call(key, tuple, services + twins)


def _twin(service: VirtualService, pair: SubnetPair) -> VirtualService | None:
    """Return a service's IPv6 counterpart, or None if it belongs to another network."""
    return service.to_ipv6(pair) if service.vip in pair.ipv4 else None


def _source_filter(network: Network, sandboxes: Iterable[Sandbox]) -> SourceFilter | None:
    """Return the addresses that each port of a network's bridge may use, if any is checked."""
    ports: set[BridgePort] = set()
    for sandbox in sandboxes:
        pair = _dual_stack(sandbox, network)
        # The last number is that of the uplink, which is on no bridge.
        for number, interface in zip(sandbox.interface_numbers, sandbox.interfaces, strict=False):
            if interface.network != network.id:
                continue
            address = interface.address
            addresses = (address,) if pair is None else (address, pair.to_ipv6(address))
            check = interface.source_check
            ports.add(BridgePort(sandbox.id, number, interface.mac, addresses, check))
    is_any_checked = any(port.check is not SourceCheck.OFF for port in ports)
    return SourceFilter(frozenset(ports)) if is_any_checked else None


def _in_both_families(remote: RemoteEndpoint, pair: SubnetPair | None) -> set[RemoteEndpoint]:
    twins = () if pair is None else (replace(remote, address=pair.to_ipv6(remote.address)),)
    return {remote, *twins}


def _network(
    segment: Segment, remotes: Iterable[set[RemoteEndpoint]], source_filter: SourceFilter | None
) -> NetworkState:
    # A union of sets does not hash their elements again.
    return NetworkState(segment, frozenset[RemoteEndpoint]().union(*remotes), source_filter)


def _network_mtu(network: Network, base: Base) -> int:
    return base.fitting_mtu(network.mtu, is_encrypted=network.is_encrypted)


def _guest(sandbox: Sandbox, networks: Mapping[str, Network], base: Base) -> GuestState | None:
    if sandbox.guest is None:
        return None
    (interface,) = sandbox.interfaces
    network = networks[interface.network]
    own = network.subnet_of(interface.address) or network.subnets[0]
    return GuestState(
        guest=sandbox.guest,
        address=interface.address,
        subnet=own.prefix,
        gateway=own.gateway,
        mtu=_network_mtu(network, base),
        domain=network.name.lower(),
        uplink=sandbox.gateway_address,
        other_subnets=tuple(it.prefix for it in network.subnets if it != own),
    )


def _interfaces(
    sandbox: Sandbox, networks: Mapping[str, Network], base: Base
) -> dict[int, Port | Uplink]:
    found: dict[int, Port | Uplink] = {}
    *numbers, uplink_number = sandbox.interface_numbers
    for number, interface in zip(numbers, sandbox.interfaces, strict=True):
        network = networks[interface.network]
        own = (network.subnet_of(interface.address) or network.subnets[0]).prefix
        pair = _dual_stack(sandbox, network)
        mtu = _network_mtu(network, base)
        found[number] = Port(
            network.id,
            interface.address,
            own.prefixlen,
            interface.mac,
            mtu,
            routes=frozenset(subnet.prefix for subnet in network.subnets) - {own},
            address6=None if pair is None else pair.interface(interface.address),
            route_mtu=base.route_mtu(mtu, is_encrypted=network.is_encrypted),
        )
    if sandbox.gateway_address is not None:
        gateway = gateway_address(base.index, base.pool)
        attached = (networks[interface.network] for interface in sandbox.interfaces)
        pools = (
            base.pools
            if any(_dual_stack(sandbox, n) and not n.internal for n in attached)
            else None
        )
        found[uplink_number] = Uplink(
            sandbox.gateway_address,
            gateway,
            base.ingress_mtu,
            None if pools is None else pools.to_ipv6(sandbox.gateway_address),
        )
    return found
