"""Egress policies: the destinations outside the cluster that a task may connect to (pure).

The kernel enforces addresses (`dataplane.kernel.rules.egress_rules`). For a name, the DNS sidecar
*grants* the addresses of each answer before the task receives it (`dataplane.dns.egress`).

Source: `docs/design/data-plane.md`.
"""

import hashlib
import re
from dataclasses import dataclass
from functools import cached_property
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_network

from dataplane.access import IpNetwork
from dataplane.addressing import PORT_MAX, Address

DESTINATIONS_MAX = 64
GRANT_TIMEOUT_S = 3600
"""Time for which an address stays open after a DNS answer, if the task does not use it."""
NAME_LENGTH_MAX = 253
_LABELS = r"(?:[a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}"
_NAME = re.compile(_LABELS)
_DESTINATION = re.compile(
    r"(?:(?P<ipv4>[0-9./]+)|\[(?P<ipv6>[0-9a-f.]*:[0-9a-f:./]+)\]"
    rf"|(?P<name>(?:\*\.)?{_LABELS}))(?::(?P<port>[1-9][0-9]{{0,4}}))?"
)
_NAT64 = IPv6Network("64:ff9b::/96")
_GLOBAL_UNICAST = IPv6Network("2000::/3")
_SPECIAL = tuple(map(ip_network, ("192.0.0.0/24", "224.0.0.0/4", "168.63.129.16", "2002::/16")))
"""Special ranges that `is_global` accepts, at least in some versions of Python.

They are IETF protocol assignments, multicast, Azure's metadata service, and 6to4.
"""


@dataclass(frozen=True, slots=True)
class Destination:
    """One entry of an egress policy. `str` returns its canonical text."""

    host: str | IpNetwork
    """An address range, or a DNS name in lowercase that may start with `*.`."""
    port: int = 0
    """A TCP and UDP port. For an address range, 0 stands for all ports and protocols."""

    def __str__(self) -> str:
        host = self.host
        is_address = not isinstance(host, str) and host.num_addresses == 1
        text = str(host).partition("/")[0] if is_address else str(host)
        text = f"[{text}]" if isinstance(host, IPv6Network) else text
        return f"{text}:{self.port}" if self.port else text

    def has_name(self, name: str) -> bool:
        """Return whether this entry lists a lowercase name. A wildcard matches at any depth."""
        if not isinstance(self.host, str):
            return False
        matches = name.endswith(self.host[1:]) if self.host.startswith("*") else name == self.host
        return matches and bool(_NAME.fullmatch(name))  # last, because it takes the longest

    def has_address(self, address: Address, port: int) -> bool:
        """Return whether this entry is a range that admits an address and port."""
        return not isinstance(self.host, str) and address in self.host and self.port in (0, port)


def parse_destination(text: str) -> Destination:
    """Parse `NAME:PORT`, `*.DOMAIN:PORT` or `RANGE[:PORT]`. IPv6 is written in brackets.

    Raises:
        ValueError: If the text is malformed.
    """
    match = _DESTINATION.fullmatch(text.lower()) if text.isascii() else None
    if match is None or (port := int(match["port"] or 0)) > PORT_MAX:
        raise ValueError(f"invalid destination {text!r}")
    if (name := match["name"]) is None:
        return Destination(ip_network(match["ipv4"] or match["ipv6"]), port)
    if not port or len(name) > NAME_LENGTH_MAX:
        raise ValueError(f"invalid destination {text!r}: expected a DNS name with a port")
    return Destination(name, port)


@dataclass(frozen=True)
class EgressPolicy:
    """The outside destinations that a task may connect to. Overlay networks are not affected."""

    entries: tuple[str, ...] = ()
    """Texts that `parse_destination` accepts."""

    @cached_property
    def destinations(self) -> tuple[Destination, ...]:
        """The parsed entries."""
        return tuple(map(parse_destination, self.entries))

    @property
    def names(self) -> frozenset[str]:
        """The entries that are DNS names."""
        return frozenset(str(it) for it in self.destinations if isinstance(it.host, str))

    def ports_of(self, name: str) -> set[int]:
        """Return the ports that are listed for a name. If there are none, it does not resolve."""
        return {it.port for it in self.destinations if it.has_name(name)}

    def admits(self, name: str, address: Address, port: int) -> bool:
        """Return whether a task may connect to an address that it has resolved from `name`."""
        is_granted = is_public(address) and port in self.ports_of(name)
        return is_granted or any(it.has_address(address, port) for it in self.destinations)

    def grant_key(self, sandbox_id: str) -> bytes:
        """Return the 8 bytes that start each grant for a sandbox.

        They depend on the names, so the kernel ignores the grants of an outdated policy.
        """
        return hashlib.sha256(" ".join((sandbox_id, *sorted(self.names))).encode()).digest()[:8]


def is_public(address: Address) -> bool:
    """Return whether an address is on the Internet, so that a DNS answer alone may open it."""
    if address in _NAT64:
        return is_public(IPv4Address(address.packed[-4:]))
    if isinstance(address, IPv6Address) and address not in _GLOBAL_UNICAST:
        return False
    return address.is_global and not any(address in it for it in _SPECIAL)
