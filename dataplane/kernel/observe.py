"""Reads the node's current network state from the kernel.

The driver does this after a restart, a failed apply or an external change. An incomplete or
misconfigured object is reported as a sentinel (`_BROKEN`) that never equals a desired value, so the
diff repairs or removes it. Orphaned veth devices, whose peers are in no known sandbox, are deleted
immediately, because their addresses may be needed elsewhere.
"""

import errno
import re
import socket
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Interface, ip_network
from pathlib import Path
from typing import NamedTuple

from dataplane.addressing import (
    NODE_INDEX_MAX,
    Address,
    gateway_address,
    ingress_address,
    ingress_mac,
    is_wireguard_address,
)
from dataplane.dual_stack import UPLINK_HOP
from dataplane.kernel import egress, filters, names, own_address
from dataplane.kernel.encryption import SYSCTLS as WIREGUARD_SYSCTLS
from dataplane.kernel.netlink import dumps, nft_dumps
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netlink.codec import Message, Received
from dataplane.kernel.netns import correct_sysctls, is_namespace, run_in_namespace
from dataplane.kernel.networks import SYSCTLS as NETWORK_SYSCTLS
from dataplane.kernel.node import is_ingress_device
from dataplane.kernel.node import sysctls as base_sysctls
from dataplane.kernel.rules import encryption_rules, ingress_rules, nft, vip_rules
from dataplane.kernel.rules.family import IPV4, IPV6, Family, node_families
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.kernel.sandboxes import SYSCTLS as SANDBOX_SYSCTLS
from dataplane.kernel.sandboxes import uplink_sysctls
from dataplane.plan import Peer, RemoteEndpoint, VirtualService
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

UNREADABLE = "failed to inspect the sandbox's network namespace"
_UNSPECIFIED = IPv4Address(0)
_BROKEN = Port("", _UNSPECIFIED, 0, "", 0)
_NFPROTO_INET = 1
_NFPROTO_NETDEV = 5
type Sysctls = tuple[tuple[str, str], ...]
type _RenderedServices = Mapping[tuple[VirtualService, ...], vip_rules.Rendered]
_BROKEN_BASE = Base(0, _UNSPECIFIED, 0, 0, IPv4Network("0.0.0.0/0"))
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
    """The (interface index, IP address, MAC address) triples of the permanent neighbors."""
    forwarding: list[dumps.NeighborEntry]
    located: frozenset[tuple[int, str]]
    """The (interface index, MAC address) pairs of the FDB entries."""
    chains: list[tuple[int, str]]
    """The (address family, name) pairs of the chains in hivewire's main table."""
    filter_chains: frozenset[str]
    """The chains of the table with the access policy or the anti-spoofing rules."""
    address_chains: frozenset[str]
    """The chains of the table that translates a task's own address."""
    corrected: list[str]
    """Names of the sysctls that had wrong values and were reset, which does not interrupt traffic.
    """

    @property
    def has_ipv6_table(self) -> bool:
        """Whether the namespace has an `ip6` table of hivewire's."""
        return self.has_table(IPV6.number)

    def has_table(self, family_number: int) -> bool:
        """Return whether the namespace has hivewire's table in a netfilter family."""
        return any(family == family_number for family, _ in self.chains)

    def has_generation(self, digest: str, families: Iterable[Family] = (IPV4,)) -> bool:
        """Return whether exactly `families` have a table, each marked with the content digest."""
        numbers = {family.number for family in families}
        marker = nft.generation_chain(digest)
        is_marked = all((number, marker) in self.chains for number in numbers)
        return is_marked and self.has_ipv6_table == (IPV6.number in numbers)


@dataclass(frozen=True, slots=True)
class _Views:
    """Snapshots of the node, network and sandbox namespaces. None marks an invalid pin file."""

    node: _View
    networks: dict[str, _View | None]
    sandboxes: dict[str, _View | None]


class Observation(NamedTuple):
    """The result of `observe`."""

    state: NodeState
    corrected: list[str]
    """The names of the devices that were deleted, and of the sysctls that were reset."""
    unreadable: dict[str, str]
    """An error message for each sandbox that could not be read, by its ID."""


