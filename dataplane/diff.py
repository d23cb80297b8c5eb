"""Compares two states of a node and returns the operations between them, in order (pure).

`operations(found, wanted)` first makes room where something new needs what something old holds,
then makes what is missing, then turns rules over to it, then forgets the flows of what went away
(`FlushRemovedBackends` and `FlushUnbalanced` may come later), and only then removes. So a backend exists
before the first rule names it and is out of every rule before it goes.

Invariants: `operations(s, s) == ()`; every operation may be performed again, and over what an
interrupted performance left.
"""

from __future__ import annotations

from dataclasses import dataclass

from dataplane.addressing import Address
from dataplane.plan import Peer, Protocol, RemoteEndpoint, VirtualService
from dataplane.state import (
    Base,
    EncryptionState,
    IngressRules,
    NetworkState,
    NodeState,
    Port,
    SandboxState,
    Segment,
    Uplink,
)


@dataclass(frozen=True, slots=True)
class CreateBase:
    """Make the gateway device, the ingress tunnel device and their routing."""

    base: Base


@dataclass(frozen=True, slots=True)
class RemoveBase:
    """Remove what `CreateBase` and `SetRules` made."""


@dataclass(frozen=True, slots=True)
class AddPeers:
    """Make nodes reachable through the ingress tunnel, or follow them to another address."""

    base: Base
    peers: tuple[Peer, ...]


@dataclass(frozen=True, slots=True)
class DropPeers:
    """Reset the connections to peers and undo `AddPeers`; a peer that only moved is not dropped."""

    base: Base
    peers: tuple[Peer, ...]


@dataclass(frozen=True, slots=True)
class SetEncryption:
    """Make this node's end of the encrypted tunnels as wanted; its key stays, if it has one."""

    before: EncryptionState | None
    """None: unknown, or there is none."""
    after: EncryptionState


@dataclass(frozen=True, slots=True)
class RemoveEncryption:
    """Undo `SetEncryption`."""


@dataclass(frozen=True, slots=True)
class CreateNetwork:
    """Make a network's namespace and bridge."""

    network: str


@dataclass(frozen=True, slots=True)
class SetSegment:
    """Make, or replace, a network's tunnel device; it starts without remotes."""

    network: str
    segment: Segment


@dataclass(frozen=True, slots=True)
class RemoveNetwork:
    """Remove a network's namespace with everything in it."""

    network: str


@dataclass(frozen=True, slots=True)
class AddRemotes:
    """Make endpoints on other nodes reachable, or follow them to another node."""

    network: str
    remotes: tuple[RemoteEndpoint, ...]


@dataclass(frozen=True, slots=True)
class DropRemotes:
    """Forget addresses and MACs of endpoints on other nodes."""

    network: str
    addresses: tuple[Address, ...]
    macs: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class CreateSandbox:
    """Make a sandbox's namespace, with loopback only."""

    sandbox: str


@dataclass(frozen=True, slots=True)
class Attach:
    """Make, or replace, one interface of a sandbox."""

    sandbox: str
    number: int
    interface: Port | Uplink


@dataclass(frozen=True, slots=True)
class Detach:
    """Remove one interface of a sandbox."""

    sandbox: str
    number: int


@dataclass(frozen=True, slots=True)
class RemoveSandboxes:
    """Unplug sandboxes and forget their namespaces, which end with their last processes."""

    sandboxes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SetServices:
    """Make a sandbox's virtual addresses balance as wanted."""

    sandbox: str
    before: tuple[VirtualService, ...] | None
    """None: unknown, replace everything."""
    after: tuple[VirtualService, ...]
    is_new: bool
    """Nothing was balanced in the sandbox so far."""


@dataclass(frozen=True, slots=True)
class SetRules:
    """Make the node's ports balance as wanted."""

    before: IngressRules | None
    """None: unknown, replace everything."""
    after: IngressRules
    is_new: bool
    """Nothing was balanced on the node so far."""


