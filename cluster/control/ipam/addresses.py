"""Allocates IPv4 subnets from pools, and addresses from subnets (pure)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from ipaddress import AddressValueError, IPv4Address, IPv4Network, NetmaskValueError

from cluster.model.network import SubnetSpec
from dataplane.addressing import Address


def parse_subnet(text: str) -> IPv4Network | None:
    """Parse an IPv4 subnet in CIDR notation, or return None if `text` is invalid."""
    try:
        return IPv4Network(text)
    except (AddressValueError, NetmaskValueError, ValueError):
        return None


def address_to_int(address: str) -> int:
    """Convert a valid dotted IPv4 address to an integer.

    This skips the validation of `IPv4Address`, which is too slow for tens of thousands of
    addresses.
    """
    a, b, c, d = map(int, address.split("."))
    return a << 24 | b << 16 | c << 8 | d


def find_free_subnet(
    pools: Iterable[IPv4Network], prefix_length: int, taken: Iterable[IPv4Network]
) -> IPv4Network | None:
    """Return the lowest free subnet of the given size, or None if all pools are exhausted.

    Args:
        pools: The address pools to search, in order.
        prefix_length: Prefix length of the subnet.
        taken: Networks that the subnet must not overlap. They may overlap each other.
    """
    blocks = sorted((int(n.network_address), int(n.broadcast_address)) for n in taken)
    for pool in pools:
        if pool.prefixlen <= prefix_length:
            start = _first_gap(pool, 1 << (32 - prefix_length), blocks)
            if start is not None:
                return IPv4Network((start, prefix_length))
    return None


def _first_gap(pool: IPv4Network, size: int, blocks: Sequence[tuple[int, int]]) -> int | None:
    """Return the start of the lowest aligned range of `size` that avoids the sorted `blocks`."""
    start = int(pool.network_address)
    for first, last in blocks:
        if first >= start + size:
            break
        if last >= start:
            start = (last // size + 1) * size
    return start if start + size - 1 <= int(pool.broadcast_address) else None


def first_host(subnet: IPv4Network) -> Address:
    """Return the first host address of a subnet, which is its default gateway."""
    return subnet.network_address + 1


class AddressPool:
    """Allocates the free addresses of one subnet during one allocator pass.

    Addresses are allocated round-robin. A released address is therefore not reused immediately, so
    peers with a stale entry for it do not reach the wrong task.
    """

    def __init__(
        self, subnet: IPv4Network, spec: SubnetSpec | None, held: set[int], recent: int
    ) -> None:
        """Create the pool.

        Args:
            subnet: The network's subnet.
            spec: The user's subnet settings, if any. Their `ip_range` restricts the pool.
            held: The addresses in use, as integers. The pool modifies this set.
            recent: The most recently allocated address. Allocation continues after it.
        """
        within = parse_subnet(spec.ip_range) if spec and spec.ip_range else None
        span = within or subnet
        self._first = max(int(span.network_address), int(subnet.network_address) + 1)
        self._last = min(int(span.broadcast_address), int(subnet.broadcast_address) - 1)
        self._held = held
        self._next = recent + 1
        self._is_exhausted = False

    def take(self) -> str | None:
        """Allocate and return the next free address, or return None if the pool is exhausted."""
        if self._is_exhausted:
            return None
        start = min(max(self._next, self._first), self._last + 1)
        for span in (range(start, self._last + 1), range(self._first, start)):
            for number in span:
                if number not in self._held:
                    self._held.add(number)
                    self._next = number + 1
                    return str(IPv4Address(number))
        self._is_exhausted = True
        return None

    def release(self, address: str) -> None:
        """Mark an address as free again after `take` has allocated it."""
        self._held.discard(int(IPv4Address(address)))
        self._is_exhausted = False
