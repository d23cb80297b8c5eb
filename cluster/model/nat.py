"""Tells at which addresses a node may try another, and where NAT lies between two (pure).

Reachability and NAT belong to a pair of nodes. The decisions here use all
addresses of the two hosts, and the one at which gossip reaches the peer. `is_behind_nat` alone is
about one node, and says only that its advertised address is a router's.
"""

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Network, ip_address

from cluster.model.assignment import ClusterInfo, NodeInfo
from cluster.model.node import Feature, Node, NodeDescription

PRIVATE_ADDRESSES_MAX = 3
"""Workers report their own addresses, to which other nodes then send challenges."""
_PRIVATE = tuple(
    map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"))
)
"""The ranges of RFC 1918 and RFC 6598."""
_SPECIAL = tuple(
    map(IPv4Network, ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "192.0.0.0/24", "224.0.0.0/3"))
)
"""The ranges that are neither private nor public (RFC 6890)."""
_CACHED_ADDRESSES_MAX = 16_384


@lru_cache(maxsize=_CACHED_ADDRESSES_MAX)
def _range_of(address: str) -> IPv4Network | None:
    """Return the private or special range that contains an IP address."""
    parsed = ip_address(address)
    return next((it for it in (*_PRIVATE, *_SPECIAL) if parsed in it), None)


def _is_private(address: str) -> bool:
    return bool(address) and _range_of(address) in _PRIVATE


def _is_public(address: str) -> bool:
    """Return whether an IP address needs no NAT. That holds for IPv6."""
    return bool(address) and _range_of(address) is None


def _is_like_a_bridge(address: str) -> bool:
    """Return whether an address starts its subnet, as on the bridges of Docker and libvirt."""
    return address.endswith(".1")


def _likeliest_private(addresses: Iterable[str]) -> tuple[str, ...]:
    ranked = sorted(filter(_is_private, addresses), key=_is_like_a_bridge)
    return tuple(ranked[:PRIVATE_ADDRESSES_MAX])


def is_behind_nat(advertised: str, description: NodeDescription) -> bool:
    """Return whether a node advertises an IPv4 address that its host does not have."""
    if not advertised or Feature.CLEAR_NETWORKS in description.features:
        return False
    is_local = advertised in description.addresses or ip_address(advertised).is_loopback
    return not is_local and ":" not in advertised


def lan_addresses(node: Node) -> tuple[str, ...]:
    """Return the private addresses that are better than a router's advertised one."""
    if not is_behind_nat(node.address, node.description):
        return ()
    return _likeliest_private(node.description.addresses)


def fallback_addresses(node: Node) -> tuple[str, ...]:
    """Return the host's other addresses, for peers that get no answer at the advertised one.

    Together with `lan_addresses`, these are at most `PRIVATE_ADDRESSES_MAX` private addresses, and
    one public one. Gossip binds an advertised IPv6 address, so such a node has no others.
    """
    if not (_is_private(node.address) or _is_public(node.address)) or ":" in node.address:
        return ()
    held = node.description.addresses
    public = [it for it in held if _is_public(it)][:1]
    private = () if lan_addresses(node) else _likeliest_private(held)
    return tuple(it for it in (*private, *public) if it != node.address)


def host_addresses(node: NodeInfo) -> tuple[str, ...]:
    """Return the known addresses of a node's own interfaces."""
    advertised = () if node.is_behind_nat else (node.address,)
    return (*advertised, *node.lan_addresses, *node.fallback_addresses)


def _has_public_address(node: NodeInfo) -> bool:
    return any(map(_is_public, host_addresses(node)))


def worth_trying(own: NodeInfo, addresses: Iterable[str]) -> tuple[str, ...]:
    """Return those of a peer's unadvertised addresses to which this node may send challenges.

    Hosting providers take packets for private addresses as a network scan. A host with a public
    address therefore tries only the private ranges in which it has an address itself.
    """
    held = host_addresses(own)
    attached = {_range_of(it) for it in held if it == own.address or not _is_like_a_bridge(it)}
    is_on_internet = _has_public_address(own)
    return tuple(
        address
        for address in addresses
        if address not in (own.address, *held)
        if _is_public(address) or _range_of(address) in attached or not is_on_internet
    )


def is_translated(node: NodeInfo, address: str) -> bool:
    """Return whether a node's packets may pass its NAT router on a path with `address` at one end.

    A node that has only private addresses needs NAT on every path through the internet, whatever it
    advertises. One that was seen behind a router may need it on any path.
    """
    has_only_private = _is_private(node.address) and not _has_public_address(node)
    return node.is_behind_nat or (has_only_private and _is_public(address))


def is_dialable(node: NodeInfo, address: str) -> bool:
    """Return whether the address in use is the node's own, and not that of a NAT router."""
    return address in host_addresses(node)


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
    return not any(map(_has_public_address, pair)) and any(it.is_behind_nat for it in pair)
