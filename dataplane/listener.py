"""A listening socket of the host, and whether it conflicts with a published port (pure)."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv6Address

from dataplane.access import IPV4, Access, contains, of_family
from dataplane.addressing import Address


@dataclass(frozen=True, slots=True)
class Listener:
    """A listening TCP or SCTP socket, or an unconnected UDP socket."""

    protocol: str
    port: int
    address: Address
    """The bound address, which is unspecified if the socket listens on all addresses."""

    @property
    def socket(self) -> tuple[str, int, int]:
        """The protocol, the port and the socket's IP version."""
        return self.protocol, self.port, self.address.version

    def overlaps(self, access: Access) -> bool:
        """Return whether a port with these restrictions shares an address with the socket."""
        address = self.address
        if isinstance(address, IPv6Address):
            if address.is_unspecified:
                return True  # such a socket usually accepts IPv4 too
            address = address.ipv4_mapped or address
        if not access.addresses:
            return True
        if address.is_unspecified:
            return bool(of_family(access.addresses, IPV4))
        return contains(access.addresses, str(address))
