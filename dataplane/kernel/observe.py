"""Reads the node's current network state from the kernel.

The driver does this after a restart, a failed apply or an external change. An incomplete or
misconfigured object is reported as a sentinel (`_BROKEN`) that never equals a desired value, so the
diff repairs or removes it. Orphaned veth devices, whose peers are in no known sandbox, are deleted
immediately, because their addresses may be needed elsewhere.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from dataplane.addressing import (
    NODE_INDEX_MAX,
    Address,
    gateway_address,
    gateway_subnet,
    ingress_address,
    ingress_mac,
    is_wireguard_address,
    return_address,
)
from dataplane.kernel import filters, names
from dataplane.kernel.encryption import SYSCTLS as WIREGUARD_SYSCTLS
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netns import correct_sysctls, is_namespace, run_in_namespace
from dataplane.kernel.networks import SYSCTLS as NETWORK_SYSCTLS
from dataplane.kernel.node import SYSCTLS as NODE_SYSCTLS
from dataplane.kernel.node import is_ingress_device
from dataplane.kernel.rules import encryption_rules, ingress_rules, nft, vip_rules
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.kernel.sandboxes import SYSCTLS as SANDBOX_SYSCTLS
from dataplane.kernel.sandboxes import uplink_sysctls
from dataplane.plan import Peer, RemoteEndpoint, VirtualService
from dataplane.state import (
    Base,
    EncryptionState,
    NetworkState,
    NodeState,
    Port,
    SandboxState,
    Segment,
    Uplink,
)

_UNSPECIFIED = IPv4Address(0)
_BROKEN = Port("", _UNSPECIFIED, 0, "", 0)
_NFPROTO_NETDEV = 5
_DEFAULT_ROUTE = IPv4Network("0.0.0.0/0")
Sysctls = tuple[tuple[str, str], ...]
_BROKEN_BASE = Base(0, _UNSPECIFIED, 0, 0, _DEFAULT_ROUTE)
_BROKEN_ENCRYPTION = EncryptionState(_UNSPECIFIED, 0, 0, 0, frozenset(), frozenset())


@dataclass(frozen=True, slots=True)
class _View:
    """A snapshot of the devices, routes, neighbors and nftables chains in one network namespace."""

    links: dict[str, dumps.Link]
    addresses: list[dumps.LinkAddress]
    routes: list[dumps.Route]
    rules: list[dumps.RoutingRule]
    neighbors: list[dumps.NeighborEntry]
    permanent: frozenset[tuple[int, Address | None, str]]
    """The (interface index, IP address, MAC address) triples of the permanent ARP entries."""
    forwarding: list[dumps.NeighborEntry]
    located: frozenset[tuple[int, str]]
    """The (interface index, MAC address) pairs of the FDB entries."""
    chains: list[tuple[int, str]]
    filter_chains: frozenset[str]
    """The chains of the table with the access policy or the anti-spoofing rules."""
    corrected: list[str]
    """Names of the sysctls that had wrong values and were reset, which does not interrupt traffic.
    """

    def has_generation(self, digest: str) -> bool:
        """Return whether hivewire's IPv4 nftables table is marked with the given content digest."""
        return (int(socket.AF_INET), nft.generation_chain(digest)) in self.chains


@dataclass(frozen=True, slots=True)
class _Views:
    """Snapshots of the node, network and sandbox namespaces. None marks an invalid pin file."""

    node: _View
    networks: dict[str, _View | None]
    sandboxes: dict[str, _View | None]


