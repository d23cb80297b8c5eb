"""Reads what a trusted HTTP proxy in front of the nodes reports about a request's visitor (pure).

Invariant: the visitor is the last address in `X-Forwarded-For` that is not a trusted proxy's.
Everything before it comes from the visitor, and is never read. With 10.0.5.0/24 trusted:

    X-Forwarded-For: 6.6.6.6, 192.0.2.7:50000       192.0.2.7
    X-Forwarded-For: 10.0.5.1

    X-Forwarded-For: 6.6.6.6, unknown, 10.0.5.1     no visitor

`dataplane.haproxy.visitors` applies the same rule to HTTP/2.

Source: RFC 9110 (5.3), and the manuals of the front ends in `docs/guides/https.md`.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import (
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
    collapse_addresses,
    ip_address,
)
from typing import NamedTuple

from dataplane.access import IpNetwork, networks
from dataplane.proxy.table import Target

HOPS_MAX = 6
"""Number of entries at the end of `X-Forwarded-For` among which the visitor must be."""
_FORWARDED_FOR = re.compile(rb"\nx-forwarded-for:([^\r]*+)", re.IGNORECASE)
_ENTRY = re.compile(r"\[([0-9a-fA-F:.]+)\](?::[0-9]+)?|([0-9.]+):[0-9]+|([0-9a-fA-F:.]+)")
"""An address. Azure's and optionally Amazon's load balancers add the visitor's port."""
_SCHEME_FIELDS = re.compile(
    rb"\n(?:(?:x|cloudfront)-forwarded-proto|cf-visitor):([^\r]*+)", re.IGNORECASE
)
"""`CF-Visitor` is `{"scheme":"https"}`. It outlasts a load balancer that resets the first field."""
_SCHEME = re.compile(rb"\b(?:http|ws)(s?)\b", re.IGNORECASE)
_CACHED_ADDRESSES_MAX = 4096


class AddressSet:
    """IP networks with a membership test whose cost barely depends on their number."""

    __slots__ = ("_firsts", "_lasts", "cidrs")

    def __init__(self, cidrs: tuple[str, ...] = ()) -> None:
        self.cidrs = cidrs
        merged = _collapsed(networks(cidrs))
        self._firsts = [_key(it.network_address) for it in merged]
        self._lasts = [_key(it.broadcast_address) for it in merged]

    def __contains__(self, address: str) -> bool:
        """Return whether a valid IP address is in one of the networks."""
        if not self._firsts:
            return False
        key = _key(_parsed(address))
        index = bisect_right(self._firsts, key) - 1
        return index >= 0 and key <= self._lasts[index]


class Upstream(NamedTuple):
    """The values in which requests must agree to share a connection to a replica."""

    target: Target
    host: str
    affinity: object = None
    """The visitor, or its preferred replica, if the route depends on it."""


@dataclass(slots=True)
class FrontEnd:
    """The state of a connection from a front end, whose requests are routed one by one."""

    address: str
    """The front end's address or, behind a PROXY header, the one that the header names."""
    visitor: str = ""
    """The address on whose behalf the latest request was made, or empty if it is unknown."""
    is_unencrypted: bool = False
    """Whether its requests are redirected to HTTPS, unless its HTTP headers count."""
    upstream: Upstream | None = None
    """The destination of the latest request, or None before the first."""
    answer: bytes = b""
    """The response to the latest request, if the proxy gives it itself."""


def read_visitor_untrusted(head: bytes, trusted: AddressSet) -> str | None:
    """Return the visitor's address in canonical form, given a trusted proxy's request head.

    The result is empty if the visitor is unknown, and None if the request has no `X-Forwarded-For`.
    """
    lines = _FORWARDED_FOR.findall(head)
    if not lines:
        return None
    entries = b" ".join(lines[-HOPS_MAX:]).replace(b",", b" ").rsplit(maxsplit=HOPS_MAX)
    for entry in reversed(entries[-HOPS_MAX:]):
        address = canonical_address(entry.decode("latin-1"))
        if not address or address not in trusted:
            return address
    return ""


def reports_plain_http_untrusted(head: bytes) -> bool:
    """Return whether a trusted proxy's request head says that the visitor does not use TLS.

    One mention of `https` outweighs the others, which may be about a later hop. A visitor that adds
    one only avoids its own redirect.
    """
    endings = _SCHEME.findall(b" ".join(_SCHEME_FIELDS.findall(head)))
    return bool(endings) and not any(endings)


def canonical_address(text: str) -> str:
    """Return an IP address without its brackets and port, or empty if `text` is no address."""
    found = _ENTRY.fullmatch(text)
    if found is None:
        return ""
    try:
        address = _parsed(found[1] or found[2] or found[3])
    except ValueError:
        return ""
    return str(address.ipv4_mapped or address if isinstance(address, IPv6Address) else address)


def without(listed: Iterable[IpNetwork], holes: Iterable[IpNetwork]) -> list[IpNetwork]:
    """Return the sorted networks that cover `listed` except for `holes`."""
    left = _collapsed(listed)
    for hole in holes:
        left = [part for network in left for part in _minus(network, hole)]
    return _collapsed(left)


def _minus(network: IpNetwork, hole: IpNetwork) -> Iterator[IpNetwork]:
    if network.version != hole.version or not network.overlaps(hole):
        yield network
    elif network.prefixlen < hole.prefixlen:
        for half in network.subnets():
            yield from _minus(half, hole)


def _collapsed(listed: Iterable[IpNetwork]) -> list[IpNetwork]:
    found = list(listed)
    ipv4 = collapse_addresses(it for it in found if isinstance(it, IPv4Network))
    ipv6 = collapse_addresses(it for it in found if isinstance(it, IPv6Network))
    return [*ipv4, *ipv6]


@lru_cache(maxsize=_CACHED_ADDRESSES_MAX)
def _parsed(address: str) -> IPv4Address | IPv6Address:
    return ip_address(address)


def _key(address: IPv4Address | IPv6Address) -> tuple[int, int]:
    return address.version, int(address)