@dataclass(frozen=True, slots=True)
class Flow:
    """A set of tracked connections: those that were balanced to one backend."""

    backend: Address
    vip: Address | None = None
    """None: whatever address the client asked for."""
    protocol: Protocol | None = None
    """None: all."""
    port: int | None = None
    """Port of the backend; None: all. Needs `protocol`."""


@dataclass(frozen=True, slots=True)
class FlushFlows:
    """Let the next packet of these connections be balanced anew."""

    sandbox: str | None
    """Where they are tracked; None: on the node itself."""
    flows: tuple[Flow, ...]


@dataclass(frozen=True, slots=True)
class FlushRemovedBackends:
    """Reset a sandbox's connections to endpoints that are gone.

    There is no hurry, it may come after all else: where an endpoint's task ended, not its node,
    the task's own kernel has closed them.
    """

    sandbox: str
    flows: tuple[Flow, ...]


@dataclass(frozen=True, slots=True)
class FlushUnbalanced:
    """Let datagrams be balanced whose flows began while there was no backend, or no rule yet.

    Whoever goes on sending would keep such a flow for ever. There is no need to wait for it.
    """

    sandbox: str | None
    """Where they are tracked; None: on the node itself."""
    vips: frozenset[Address] = frozenset()
    """Virtual addresses that a sandbox can reach now."""
    ports: frozenset[int] = frozenset()
    """UDP ports that the node answers on now."""


Operation = (
    CreateBase
    | RemoveBase
    | AddPeers
    | DropPeers
    | SetEncryption
    | RemoveEncryption
    | CreateNetwork
    | SetSegment
    | RemoveNetwork
    | AddRemotes
    | DropRemotes
    | CreateSandbox
    | Attach
    | Detach
    | RemoveSandboxes
    | SetServices
    | SetRules
    | FlushFlows
    | FlushRemovedBackends
    | FlushUnbalanced
)


def operations(found: NodeState, desired: NodeState) -> tuple[Operation, ...]:
    """Return what leads from `found` to `desired`, in order."""
    early, late = _removals(found, desired)
    return (
        *early,
        *_encryption(found, desired),
        *_base(found, desired),
        *_networks(found, desired),
        *_sandboxes(found, desired),
        *_services(found, desired),
        *_rules(found, desired),
        *_flows(found, desired),
        *late,
    )


def _base(found: NodeState, desired: NodeState) -> list[Operation]:
    if desired.base is None:
        return []
    made: list[Operation] = []
    known = found.peers
    if found.base != desired.base:
        made.append(CreateBase(desired.base))
        known = frozenset[Peer]()
    if missing := desired.peers - known:
        made.append(AddPeers(desired.base, tuple(sorted(missing, key=_by_index))))
    return made


def _encryption(found: NodeState, desired: NodeState) -> list[Operation]:
    if desired.encryption is None or desired.encryption == found.encryption:
        return []
    # One that was found otherwise than wanted is not known: it says another address.
    is_known = (
        found.encryption is not None and found.encryption.address == desired.encryption.address
    )
    return [SetEncryption(found.encryption if is_known else None, desired.encryption)]


def _networks(found: NodeState, desired: NodeState) -> list[Operation]:
    made: list[Operation] = []
    for name, network in desired.networks.items():
        current = found.networks.get(name)
        if current is None:
            made.append(CreateNetwork(name))
            current = NetworkState(None)
        known = current.remotes
        if network.segment is not None and current.segment != network.segment:
            made.append(SetSegment(name, network.segment))
            known = frozenset[RemoteEndpoint]()
        if missing := network.remotes - known:
            made.append(AddRemotes(name, tuple(sorted(missing, key=_by_address))))
    return made