def observe(
    directory: Path, desired: NodeState, kernel: KernelFeatures
) -> tuple[NodeState, list[str], dict[str, str]]:
    """Read the node's state from the kernel, deleting orphaned veths and correcting sysctls.

    Args:
        directory: Directory in which network namespaces are pinned.
        desired: The desired state. An nftables table is reported as unknown unless its digest
            matches this state.
        kernel: The optional kernel features that are available.

    Returns:
        The observed state, the names of the devices and sysctls that were corrected, and an error
        message for each unreadable sandbox. Unreadable sandboxes are omitted from the state.

    Raises:
        OSError: If the namespace of the node or of a network cannot be read.
    """
    services = {s.services for s in desired.sandboxes.values() if s.services is not None}
    digests = {found: vip_rules.render(found).digest for found in services}
    networks, _ = _read_views(directory, "n-", NETWORK_SYSCTLS)
    sandboxes, unreadable = _read_views(
        directory, "t-", SANDBOX_SYSCTLS, may_fail=desired.sandboxes.keys()
    )
    views = _Views(_read_view(None, _node_sysctls()), networks, sandboxes)
    node = views.node
    wireguard_path = names.wireguard_path(directory)
    wireguard = (
        _read_view(wireguard_path, WIREGUARD_SYSCTLS) if is_namespace(wireguard_path) else None
    )
    base = desired.base
    if base is not None and base.is_encrypted and wireguard is None:
        base = None  # the ingress device's UDP socket is in a deleted WireGuard namespace
    state = NodeState(
        base=_base(node, base, has_egress_hook=kernel.has_egress_hook),
        peers=_peers(node, desired.base, has_egress_hook=kernel.has_egress_hook),
        networks={
            name: _network(view, has_wireguard=wireguard is not None)
            for name, view in views.networks.items()
            if _is_usable(view, names.NETWORK_BRIDGE) or name not in desired.networks
        },
        sandboxes={
            name: _sandbox(name, views, desired.sandboxes.get(name), digests)
            for name, view in views.sandboxes.items()
            if _is_usable(view, "lo") or name not in desired.sandboxes
        },
        rules=None,
        encryption=None if wireguard is None else _encryption(wireguard, desired.encryption),
        is_observed=True,
    )
    state = _with_filters(state, views, desired, kernel)
    rules = desired.rules
    if rules is not None:
        digest = ingress_rules.render(rules, kernel).digest
        has_egress = not kernel.has_egress_hook or any(f == _NFPROTO_NETDEV for f, _ in node.chains)
        if node.has_generation(digest) and has_egress:
            state = replace(state, rules=rules)
    # The veths of an unreadable sandbox are indistinguishable from orphaned ones.
    strays = [] if unreadable else _remove_strays(directory, views)
    all_views = (node, wireguard, *networks.values(), *sandboxes.values())
    corrected = [name for view in all_views if view is not None for name in view.corrected]
    return state, [*strays, *corrected], unreadable


def _with_filters(
    state: NodeState, views: _Views, desired: NodeState, kernel: KernelFeatures
) -> NodeState:
    """Return `state` with the source filters of its networks and the policies of its sandboxes."""
    networks, sandboxes = dict(state.networks), dict(state.sandboxes)
    for name in networks.keys() & desired.networks.keys():
        view, found = views.networks[name], desired.networks[name].source_filter
        if kernel.has_bridge_filter or (found is not None and found.is_required):
            found = filters.observed_filter(view.filter_chains if view else (), found)
        networks[name] = replace(networks[name], source_filter=found)
    for name in sandboxes.keys() & desired.sandboxes.keys():
        view, policy = views.sandboxes[name], desired.sandboxes[name].policy
        policy = filters.observed_policy(view.filter_chains if view else (), policy)
        sandboxes[name] = replace(sandboxes[name], policy=policy)
    return replace(state, networks=networks, sandboxes=sandboxes)


def _read_view(path: Path | None, sysctls: Sysctls) -> _View:
    def read() -> _View:
        with Channel() as channel:
            links = dumps.read_links(channel.dump(rt.list_links()))
            addresses = dumps.read_addresses(channel.dump(rt.list_addresses()))
            routes = dumps.read_routes(channel.dump(rt.list_routes()))
            rules = dumps.read_rules(channel.dump(rt.list_rules()))
            neighbors, forwarding = (
                dumps.read_entries(channel.dump(rt.list_neighbors(family)))
                for family in (socket.AF_INET, socket.AF_BRIDGE)
            )
        with Channel(NETLINK_NETFILTER) as channel:
            chains = channel.dump(dumps.list_chains())
        return _View(
            links={link.name: link for link in links},
            addresses=addresses,
            routes=routes,
            rules=rules,
            neighbors=neighbors,
            permanent=frozenset(
                (entry.index, entry.address, entry.mac)
                for entry in neighbors
                if entry.state & rt.NUD_PERMANENT
            ),
            forwarding=forwarding,
            located=frozenset((entry.index, entry.mac) for entry in forwarding),
            chains=dumps.read_chains(chains, names.TABLE),
            filter_chains=frozenset(it for _, it in dumps.read_chains(chains, names.FILTER_TABLE)),
            corrected=correct_sysctls(sysctls),
        )

    return run_in_namespace(path, read)


