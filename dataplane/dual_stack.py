"""Derives the IPv6 addresses of dual-stack networks from their IPv4 addresses (pure).

IPv4 is the identity of every task, VIP and node. An IPv6 address is the IPv6 subnet plus the offset
of the IPv4 address in its subnet, so IPv6 needs no allocator, gossip record or MAC address.

Source: RFC 4193 (unique local addresses); `docs/design/data-plane.md`.
"""

import hashlib
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Interface, IPv6Network

from dataplane.addressing import GATEWAY_POOL_PREFIX_LENGTH, Address

IPV6_MTU_MIN = 1280
"""The smallest MTU, in bytes, at which an interface supports IPv6 (RFC 8200, section 5)."""
_EXTRA_BITS = 96
"""The number of bits by which an IPv6 address is longer than an IPv4 address."""
_LINK_LOCAL = IPv6Address("fe80::")
UPLINK_HOP = _LINK_LOCAL + 1
"""The IPv6 default gateway of a task. It is a permanent neighbor entry that no device holds."""
RETURN_HOP = _LINK_LOCAL + 0xFFFE
"""The IPv6 counterpart of `addressing.return_address`."""


@dataclass(frozen=True, slots=True)
class SubnetPair:
    """An IPv4 subnet, and an IPv6 subnet that is at least as large."""

    ipv4: IPv4Network
    ipv6: IPv6Network

    def to_ipv6(self, address: Address) -> IPv6Address:
        """Return the IPv6 address that corresponds to an address in the IPv4 subnet."""
        return self.ipv6.network_address + (int(address) - int(self.ipv4.network_address))

    def interface(self, address: Address) -> IPv6Interface:
        """Return the result of `to_ipv6` with the prefix length of the IPv6 subnet."""
        return IPv6Interface((int(self.to_ipv6(address)), self.ipv6.prefixlen))

    def to_ipv4(self, address: Address) -> IPv4Address | None:
        """Return the IPv4 address that corresponds to an IPv6 address, or None if there is none."""
        offset = int(address) - int(self.ipv6.network_address)
        if isinstance(address, IPv4Address) or not 0 <= offset < self.ipv4.num_addresses:
            return None
        return self.ipv4.network_address + offset

    def subnet_to_ipv6(self, subnet: IPv4Network) -> IPv6Network:
        """Return the IPv6 addresses that correspond to a part of the IPv4 subnet."""
        return IPv6Network((self.to_ipv6(subnet.network_address), subnet.prefixlen + _EXTRA_BITS))


def cluster_prefix(cluster_id: str) -> IPv6Network:
    """Return the cluster's unique local /48. Its global ID is a hash of the random cluster ID."""
    global_id = hashlib.sha256(cluster_id.encode()).digest()[:5]
    return IPv6Network((b"\xfd" + global_id + bytes(10), 48))


def gateway_pool6(cluster_id: str) -> IPv6Network:
    """Return the IPv6 counterpart of the gateway pool, in the first /64 of the cluster's prefix."""
    first = cluster_prefix(cluster_id).network_address
    return IPv6Network((first, GATEWAY_POOL_PREFIX_LENGTH + _EXTRA_BITS))


def node_hop(index: int) -> IPv6Address:
    """Return the next hop that stands for node `index` on the ingress VXLAN.

    It is link-local, because the kernel rejects any other next hop that one of the host's own
    routes covers. It is a permanent neighbor entry that no device holds.
    """
    return _LINK_LOCAL + index