def _sandboxes(found: NodeState, desired: NodeState) -> list[Operation]:
    made: list[Operation] = []
    for name, sandbox in desired.sandboxes.items():
        current = found.sandboxes.get(name)
        if current is None:
            made.append(CreateSandbox(name))
            current = SandboxState()
        surplus = current.interfaces.keys() - sandbox.interfaces.keys()
        # Before the new ones: an address or a default route may only be there once.
        made.extend(Detach(name, number) for number in sorted(surplus))
        for number, interface in sandbox.interfaces.items():
            if current.interfaces.get(number) != interface:
                made.append(Attach(name, number, interface))
    return made


def _services(found: NodeState, desired: NodeState) -> list[Operation]:
    made: list[Operation] = []
    for name, sandbox in desired.sandboxes.items():
        current = found.sandboxes.get(name)
        before = None if current is None else current.services
        if sandbox.services is not None and before != sandbox.services:
            is_new = current is None or (before == () and not found.is_observed)
            made.append(SetServices(name, before, sandbox.services, is_new=is_new))
    return made


def _rules(found: NodeState, desired: NodeState) -> list[Operation]:
    # Making the base anew may take a device with it, and that the rules that hang on it (before
    # Linux 6.16): then they are written as a whole, though what was found is as wanted.
    is_same_base = found.base == desired.base
    if desired.rules is None or (is_same_base and found.rules == desired.rules):
        return []
    before = found.rules if is_same_base else None
    return [SetRules(before, desired.rules, is_new=found.base is None)]


def _flows(found: NodeState, desired: NodeState) -> list[Operation]:
    flushes: list[Operation] = []
    gone = _gone_endpoints(found, desired)
    released = _released_flows(found, desired)
    for name, sandbox in desired.sandboxes.items():
        before = found.sandboxes.get(name)
        if before is None:
            continue
        moved = _datagram_flows(before.services or (), sandbox.services or ())
        if flows := [flow for flow in moved if flow.backend not in desired.avoided] + released:
            flushes.append(FlushFlows(name, tuple(flows)))
        if vips := _served(sandbox.services) - _served(before.services):
            flushes.append(FlushUnbalanced(name, vips=vips))
        flows = [
            Flow(address)
            for network, address in sorted(gone)
            if any(
                isinstance(interface, Port) and interface.network == network
                for interface in before.interfaces.values()
            )
        ]
        if flows:
            flushes.append(FlushRemovedBackends(name, tuple(flows)))
    moved = _port_flows(found.rules, desired.rules)
    if flows := [flow for flow in moved if flow.backend not in desired.avoided] + released:
        flushes.append(FlushFlows(None, tuple(flows)))
    if ports := _served_ports(desired.rules) - _served_ports(found.rules):
        flushes.append(FlushUnbalanced(None, ports=ports))
    return flushes


def _released_flows(found: NodeState, desired: NodeState) -> list[Flow]:
    """Return the UDP flows of replicas that were avoided and have not become backends again."""
    released = found.avoided - desired.avoided
    if not released or desired.rules is None:
        return []
    released -= {backend.address for port in desired.rules.ports for backend in port.backends}
    for sandbox in desired.sandboxes.values():
        released -= {backend for service in sandbox.services or () for backend in service.backends}
    return [Flow(address, None, Protocol.UDP) for address in sorted(released)]


def _served(services: tuple[VirtualService, ...] | None) -> frozenset[Address]:
    return frozenset(service.vip for service in services or () if service.backends)


def _served_ports(rules: IngressRules | None) -> frozenset[int]:
    ports = () if rules is None else rules.ports
    return frozenset(p.port for p in ports if p.protocol is Protocol.UDP and p.backends)


def _gone_endpoints(found: NodeState, desired: NodeState) -> set[tuple[str, Address]]:
    """Return network and address of the endpoints that no node has any more."""
    gone = _local_endpoints(found) - _local_endpoints(desired)
    for name, network in found.networks.items():
        kept = desired.networks.get(name, NetworkState(None)).remotes
        gone |= {(name, remote.address) for remote in network.remotes - kept}
    if not gone:
        return gone
    # What only moved to another node is not gone.
    return gone - endpoints(desired)