def _read_views(
    directory: Path, prefix: str, sysctls: Sysctls, may_fail: Collection[str] | None = None
) -> tuple[dict[str, _View | None], dict[str, str]]:
    """Read every pinned namespace whose file name starts with `prefix`.

    If `may_fail` is None, errors are raised. Otherwise, an unreadable namespace is reported as an
    error if it is in `may_fail`, and as None if not, so that it gets removed.

    Returns:
        The snapshots and the error messages, both by network or sandbox ID.
    """
    views: dict[str, _View | None] = {}
    unreadable: dict[str, str] = {}
    for path in sorted(directory.glob(f"{prefix}*")):
        name = path.name.removeprefix(prefix)
        try:
            views[name] = _read_view(path, sysctls) if is_namespace(path) else None
        except OSError as error:
            if may_fail is None:
                raise
            if name in may_fail:
                unreadable[name] = f"failed to inspect the sandbox's network namespace: {error}"
            else:
                views[name] = None
    return views, unreadable


def _is_usable(view: _View | None, device: str) -> bool:
    return view is not None and device in view.links and view.links[device].is_up


def _base(node: _View, desired: Base | None, *, has_egress_hook: bool) -> Base | None:
    bridge = node.links.get(names.GATEWAY_DEVICE)
    device = node.links.get(names.INGRESS_DEVICE)
    if bridge is None and device is None and not node.chains:
        return None
    if bridge is None or device is None or desired is None:
        return _BROKEN_BASE
    index, pool = desired.index, desired.pool
    held = {(address.index, address.address) for address in node.addresses}
    returning = {(r.index, r.via) for r in node.routes if r.table == names.ROUTE_TABLE}
    rules = {(rule.mark, rule.table) for rule in node.rules}
    via = return_address(pool)
    is_complete = (
        bridge.is_up
        and device.is_up
        and bridge.mtu == desired.mtu
        and is_ingress_device(device, desired)
        and (bridge.index, gateway_address(index, pool)) in held
        and (device.index, ingress_address(index, pool)) in held
        and (device.index, via) in returning
        and (device.index, via, names.RETURN_MAC) in node.permanent
        and (not has_egress_hook or (names.MARK, names.ROUTE_TABLE) in rules)
        and (names.PROXY_MARK, names.PROXY_ROUTE_TABLE) in rules
    )
    return desired if is_complete else _BROKEN_BASE


def _peers(node: _View, base: Base | None, *, has_egress_hook: bool) -> frozenset[Peer]:
    device = node.links.get(names.INGRESS_DEVICE)
    if device is None or base is None:
        return frozenset()
    routed = {(r.destination, r.via) for r in node.routes if r.index == device.index}
    returning = {route.table for route in node.routes if route.destination == _DEFAULT_ROUTE}
    returning &= {rule.table for rule in node.rules}
    found: set[Peer] = set()
    for entry in node.forwarding:
        if entry.index != device.index or entry.address is None:
            continue
        index = int(entry.mac.replace(":", ""), 16) & 0xFFFF
        if not 1 <= index <= NODE_INDEX_MAX or ingress_mac(index) != entry.mac:
            continue
        has_return_route = has_egress_hook or names.PEER_ROUTE_TABLE_BASE + index in returning
        hop = ingress_address(index, base.pool)
        is_routed = (gateway_subnet(index, base.pool), hop) in routed
        is_known = (device.index, hop, entry.mac) in node.permanent
        is_complete = has_return_route and is_known and is_routed
        found.add(Peer(index, entry.address if is_complete else _UNSPECIFIED))
    return frozenset(found)


def _encryption(view: _View, desired: EncryptionState | None) -> EncryptionState:
    is_complete = (
        desired is not None
        and _is_usable(view, names.WIREGUARD_DEVICE)
        and view.has_generation(encryption_rules.digest(desired))
    )
    return desired if desired is not None and is_complete else _BROKEN_ENCRYPTION


def _network(view: _View | None, *, has_wireguard: bool) -> NetworkState:
    if view is None:
        return NetworkState(None)
    bridge = view.links.get(names.NETWORK_BRIDGE)
    tunnel = view.links.get(names.NETWORK_TUNNEL)
    if bridge is None or tunnel is None or tunnel.kind != "vxlan":
        return NetworkState(None)
    if is_wireguard_address(tunnel.tunnel) and not has_wireguard:
        return NetworkState(None)  # its UDP socket is in a deleted WireGuard namespace
    segment = Segment(tunnel.vni, tunnel.mtu, tunnel.tunnel, tunnel.port)
    if tunnel.master != bridge.index or not tunnel.is_up:
        segment = replace(segment, mtu=0)
    tunnels = {
        entry.mac: entry.address
        for entry in view.forwarding
        if entry.index == tunnel.index and entry.address is not None
    }
    remotes = {
        RemoteEndpoint(entry.address, entry.mac, tunnels.get(entry.mac, _UNSPECIFIED))
        for entry in view.neighbors
        if entry.index == tunnel.index
        and entry.address is not None
        and entry.state & rt.NUD_PERMANENT
    }
    resolved = {remote.mac for remote in remotes}
    remotes |= {
        RemoteEndpoint(_UNSPECIFIED, mac, address)
        for mac, address in tunnels.items()
        if mac not in resolved
    }
    return NetworkState(segment, frozenset(remotes))


