"""Manages the node's gateway device, its ingress VXLAN device and their routes.

All functions act on the calling thread's network namespace, which must be the node's. Every
function is safe to call again after an interrupted call.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Iterable
from ipaddress import IPv4Network
from pathlib import Path

from dataplane.addressing import (
    INGRESS_VNI,
    Address,
    gateway_address,
    gateway_subnet,
    ingress_address,
    ingress_mac,
    return_address,
)
from dataplane.diff import AddPeers, DropPeers
from dataplane.kernel import resets
from dataplane.kernel.names import (
    GATEWAY_DEVICE,
    INGRESS_DEVICE,
    INSIDE_GROUP,
    MARK,
    MARK_MASK,
    PEER_ROUTE_TABLE_BASE,
    PROXY_MARK,
    PROXY_ROUTE_TABLE,
    RETURN_MAC,
    ROUTE_TABLE,
    wireguard_path,
)
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import Channel
from dataplane.kernel.netlink.codec import Message
from dataplane.kernel.netns import correct_sysctls, run_in_namespace, write_sysctl
from dataplane.kernel.rules import ingress_rules
from dataplane.kernel.rules.nftables import Nft
from dataplane.state import Base

SYSCTLS = (
    *((f"net/ipv6/conf/{device}/disable_ipv6", "1") for device in (GATEWAY_DEVICE, INGRESS_DEVICE)),
    # Local clients may connect to a published port on 127.0.0.1; replies arrive on this device.
    (f"net/ipv4/conf/{INGRESS_DEVICE}/route_localnet", "1"),
    # Reverse path filtering needs the firewall mark to find the return route.
    (f"net/ipv4/conf/{INGRESS_DEVICE}/src_valid_mark", "1"),
)
_DEFAULT_ROUTE = IPv4Network("0.0.0.0/0")
_ALREADY = (errno.EEXIST,)
_GONE = (errno.ENODEV, errno.ENOENT, errno.ESRCH, errno.EADDRNOTAVAIL)


def create_base(directory: Path, base: Base, *, has_egress_hook: bool) -> None:
    """Create the gateway device, the ingress VXLAN device and their routes.

    Devices that are already configured correctly are kept, so their traffic is not interrupted.

    Args:
        directory: Directory in which network namespaces are pinned.
        base: The desired node-wide settings.
        has_egress_hook: Whether the kernel supports the netfilter egress hook.
    """
    with Channel() as channel:
        links = {link.name: link for link in dumps.read_links(channel.dump(rt.list_links()))}
        if GATEWAY_DEVICE not in links:
            # An empty bridge serves as a dummy device, because every supported kernel has bridges.
            channel.request(rt.create_bridge(GATEWAY_DEVICE, mtu=base.mtu))
        tunnel = links.get(INGRESS_DEVICE)
        if tunnel is not None and not is_ingress_device(tunnel, base):
            channel.request(rt.remove_link(INGRESS_DEVICE))
            tunnel = None
        if tunnel is None:
            _create_ingress_device(directory, base)
        gateway = socket.if_nametoindex(GATEWAY_DEVICE)
        device = socket.if_nametoindex(INGRESS_DEVICE)
        correct_sysctls(SYSCTLS)
        _set_addresses(channel, gateway, device, base)
        _remove_throw_routes(channel, keep=gateway_subnet(base.index, base.pool))
        channel.request(rt.set_link(gateway, mtu=base.mtu), rt.set_link(device))
        # Replies use a placeholder next hop. The egress hook redirects them to the entry node.
        via = return_address(base.pool)
        channel.request(rt.set_neighbor(device, via, RETURN_MAC))
        channel.request(*_return_routes(device, base, ROUTE_TABLE, via))
        _route_to_proxy(channel, base)
        if has_egress_hook:  # otherwise, `add_peers` adds a rule and a table per peer
            channel.request(_return_rule(rt.create_rule), ignore=_ALREADY)


def _route_to_proxy(channel: Channel, base: Base) -> None:
    """Route replies to the HTTPS proxy locally, although they are addressed to its clients."""
    channel.request(
        rt.set_local_route(socket.if_nametoindex("lo"), table=PROXY_ROUTE_TABLE),
        # Reverse path filtering also uses this table, so sandboxes must keep their normal routes.
        rt.set_throw_route(base.pool, table=PROXY_ROUTE_TABLE),
    )
    rule = rt.create_rule(
        mark=PROXY_MARK, mask=0xFFFFFFFF, table=PROXY_ROUTE_TABLE, priority=PROXY_ROUTE_TABLE
    )
    channel.request(rule, ignore=_ALREADY)


def prepare_for_proxy() -> None:
    """Disable TCP early demux, which would disrupt packet forwarding while the HTTPS proxy runs.

    With early demux, the kernel looks for a matching local socket before it routes a packet. The
    proxy connects to tasks from its clients' IP addresses. A client's packet that should be
    forwarded to a task could therefore match one of the proxy's sockets, and would not be
    forwarded.
    """
    write_sysctl("net/ipv4/tcp_early_demux", "0")


def is_ingress_device(link: dumps.Link, base: Base) -> bool:
    """Return whether `link` is the ingress VXLAN device and has the settings in `base`."""
    return (
        link.kind == "vxlan"
        and link.vni == INGRESS_VNI
        and link.tunnel == base.tunnel
        and link.port == base.port
        and link.mac == ingress_mac(base.index)
        and link.mtu == base.ingress_mtu
        and link.group == INSIDE_GROUP
    )


def remove_base(nft: Nft) -> None:
    """Delete the node's nftables tables, routing rules, gateway device and ingress VXLAN device."""
    nft.run(ingress_rules.remove())
    with Channel() as channel:
        rules = dumps.read_rules(channel.dump(rt.list_rules()))
        channel.request(
            *(
                rt.remove_rule(mark=r.mark, mask=r.mask, table=r.table, priority=r.priority)
                for r in rules
                if (r.priority == ROUTE_TABLE and r.mark & MARK_MASK == MARK)
                or (r.priority == PROXY_ROUTE_TABLE and r.mark == PROXY_MARK)
            ),
            rt.remove_route(_DEFAULT_ROUTE, table=PROXY_ROUTE_TABLE),
            rt.remove_link(INGRESS_DEVICE),
            rt.remove_link(GATEWAY_DEVICE),
            ignore=_GONE,
        )
        _remove_throw_routes(channel)