def endpoints(state: NodeState) -> set[tuple[str, Address]]:
    """Return network and address of the endpoints that this node has or knows on others."""
    remotes = {
        (name, remote.address)
        for name, network in state.networks.items()
        for remote in network.remotes
    }
    return remotes | _local_endpoints(state)


def _local_endpoints(state: NodeState) -> set[tuple[str, Address]]:
    return {
        (interface.network, interface.address)
        for sandbox in state.sandboxes.values()
        for interface in sandbox.interfaces.values()
        if isinstance(interface, Port)
    }


def _datagram_flows(
    before: tuple[VirtualService, ...], after: tuple[VirtualService, ...]
) -> list[Flow]:
    """Return the UDP flows to leave their backend: TCP's may finish while it drains."""
    if before is after:
        return []
    left = {service.vip: service.backends for service in after}
    return [
        Flow(backend, service.vip, Protocol.UDP)
        for service in before
        if service.backends != left.get(service.vip)
        for backend in sorted({*service.backends} - {*left.get(service.vip, ())})
    ]


def _port_flows(before: IngressRules | None, after: IngressRules | None) -> list[Flow]:
    if before is None or before is after:
        return []
    left = {} if after is None else {(p.protocol, p.port): {*p.backends} for p in after.ports}
    return [
        Flow(backend.address, None, port.protocol, backend.port)
        for port in before.ports
        if port.protocol is Protocol.UDP or after is None  # `DropPeers` handles dead nodes
        for backend in port.backends
        if backend not in left.get((port.protocol, port.port), ())
    ]


def _removals(found: NodeState, desired: NodeState) -> tuple[list[Operation], list[Operation]]:
    """Return the removals that must come first (their VNI or address is wanted anew) and last."""
    claimed = {
        interface.address
        for name, sandbox in desired.sandboxes.items()
        for interface in sandbox.interfaces.values()
        if name not in found.sandboxes
    }
    vnis = {
        network.segment.vni
        for name, network in desired.networks.items()
        if network.segment is not None and name not in found.networks
    }
    early: list[Operation] = []
    late: list[Operation] = []
    surplus = {n: sandbox for n, sandbox in found.sandboxes.items() if n not in desired.sandboxes}
    conflicting = {
        name
        for name, sandbox in surplus.items()
        if any(interface.address in claimed for interface in sandbox.interfaces.values())
    }
    for names, removals in ((conflicting, early), (surplus.keys() - conflicting, late)):
        if names:
            removals.append(RemoveSandboxes(tuple(sorted(names))))
    for name, network in found.networks.items():
        if name in desired.networks:
            late.extend(_dropped_remotes(name, network, desired.networks[name]))
        else:
            is_early = network.segment is not None and network.segment.vni in vnis
            (early if is_early else late).append(RemoveNetwork(name))
    if desired.encryption is None and found.encryption is not None:
        late.append(RemoveEncryption())
    if desired.base is None:
        if found.base is not None:
            late.insert(0, RemoveBase())
    else:
        moved = {peer.index for peer in desired.peers}
        dropped = tuple(peer for peer in found.peers if peer.index not in moved)
        if dropped:
            late.append(DropPeers(desired.base, tuple(sorted(dropped, key=_by_index))))
    return early, late


def _dropped_remotes(name: str, found: NetworkState, desired: NetworkState) -> list[Operation]:
    surplus = found.remotes - desired.remotes
    addresses = {remote.address for remote in surplus} - {r.address for r in desired.remotes}
    macs = {remote.mac for remote in surplus} - {remote.mac for remote in desired.remotes}
    if not addresses and not macs:
        return []
    return [DropRemotes(name, tuple(sorted(addresses)), tuple(sorted(macs)))]


def _by_index(peer: Peer) -> int:
    return peer.index


def _by_address(remote: RemoteEndpoint) -> Address:
    return remote.address