def observe(
    directory: Path, desired: NodeState, kernel: KernelFeatures, skipped: Mapping[str, SandboxState]
) -> Observation:
    """Read the node's state from the kernel, deleting orphaned veths and correcting sysctls.

    Args:
        directory: Directory in which network namespaces are pinned.
        desired: The desired state. An nftables table is reported as unknown unless its digest
            matches this state.
        kernel: The optional kernel features that are available.
        skipped: The sandboxes that must not be read, with the state to assume for each.

    Raises:
        OSError: If the namespace of the node or of a network cannot be read.
    """
    families = (IPV4,) if desired.base is None else node_families(desired.base)
    networks, _ = _read_views(directory, "n-", NETWORK_SYSCTLS, families)
    sandboxes, unreadable = _read_views(
        directory, "t-", SANDBOX_SYSCTLS, families, may_fail=desired.sandboxes, skipped=skipped
    )
    node = _read_view(None, _node_sysctls(desired), families)
    views = _Views(node, networks, sandboxes)
    wireguard = None
    if is_namespace(wireguard_path := names.wireguard_path(directory)):
        wireguard = _read_view(wireguard_path, WIREGUARD_SYSCTLS)

    state = _node_state(views, wireguard, desired, kernel)
    state = _with_filters(state, views, desired, kernel)
    if desired.rules is not None and _has_rules(node, desired.rules, kernel, families):
        state = replace(state, rules=desired.rules)
    # A sandbox that cannot be read is assumed to be correct, so that its task is left alone.
    assumed = {**skipped, **{name: desired.sandboxes[name] for name in unreadable}}
    state = replace(state, sandboxes={**state.sandboxes, **assumed})

    corrected = _remove_strays(directory, views, state.sandboxes)
    for view in (node, wireguard, *networks.values(), *sandboxes.values()):
        if view is not None:
            corrected += view.corrected
    return Observation(state, corrected, unreadable)


def _node_state(
    views: _Views, wireguard: _View | None, desired: NodeState, kernel: KernelFeatures
) -> NodeState:
    """Return the observed state without the node's rules, source filters and policies.

    An unusable namespace is left out if it is desired, so that the diff creates it again. Otherwise
    it is listed, so that the diff removes it.
    """
    has_wireguard = wireguard is not None
    base = desired.base
    if base is not None and base.is_encrypted and not has_wireguard:
        base = None  # the ingress device's UDP socket is in a deleted WireGuard namespace
    networks = {
        name: _network(view, has_wireguard=has_wireguard)
        for name, view in views.networks.items()
        if _is_usable(view, names.NETWORK_BRIDGE) or name not in desired.networks
    }
    # Many sandboxes have the same services, whose rules are rendered only once.
    distinct = {it.services for it in desired.sandboxes.values() if it.services is not None}
    rendered = {services: vip_rules.render(services) for services in distinct}
    sandboxes = {
        name: _sandbox(name, views, desired.sandboxes.get(name), rendered)
        for name, view in views.sandboxes.items()
        if _is_usable(view, "lo") or name not in desired.sandboxes
    }
    return NodeState(
        base=_base(views.node, base, has_egress_hook=kernel.has_egress_hook),
        peers=_peers(views.node, desired.base, has_egress_hook=kernel.has_egress_hook),
        networks=networks,
        sandboxes=sandboxes,
        rules=None,
        encryption=None if wireguard is None else _encryption(wireguard, desired.encryption),
        is_observed=True,
    )


def _has_rules(
    node: _View, rules: IngressRules, kernel: KernelFeatures, families: Iterable[Family]
) -> bool:
    """Return whether all of the node's tables exist, with the digest of `rules`."""
    is_current = node.has_generation(ingress_rules.render(rules, kernel).digest, families)
    # The digest is checked only in the IP families, and another program may delete any one table.
    lacks_egress_table = kernel.has_egress_hook and not node.has_table(_NFPROTO_NETDEV)
    has_shadow_table = node.has_table(_NFPROTO_INET)
    return is_current and has_shadow_table and not lacks_egress_table