def _remove_throw_routes(channel: Channel, keep: IPv4Network | None = None) -> None:
    """Delete hivewire's `throw` routes, except those for the subnet `keep`.

    They have no interface, so the kernel does not remove them when a device is deleted.
    """
    routes = dumps.read_routes(channel.dump(rt.list_routes()))
    stale = [
        rt.remove_route(route.destination, table=route.table)
        for route in routes
        if (
            route.table in (ROUTE_TABLE, PROXY_ROUTE_TABLE)
            or route.table & MARK_MASK == PEER_ROUTE_TABLE_BASE
        )
        and route.index == 0
        and route.destination != keep
    ]
    channel.request(*stale, ignore=_GONE)


def _create_ingress_device(directory: Path, base: Base) -> None:
    node = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        request = rt.create_vxlan(
            INGRESS_DEVICE,
            vni=INGRESS_VNI,
            local=base.tunnel,
            port=base.port,
            mtu=base.ingress_mtu,
            mac=ingress_mac(base.index),
            group=INSIDE_GROUP,
            namespace=node,
        )
        # The UDP socket stays in the namespace of the request: the WireGuard one, if encrypted.
        socket_namespace = wireguard_path(directory) if base.is_encrypted else None
        with run_in_namespace(socket_namespace, Channel) as channel:
            channel.request(request)
    finally:
        os.close(node)


def _set_addresses(channel: Channel, gateway: int, device: int, base: Base) -> None:
    subnet = gateway_subnet(base.index, base.pool)
    desired = {
        (gateway, gateway_address(base.index, base.pool), subnet.prefixlen),
        (device, ingress_address(base.index, base.pool), 32),
    }
    found = {
        (address.index, address.address, address.prefix_length)
        for address in dumps.read_addresses(channel.dump(rt.list_addresses()))
        if address.index in (gateway, device)
    }
    channel.request(*(rt.remove_address(*address) for address in found - desired), ignore=_GONE)
    channel.request(*(rt.set_address(*address) for address in desired - found))


def _return_routes(device: int, base: Base, table: int, via: Address) -> Iterable[Message]:
    # Packets from the entry node to a local sandbox are also marked, and must not be sent back.
    yield rt.set_throw_route(gateway_subnet(base.index, base.pool), table=table)
    yield rt.set_route(_DEFAULT_ROUTE, index=device, via=via, table=table)


def _return_rule(build: Callable[..., Message], peer: int | None = None) -> Message:
    if peer is None:
        return build(mark=MARK, mask=MARK_MASK, table=ROUTE_TABLE, priority=ROUTE_TABLE)
    table = PEER_ROUTE_TABLE_BASE + peer
    return build(mark=MARK + peer, mask=0xFFFFFFFF, table=table, priority=ROUTE_TABLE)


def add_peers(operation: AddPeers, *, has_egress_hook: bool) -> None:
    """Add the routes, FDB entries and ARP entries that reach other nodes over the ingress VXLAN."""
    device, base = socket.if_nametoindex(INGRESS_DEVICE), operation.base
    messages: list[Message] = []
    rules: list[Message] = []
    for peer in operation.peers:
        mac, hop = ingress_mac(peer.index), ingress_address(peer.index, base.pool)
        messages.append(rt.set_tunnel_entry(device, mac, peer.address))
        messages.append(rt.set_neighbor(device, hop, mac))
        messages.append(rt.set_route(gateway_subnet(peer.index, base.pool), index=device, via=hop))
        if not has_egress_hook:
            table = PEER_ROUTE_TABLE_BASE + peer.index
            messages.extend(_return_routes(device, base, table, hop))
            rules.append(_return_rule(rt.create_rule, peer.index))
    with Channel() as channel:
        channel.request(*messages)
        channel.request(*rules, ignore=_ALREADY)


def drop_peers(operation: DropPeers) -> None:
    """Reset the connections to removed nodes, and delete their routes, FDB and ARP entries."""
    device, pool = socket.if_nametoindex(INGRESS_DEVICE), operation.base.pool
    # Reset first. If this is interrupted, the remaining routes cause the operation to be retried.
    resets.reset_subnets([gateway_subnet(peer.index, pool) for peer in operation.peers])
    messages: list[Message] = []
    for peer in operation.peers:
        messages.append(rt.remove_route(gateway_subnet(peer.index, pool), index=device))
        messages.append(rt.remove_neighbor(device, ingress_address(peer.index, pool)))
        messages.append(rt.remove_tunnel_entry(device, ingress_mac(peer.index)))
        messages.append(_return_rule(rt.remove_rule, peer.index))
        table = PEER_ROUTE_TABLE_BASE + peer.index
        messages.append(rt.remove_route(_DEFAULT_ROUTE, index=device, table=table))
    with Channel() as channel:
        channel.request(*messages, ignore=_GONE)