def _sandbox(
    name: str,
    views: _Views,
    desired: SandboxState | None,
    digests: Mapping[tuple[VirtualService, ...], str],
) -> SandboxState:
    view = views.sandboxes[name]
    if view is None:
        return SandboxState()
    interfaces: dict[int, Port | Uplink] = {}
    for device, link in view.links.items():
        number = device.removeprefix("eth")
        if device != number and number.isdecimal():
            far = names.port_name(name, int(number))
            expected = None if desired is None else desired.interfaces.get(int(number))
            found = _interface(view, link, far, views)
            interfaces[int(number)] = _with_routes(found, expected, view, link)
    return SandboxState(interfaces, _services(view, desired, digests))


def _with_routes(
    found: Port | Uplink, expected: Port | Uplink | None, view: _View, link: dumps.Link
) -> Port | Uplink:
    """Add the expected routes that exist. A task with NET_ADMIN may have added others itself."""
    if not isinstance(found, Port) or not isinstance(expected, Port):
        return found
    present = {route.destination for route in view.routes if route.index == link.index}
    return replace(found, routes=expected.routes & present)


def _services(
    view: _View, desired: SandboxState | None, digests: Mapping[tuple[VirtualService, ...], str]
) -> tuple[VirtualService, ...] | None:
    services = None if desired is None else desired.services
    return services if services is not None and view.has_generation(digests[services]) else None


def _interface(view: _View, link: dumps.Link, far: str, views: _Views) -> Port | Uplink:
    address = next((a for a in view.addresses if a.index == link.index), None)
    if address is None or not link.is_up:
        return _BROKEN
    for network, other in views.networks.items():
        if other is not None and _is_connected(other, far, link):
            length = address.prefix_length
            return Port(network, address.address, length, link.mac, link.mtu)
    return _uplink(view, link, address.address, far, views.node)


def _uplink(
    view: _View, link: dumps.Link, address: Address, far_name: str, node: _View
) -> Port | Uplink:
    far = node.links.get(far_name)
    if far is None or far.peer != link.index or not far.is_up or far.group != names.INSIDE_GROUP:
        return _BROKEN
    if (far.index, IPv4Network(address)) not in {(r.index, r.destination) for r in node.routes}:
        return _BROKEN
    if (far.index, address, link.mac) not in node.permanent:
        return _BROKEN
    for route in view.routes:
        via = route.via
        if route.destination == _DEFAULT_ROUTE and route.index == link.index and via is not None:
            if (link.index, via, names.UPLINK_MAC) not in view.permanent:
                return _BROKEN
            return Uplink(address, via, link.mtu)
    return _BROKEN


def _is_connected(view: _View, far: str, near: dumps.Link) -> bool:
    link, master = view.links.get(far), view.links.get(names.NETWORK_BRIDGE)
    return (
        link is not None
        and master is not None
        and link.is_up
        and link.master == master.index
        and link.peer == near.index
        and (link.index, near.mac) in view.located
    )


def _node_sysctls() -> Sysctls:
    """Return the required sysctls of the node's devices, including its end of each uplink."""
    ports = [name for _, name in socket.if_nameindex() if names.is_port_name(name)]
    return (*NODE_SYSCTLS, *(setting for port in ports for setting in uplink_sysctls(port)))


def _remove_strays(directory: Path, views: _Views) -> list[str]:
    known = {
        names.port_name(name, number)
        for name, view in views.sandboxes.items()
        if view is not None
        for number in range(len(view.links))
    }
    removed = _remove_ports(None, views.node, known)
    for name, view in views.networks.items():
        if view is not None:
            removed.extend(_remove_ports(names.network_path(directory, name), view, known))
    return removed


def _remove_ports(path: Path | None, view: _View, known: set[str]) -> list[str]:
    strays = [name for name in view.links if names.is_port_name(name) and name not in known]

    def remove() -> None:
        with Channel() as channel:
            channel.request(*map(rt.remove_link, strays), ignore=(errno.ENODEV,))

    if strays:
        run_in_namespace(path, remove)
    return strays