def _with_filters(
    state: NodeState, views: _Views, desired: NodeState, kernel: KernelFeatures
) -> NodeState:
    """Return `state` with the source filters of its networks and the policies of its sandboxes."""
    networks = dict(state.networks)
    for name in networks.keys() & desired.networks.keys():
        source_filter = desired.networks[name].source_filter
        is_required = source_filter is not None and source_filter.is_required
        # An optional filter that the kernel cannot have counts as installed, or every check would
        # try to repair it.
        if kernel.has_bridge_filter or is_required:
            chains = _filter_chains(views.networks[name])
            source_filter = filters.observed_filter(chains, source_filter)
        networks[name] = replace(networks[name], source_filter=source_filter)
    sandboxes = dict(state.sandboxes)
    egress_chains = egress.installed_chains()
    for name in sandboxes.keys() & desired.sandboxes.keys():
        wanted = desired.sandboxes[name]
        policy = filters.observed_policy(_filter_chains(views.sandboxes[name]), wanted.policy)
        egress_state = egress.observed(name, egress_chains.get(name, ()), wanted.egress)
        sandboxes[name] = replace(sandboxes[name], policy=policy, egress=egress_state)
    return replace(state, networks=networks, sandboxes=sandboxes)


def _filter_chains(view: _View | None) -> frozenset[str]:
    return frozenset() if view is None else view.filter_chains


def _read_view(path: Path | None, sysctls: Sysctls, families: Iterable[Family] = (IPV4,)) -> _View:
    """Correct the sysctls of a pinned namespace, or with None the node's, and read it."""

    def read() -> _View:
        corrected = correct_sysctls(sysctls)  # first, because `disable_ipv6` deletes addresses
        with Channel() as channel:
            links = dumps.read_links(channel.dump(rt.list_links()))

            def dump(request: Callable[[int], Message]) -> list[Received]:
                return [it for family in families for it in channel.dump(request(family.number))]

            addresses = dumps.read_addresses(dump(rt.list_addresses))
            routes = dumps.read_routes(dump(rt.list_routes))
            rules = dumps.read_rules(dump(rt.list_rules))
            neighbors = dumps.read_entries(dump(rt.list_neighbors))
            forwarding = dumps.read_entries(channel.dump(rt.list_neighbors(socket.AF_BRIDGE)))
        with Channel(NETLINK_NETFILTER) as channel:
            chains = channel.dump(nft_dumps.list_chains())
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
            chains=nft_dumps.read_chains(chains, names.TABLE),
            filter_chains=frozenset(
                name for _, name in nft_dumps.read_chains(chains, names.FILTER_TABLE)
            ),
            address_chains=frozenset(
                name for _, name in nft_dumps.read_chains(chains, names.OWN_ADDRESS_TABLE)
            ),
            corrected=corrected,
        )

    return run_in_namespace(path, read)


def _read_views(
    directory: Path,
    prefix: str,
    sysctls: Sysctls,
    families: Iterable[Family],
    *,
    may_fail: Collection[str] | None = None,
    skipped: Collection[str] = (),
) -> tuple[dict[str, _View | None], dict[str, str]]:
    """Read every pinned namespace whose file name starts with `prefix`, except the `skipped` IDs.

    If `may_fail` is None, errors are raised. Otherwise, an unreadable namespace is reported as an
    error if it is in `may_fail`, and as None if not, so that it gets removed.

    Returns:
        The snapshots and the error messages, both by network or sandbox ID.
    """
    views: dict[str, _View | None] = {}
    unreadable: dict[str, str] = {}
    for path in sorted(directory.glob(f"{prefix}*")):
        name = path.name.removeprefix(prefix)
        if name in skipped:
            continue
        try:
            views[name] = _read_view(path, sysctls, families) if is_namespace(path) else None
        except OSError as error:
            if may_fail is None:
                raise
            if name in may_fail:
                unreadable[name] = f"{UNREADABLE}: {error}"
            else:
                views[name] = None
    return views, unreadable


def _is_usable(view: _View | None, device: str) -> bool:
    return view is not None and device in view.links and view.links[device].is_up


