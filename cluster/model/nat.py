"""Tells which nodes are behind NAT, and at which private addresses they may answer (pure)."""

from __future__ import annotations

from ipaddress import IPv4Network, ip_address

from cluster.model.assignment import ClusterInfo, NodeInfo
from cluster.model.node import Feature, Node, NodeDescription

LAN_ADDRESSES_MAX = 3
"""Workers report their own addresses, to which other nodes then send challenges."""
_PRIVATE = tuple(
    map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"))
)


def is_private(address: str) -> bool:
    """Return whether an IP address is in a range of RFC 1918 or RFC 6598."""
    return bool(address) and any(ip_address(address) in it for it in _PRIVATE)


def is_behind_nat(advertised: str, description: NodeDescription) -> bool:
    """Return whether a node advertises an IPv4 address that its host does not have."""
    if not advertised or Feature.CLEAR_NETWORKS in description.features:
        return False
    is_local = advertised in description.addresses or ip_address(advertised).is_loopback
    return not is_local and ":" not in advertised


def lan_addresses(node: Node) -> tuple[str, ...]:
    """Return the likeliest private addresses of a node behind NAT."""
    if not is_behind_nat(node.address, node.description):
        return ()
    private = filter(is_private, node.description.addresses)
    # The bridges of Docker and libvirt have the first address of their subnets.
    return tuple(sorted(private, key=lambda it: it.endswith(".1"))[:LAN_ADDRESSES_MAX])


def is_in_lan(node: NodeInfo) -> bool:
    """Return whether a node may be unreachable from the internet."""
    return node.is_behind_nat or is_private(node.address)


def is_dialable(node: NodeInfo, address: str) -> bool:
    """Return whether the address in use is the node's own, and not that of a NAT router."""
    return address in node.lan_addresses if node.is_behind_nat else address == node.address


def needs_tunnel_probe(info: ClusterInfo, node: NodeInfo, address: str) -> bool:
    """Return whether an answer at the address in use would not show that a node's host is up.

    A NAT router may be there, or a host that has rejoined under another ID. Any worker can register
    the address, so that alone does not show that the node is gone.
    """
    is_shared = any(it.data_address == node.data_address for it in info.nodes if it.id != node.id)
    return is_shared or (info.is_ingress_encrypted and not is_dialable(node, address))


def may_nat_separate(info: ClusterInfo, one: str, other: str) -> bool:
    """Return whether NAT can explain that the nodes with these IDs do not reach each other."""
    pair = [it for it in info.nodes if it.id in (one, other)]
    return all(map(is_in_lan, pair)) and any(it.is_behind_nat for it in pair)
