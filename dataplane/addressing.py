"""Derives a node's addresses from its index, identically on every node (pure).

Most addresses come from the cluster's gateway pool, a /12 that no overlay subnet may overlap. Node
N owns the Nth /24 of the pool, its gateway subnet, which includes its address on the ingress VXLAN.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Address

Address = IPv4Address | IPv6Address
"""IP address of an endpoint, a node or a VIP. The kernel data plane forwards only IPv4, so planners
omit addresses that are in none of its subnets.
"""
NODE_INDEX_MAX = 4094
"""Highest node index. It must fit the 12 bits of the firewall mark that records a connection's
entry node.
"""
GATEWAY_POOL = IPv4Network("100.64.0.0/12")
"""Default gateway pool, in the shared address space of RFC 6598."""
GATEWAY_POOL_PREFIX_LENGTH = 12
GATEWAY_POOLS = (
    GATEWAY_POOL,
    IPv4Network("10.224.0.0/12"),
    IPv4Network("10.208.0.0/12"),
    IPv4Network("172.16.0.0/12"),
    IPv4Network("240.0.0.0/12"),
)
"""Gateway pools that a new cluster tries, in order. The last is reserved space that no host should
use.
"""
SHARED_SPACE = IPv4Network("100.64.0.0/10")
"""The shared address space for carrier-grade NAT (RFC 6598)."""
INGRESS_VNI = 4096
"""VXLAN network identifier of the routed ingress network; overlay networks start above it."""
GATEWAY_HOSTS = range(2, 254)
"""Host numbers in a gateway subnet that can be assigned to tasks."""
_INGRESS_HOST = 254
_WIREGUARD_POOL = IPv4Network("240.16.0.0/16")
"""Addresses inside the WireGuard tunnels. The range is reserved (RFC 1112), so it cannot contain a
node's data-path address.
"""


def conflicting_network(pool: IPv4Network, in_use: Iterable[IPv4Network]) -> IPv4Network | None:
    """Return a network of `in_use` that conflicts with the gateway pool, or None if there is none.

    A network in the shared address space counts as all of 100.64.0.0/10. Its users (Tailscale,
    carrier-grade NAT) drop packets from that whole range when they arrive on another interface.
    """
    for network in in_use:
        whole = SHARED_SPACE if network.overlaps(SHARED_SPACE) else network
        if pool.overlaps(whole) or pool.overlaps(network):
            return network
    return None


def gateway_subnet(index: int, pool: IPv4Network) -> IPv4Network:
    """Return the /24 from which node `index` assigns its sandboxes' gateway addresses."""
    return IPv4Network((int(pool.network_address) + (_checked(index) << 8), 24))


def gateway_address(index: int, pool: IPv4Network) -> IPv4Address:
    """Return the node's own address in its gateway subnet: the default gateway of its sandboxes."""
    return gateway_subnet(index, pool).network_address + 1


def ingress_address(index: int, pool: IPv4Network) -> IPv4Address:
    """Return the address of node `index` on the ingress VXLAN."""
    return gateway_subnet(index, pool).network_address + _INGRESS_HOST


def return_address(pool: IPv4Network) -> IPv4Address:
    """Return the placeholder next hop for replies over the ingress VXLAN.

    No node has this address. It stands for the node at which the connection entered the cluster.
    """
    return pool.network_address + _INGRESS_HOST


def ingress_mac(index: int) -> str:
    """Return the MAC address of node `index` on the ingress VXLAN."""
    return f"02:fe:00:00:{_checked(index) >> 8:02x}:{index & 255:02x}"


def wireguard_address(index: int) -> IPv4Address:
    """Return the address of node `index` inside the WireGuard tunnels."""
    return _WIREGUARD_POOL.network_address + _checked(index)


def is_wireguard_address(address: Address) -> bool:
    """Return whether the address is in the range used inside the WireGuard tunnels."""
    return address in _WIREGUARD_POOL


def endpoint_mac(address: Address) -> str:
    """Return the MAC of the endpoint with this overlay address (Docker's 02:42 scheme)."""
    return "02:42:" + ":".join(f"{byte:02x}" for byte in address.packed[-4:])


def _checked(index: int) -> int:
    if not 1 <= index <= NODE_INDEX_MAX:
        raise ValueError(f"invalid node index {index}: expected 1 to {NODE_INDEX_MAX}")
    return index