def _base(node: _View, desired: Base | None, *, has_egress_hook: bool) -> Base | None:
    """Return `desired` if all of it exists, None if nothing does, and otherwise the sentinel."""
    bridge = node.links.get(names.GATEWAY_DEVICE)
    device = node.links.get(names.INGRESS_DEVICE)
    if bridge is None and device is None and not node.chains:
        return None
    if bridge is None or device is None or desired is None:
        return _BROKEN_BASE
    is_bridge_ready = bridge.is_up and bridge.mtu == desired.mtu
    is_device_ready = device.is_up and is_ingress_device(device, desired)
    has_leftover_ipv6 = desired.pool6 is None and node.has_ipv6_table
    if not is_bridge_ready or not is_device_ready or has_leftover_ipv6:
        return _BROKEN_BASE

    index, pool = desired.index, desired.pool
    addresses = {(address.index, address.address) for address in node.addresses}
    return_hops = {(it.index, it.via) for it in node.routes if it.table == names.ROUTE_TABLE}
    rules = {(rule.family, rule.mark, rule.table) for rule in node.rules}
    # systemd-networkd deletes only the `throw` routes, because they belong to no interface.
    destinations = {(it.table, it.destination) for it in node.routes}
    for family in node_families(desired):
        if (names.ROUTE_TABLE, family.node_subnet(index, pool)) not in destinations:
            return _BROKEN_BASE
        has_gateway = (bridge.index, family.pooled(gateway_address(index, pool))) in addresses
        has_ingress = (device.index, family.pooled(ingress_address(index, pool))) in addresses
        # Without the return path, replies would not go back through the node that the client used.
        hop = family.return_hop(pool)
        is_hop_routed = (device.index, hop) in return_hops
        is_hop_resolved = (device.index, hop, names.RETURN_MAC) in node.permanent
        # Without the egress hook, each peer has a rule of its own instead (see `_peers`).
        has_rule = not has_egress_hook or (family.number, names.MARK, names.ROUTE_TABLE) in rules
        if not (has_gateway and has_ingress and is_hop_routed and is_hop_resolved and has_rule):
            return _BROKEN_BASE

    # Replies to the transparent proxy's connections are addressed to its clients.
    has_proxy_rule = (IPV4.number, names.PROXY_MARK, names.PROXY_ROUTE_TABLE) in rules
    proxy_routes = (route for route in node.routes if route.table == names.PROXY_ROUTE_TABLE)
    has_proxy_route = any(map(_is_default, proxy_routes))
    is_pool_exempt = (names.PROXY_ROUTE_TABLE, pool) in destinations
    return desired if has_proxy_rule and has_proxy_route and is_pool_exempt else _BROKEN_BASE


def _peers(node: _View, base: Base | None, *, has_egress_hook: bool) -> frozenset[Peer]:
    """Return the peers in the ingress device's FDB. An incomplete one has the address 0.0.0.0."""
    device = node.links.get(names.INGRESS_DEVICE)
    if device is None or base is None:
        return frozenset()
    routes = {(it.destination, it.via) for it in node.routes if it.index == device.index}
    defaults = (route for route in node.routes if _is_default(route))
    tables_with_default = {(rt.family_of(route.destination), route.table) for route in defaults}
    own_subnets = {family.node_subnet(base.index, base.pool) for family in node_families(base)}
    throws = (route for route in node.routes if route.destination in own_subnets)
    tables_with_throw = {(rt.family_of(route.destination), route.table) for route in throws}
    tables_with_rule = {(rule.family, rule.table) for rule in node.rules}
    return_tables = tables_with_default & tables_with_throw & tables_with_rule

    def is_complete(index: int, mac: str, family: Family) -> bool:
        hop = family.node_hop(index, base.pool)
        is_routed = (family.node_subnet(index, base.pool), hop) in routes
        is_resolved = (device.index, hop, mac) in node.permanent
        # With the egress hook, one table returns the replies to all peers (see `_base`).
        own_table = (family.number, names.PEER_ROUTE_TABLE_BASE + index)
        has_return_path = has_egress_hook or own_table in return_tables
        return is_routed and is_resolved and has_return_path

    found: set[Peer] = set()
    for entry in node.forwarding:
        if entry.index != device.index or entry.address is None:
            continue
        index = _node_index(entry.mac)
        if index is None:
            continue
        is_ready = all(is_complete(index, entry.mac, family) for family in node_families(base))
        found.add(Peer(index, entry.address if is_ready else _UNSPECIFIED))
    return frozenset(found)


