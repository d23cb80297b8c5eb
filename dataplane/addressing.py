"""Addresses that follow from a node's index: the same on every node without any exchange (pure).

They come from the cluster's gateway pool, a /12 that no overlay subnet may overlap: node N owns the
gateway subnet number N of it, a /24, and in that the address of its end of the ingress VXLAN.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Address

Address = IPv4Address | IPv6Address
"""Of an endpoint, a node or a virtual IP. The kernel data plane forwards IPv4 only: planners leave
out what is in none of its subnets."""
NODE_INDEX_MAX = 4094
"""The index must fit the 12 bits of the firewall mark that remembers a connection's entry node."""
GATEWAY_POOL = IPv4Network("100.64.0.0/12")
"""The usual pool, in shared address space (RFC 6598)."""
GATEWAY_POOL_PREFIX_LENGTH = 12
GATEWAY_POOLS = (
    GATEWAY_POOL,
    IPv4Network("10.224.0.0/12"),
    IPv4Network("10.208.0.0/12"),
    IPv4Network("172.16.0.0/12"),
    IPv4Network("240.0.0.0/12"),
)
"""Pools that a new cluster tries, in this order; in the last one no machine should be."""
SHARED_SPACE = IPv4Network("100.64.0.0/10")
"""Shared address space (RFC 6598)."""
INGRESS_VNI = 4096
"""VXLAN network identifier of the routed ingress network; overlay networks start above it."""
GATEWAY_HOSTS = range(2, 254)
"""Offsets in a gateway subnet that tasks may have."""
_INGRESS_HOST = 254
_WIREGUARD_POOL = IPv4Network("240.16.0.0/16")
"""Reserved (RFC 1112): no machine has its data-path address there."""


def conflicting_network(pool: IPv4Network, in_use: Iterable[IPv4Network]) -> IPv4Network | None:
    """Return a network that a machine uses and that `pool` cannot be used beside; None: none.

    Whoever uses a part of shared address space (Tailscale, carriers' NAT) takes all of it for its
    own: its firewall drops what comes from there by another way.
    """
    for network in in_use:
        whole = SHARED_SPACE if network.overlaps(SHARED_SPACE) else network
        if pool.overlaps(whole) or pool.overlaps(network):
            return network
    return None


def gateway_subnet(index: int, pool: IPv4Network) -> IPv4Network:
    """Return the /24 that node `index` gives its sandboxes' gateway interfaces from."""
    return IPv4Network((int(pool.network_address) + (_checked(index) << 8), 24))


def gateway_address(index: int, pool: IPv4Network) -> IPv4Address:
    """Return the address of node `index` itself in its gateway subnet."""
    return gateway_subnet(index, pool).network_address + 1


def ingress_address(index: int, pool: IPv4Network) -> IPv4Address:
    """Return the address of node `index` on the ingress VXLAN."""
    return gateway_subnet(index, pool).network_address + _INGRESS_HOST


def return_address(pool: IPv4Network) -> IPv4Address:
    """Return the next hop on the ingress VXLAN that stands for "the entry node": no node has it."""
    return pool.network_address + _INGRESS_HOST


def ingress_mac(index: int) -> str:
    """Return the MAC of node `index` on the ingress VXLAN."""
    return f"02:fe:00:00:{_checked(index) >> 8:02x}:{index & 255:02x}"


def wireguard_address(index: int) -> IPv4Address:
    """Return the address of node `index` inside of its encrypted tunnels, where nothing else is."""
    return _WIREGUARD_POOL.network_address + _checked(index)


def is_wireguard_address(address: Address) -> bool:
    """Return whether an address is one of `wireguard_address`."""
    return address in _WIREGUARD_POOL


def endpoint_mac(address: Address) -> str:
    """Return the MAC of the endpoint with this overlay address (Docker's 02:42 scheme)."""
    return "02:42:" + ":".join(f"{byte:02x}" for byte in address.packed[-4:])


def _checked(index: int) -> int:
    if not 1 <= index <= NODE_INDEX_MAX:
        raise ValueError(f"node index {index} is not in 1..{NODE_INDEX_MAX}")
    return index
