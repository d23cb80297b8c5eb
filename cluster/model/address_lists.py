"""Parses the labels whose value is a list of IP addresses and CIDRs (pure)."""

from __future__ import annotations

from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network

from cluster.model.errors import InvalidArgumentError
from dataplane.access import IpNetwork

_IPV4_MAPPED = IPv6Network("::ffff:0:0/96")


def read_networks(label: str, text: str, count_max: int) -> list[IpNetwork]:
    """Parse a comma-separated list of IPv4 and IPv6 addresses and CIDRs, which may be empty.

    Raises:
        InvalidArgumentError: If an item is malformed, or there are more than `count_max`.
    """
    parts = [part.strip() for part in text.split(",") if part.strip()]
    if len(parts) > count_max:
        raise InvalidArgumentError(f"invalid label {label}: expected at most {count_max} networks")
    try:
        return list(map(_network, parts))
    except ValueError as error:
        raise InvalidArgumentError(
            f"invalid label {label}: expected IP addresses or CIDRs such as "
            f"10.0.5.0/24,192.0.2.7,2001:db8::/48 ({error})"
        ) from None


def read_restriction(label: str, text: str, count_max: int) -> tuple[str, ...]:
    """Parse a list that restricts access, and return sorted CIDRs that do not overlap.

    The addresses `0.0.0.0` and `::` stand for their whole family, as in bind(2).

    Raises:
        InvalidArgumentError: If the list is malformed, too long or empty.
    """
    found = [
        it.supernet(new_prefix=0) if it.is_unspecified else it
        for it in read_networks(label, text, count_max)
    ]
    if not found:  # typically an unset variable in a Compose file
        raise InvalidArgumentError(
            f"invalid label {label} {text!r}: expected IP addresses or CIDRs; remove the label "
            "to lift the restriction"
        )
    ipv4 = collapse_addresses(it for it in found if isinstance(it, IPv4Network))
    ipv6 = collapse_addresses(it for it in found if isinstance(it, IPv6Network))
    return tuple(map(str, (*ipv4, *ipv6)))


def _network(text: str) -> IpNetwork:
    if "%" in text:
        raise ValueError(f"{text!r} has a zone, which differs between nodes")
    network = ip_network(text)
    if isinstance(network, IPv6Network) and network.subnet_of(_IPV4_MAPPED):
        raise ValueError(f"{text!r} is an IPv4-mapped address: write it as IPv4")
    return network