def _node_index(mac: str) -> int | None:
    """Return the index of the node whose ingress device has a MAC address, if there is one."""
    index = int(mac.replace(":", ""), 16) & 0xFFFF
    return index if 1 <= index <= NODE_INDEX_MAX and ingress_mac(index) == mac else None


def _is_default(route: dumps.Route) -> bool:
    return route.destination.prefixlen == 0


def _encryption(view: _View, desired: EncryptionState | None) -> EncryptionState:
    if desired is None or not _is_usable(view, names.WIREGUARD_DEVICE):
        return _BROKEN_ENCRYPTION
    return desired if view.has_generation(encryption_rules.digest(desired)) else _BROKEN_ENCRYPTION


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
        segment = replace(segment, mtu=0)  # never desired, so the diff repairs the device
    return NetworkState(segment, _remotes(view, tunnel))


def _remotes(view: _View, tunnel: dumps.Link) -> frozenset[RemoteEndpoint]:
    """Return the remote endpoints of a VXLAN device.

    Each consists of a neighbor entry (IP to MAC address) and an FDB entry (MAC address to node). If
    one is missing, its address is 0.0.0.0, so that the diff removes or completes the other.
    """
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
    return frozenset(remotes)


def _sandbox(
    name: str,
    views: _Views,
    desired: SandboxState | None,
    rendered: _RenderedServices,
) -> SandboxState:
    """Return a sandbox's interfaces and VIP rules. "far" is a veth's end outside the sandbox."""
    view = views.sandboxes[name]
    if view is None:
        return SandboxState()
    if desired is not None and desired.is_writable:
        view = _with_default_routes(view)
    interfaces: dict[int, Port | Uplink] = {}
    outside = [views.node, *filter(None, views.networks.values())]
    for device, link in view.links.items():
        if (match := re.fullmatch("eth(0|[1-9][0-9]*)", device)) is None:
            continue
        number = int(match[1])
        far = names.port_name(name, number)
        if not any(far in other.links for other in outside):
            continue  # the task has created this device itself
        expected = None if desired is None else desired.interfaces.get(number)
        found = _interface(view, link, far, views)
        found = _with_ipv6(found, expected, view, link, far=far, node=views.node)
        interfaces[number] = _with_routes(found, expected, view, link)
    own = None
    if desired is not None and not desired.is_writable and desired.guest is None:
        own = own_address.observed(view.routes, view.address_chains, desired.own_address)
    return SandboxState(interfaces, _services(view, desired, rendered), own_address=own)


def _with_default_routes(view: _View) -> _View:
    """Take any default route, such as a VPN client's, for the one through the gateway.

    A missing one is still repaired, because a container that restarts keeps its sandbox.
    """
    main = {route.destination for route in view.routes if route.table == rt.RT_TABLE_MAIN}
    assumed: list[dumps.Route] = []
    for default in main.intersection(rt.DEFAULT_ROUTES.values()):
        for index, address, mac in view.permanent:
            is_gateway = mac == names.UPLINK_MAC
            if is_gateway and address is not None and address in default:  # of the same family
                assumed.append(dumps.Route(rt.RT_TABLE_MAIN, default, index, address))
    return replace(view, routes=[*assumed, *view.routes])


def _with_routes(
    found: Port | Uplink, expected: Port | Uplink | None, view: _View, link: dumps.Link
) -> Port | Uplink:
    """Add the expected routes that exist. A task with NET_ADMIN may have added others itself."""
    if not isinstance(found, Port) or not isinstance(expected, Port):
        return found
    own = [route for route in view.routes if route.index == link.index]
    mtu = max((route.mtu for route in own if route.destination == expected.subnet), default=0)
    return replace(found, routes=expected.routes & {it.destination for it in own}, route_mtu=mtu)


