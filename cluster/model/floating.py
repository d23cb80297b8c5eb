"""Floating addresses: IP addresses that one node holds at a time (pure)."""

from __future__ import annotations

import re
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address

from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NodeId

ADDRESSES_MAX = 16
"""Maximum number of floating addresses. Each causes about eight broadcasts per second."""
_INTERFACE = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,14}")


@dataclass(frozen=True, slots=True)
class FloatingAddress:
    """A floating address, as the managers store it."""

    address: str
    """An IPv4 or IPv6 address in canonical form."""
    constraints: tuple[str, ...] = ()
    """Placement constraints that a holder must meet."""
    interface: str = ""
    """The holder's interface, or "" for the one whose subnet contains the address."""
    uses_hook: bool = False
    """Whether the leader selects the holder, which then runs its `--address-hook`.

    Otherwise, the nodes elect the holder on the link, and the managers do not know it.
    """
    holder: NodeId | None = None
    """The node that the leader has selected, if `uses_hook` is set."""
    term: int = 0
    """Increases with each change of `holder`, so that a node that is selected again notices."""


@dataclass(frozen=True, slots=True)
class FloatingInfo:
    """A floating address, as the managers send it to all nodes."""

    spec: FloatingAddress
    candidates: tuple[NodeId, ...] = ()
    """The nodes that may hold the address, sorted by ID."""


def parse_address(text: str) -> IPv4Address | IPv6Address:
    """Parse a floating address.

    Raises:
        InvalidArgumentError: If the text is not a routable unicast address.
    """
    try:
        address = ip_address(text)
    except ValueError:
        raise InvalidArgumentError(
            f"invalid address {text!r}: expected an IPv4 or IPv6 address without a prefix length"
        ) from None
    is_special = address.is_multicast or address.is_loopback or address.is_link_local
    if is_special or address.is_reserved or address.packed[0] == 0 or "%" in text:
        raise InvalidArgumentError(f"invalid address {text!r}: expected a routable unicast address")
    return address


def check_interface(name: str) -> None:
    """Check the syntax of an optional interface name.

    Raises:
        InvalidArgumentError: If it is invalid.
    """
    if name and not _INTERFACE.fullmatch(name):
        raise InvalidArgumentError(f"invalid interface {name!r}: expected a name such as eth0")