def _services(
    view: _View, desired: SandboxState | None, rendered: _RenderedServices
) -> tuple[VirtualService, ...] | None:
    """Return the desired services if the sandbox has their rules, and otherwise None."""
    services = None if desired is None else desired.services
    if services is None:
        return None
    tables = rendered[services]
    return services if view.has_generation(tables.digest, tables.targets) else None


def _interface(view: _View, link: dumps.Link, far: str, views: _Views) -> Port | Uplink:
    """Return an interface as a port if its far end is on a network's bridge, or else an uplink."""
    address = next((it for it in view.addresses if it.index == link.index), None)
    if address is None or isinstance(address.address, IPv6Address) or not link.is_up:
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
    if far is None or far.peer != link.index:
        return _BROKEN
    if not far.is_up or far.group != names.INSIDE_GROUP:  # the node's rules match on the group
        return _BROKEN
    via = _default_gateway(view, link, address, far, node)
    return _BROKEN if via is None else Uplink(address, via, link.mtu)


def _default_gateway(
    view: _View, link: dumps.Link, address: Address, far: dumps.Link, node: _View
) -> Address | None:
    """Return an uplink's gateway in the family of `address`, if both ends are set up for it."""
    node_routes = {(route.index, route.destination) for route in node.routes}
    is_routed_by_node = (far.index, ip_network(address)) in node_routes
    is_resolved_by_node = (far.index, address, link.mac) in node.permanent
    if not is_routed_by_node or not is_resolved_by_node:
        return None
    default = rt.DEFAULT_ROUTES[rt.family_of(address)]
    for route in view.routes:
        if route.destination == default and route.index == link.index and route.via is not None:
            is_resolved = (link.index, route.via, names.UPLINK_MAC) in view.permanent
            return route.via if is_resolved else None
    return None


def _with_ipv6(
    found: Port | Uplink,
    desired: Port | Uplink | None,
    view: _View,
    link: dumps.Link,
    *,
    far: str,
    node: _View,
) -> Port | Uplink:
    """Add the desired IPv6 address to an interface if it has it. Other addresses are the task's."""
    held = {(a.address, a.prefix_length) for a in view.addresses if a.index == link.index}
    match found, desired:
        case Port(), Port(address6=IPv6Interface() as wanted):
            if (wanted.ip, wanted.network.prefixlen) in held:
                return replace(found, address6=wanted)
        case Uplink(), Uplink(address6=IPv6Address() as address):
            via = _default_gateway(view, link, address, node.links[far], node)
            if (address, address.max_prefixlen) in held and via == UPLINK_HOP:
                return replace(found, address6=address)
        case _:
            pass
    return found


def _is_connected(view: _View, far: str, near: dumps.Link) -> bool:
    """Return whether the sandbox's device `near` is attached to the bridge of a network."""
    link = view.links.get(far)
    bridge = view.links.get(names.NETWORK_BRIDGE)
    if link is None or bridge is None:
        return False
    is_on_bridge = link.is_up and link.master == bridge.index
    has_fdb_entry = (link.index, near.mac) in view.located
    return is_on_bridge and link.peer == near.index and has_fdb_entry


def _node_sysctls(desired: NodeState) -> Sysctls:
    """Return the required sysctls of the node's devices, including its end of each uplink."""
    ports = [name for _, name in socket.if_nameindex() if names.is_port_name(name)]
    with_ipv6 = {
        names.port_name(name, number)
        for name, sandbox in desired.sandboxes.items()
        for number, interface in sandbox.interfaces.items()
        if interface.address6 is not None
    }
    uplinks = (it for port in ports for it in uplink_sysctls(port, has_ipv6=port in with_ipv6))
    return (*base_sysctls(desired.base), *uplinks)


def _remove_strays(directory: Path, views: _Views, found: Mapping[str, SandboxState]) -> list[str]:
    """Delete the veths that belong to no interface of the `found` sandboxes, and name them."""
    known: set[str] = set()
    for name, sandbox in found.items():
        known.update(names.port_names(name, sandbox.interfaces))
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
