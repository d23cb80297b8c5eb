"""The desired and the observed state of guests: workloads that hivewire does not run (pure).

A guest is behind one more device of a sandbox, and takes over that sandbox's overlay address. Its
router and name server is the network's gateway address, which no task has. VIPs, DNS and filters
stay in the sandbox, where the guest cannot change them.

Source: `docs/design/data-plane.md`.
"""

import hashlib
import re
from dataclasses import dataclass
from enum import Enum, auto
from ipaddress import IPv4Network

from dataplane.addressing import Address

HOST_DEVICE_PREFIX = "hwg-"
"""Name prefix of the interfaces through which the node's own host is a guest."""
INTERFACE_NAME_LENGTH_MAX = 15
WIREGUARD_PORT = 51820
WIREGUARD_MTU = 1280
"""MTU of a guest's tunnel. It leaves room for the ingress network and for an unknown uplink."""
_HASH_DIGITS = 5


@dataclass(frozen=True, slots=True)
class NamespaceDevice:
    """A veth pair whose other end is in another program's network namespace."""

    path: str
    identity: str
    """The namespace that `path` referred to when it was attached (see `GuestTarget.identity`)."""
    interface: str
    """Name of the interface in that namespace."""


@dataclass(frozen=True, slots=True)
class HostDevice:
    """A veth pair whose other end is in the node's own network namespace."""

    interface: str


@dataclass(frozen=True, slots=True)
class TapDevice:
    """A persistent tap device, which a VM's hypervisor opens."""


@dataclass(frozen=True, slots=True)
class WireGuardDevice:
    """A WireGuard device that listens on `WIREGUARD_PORT`, and whose only peer is the guest."""

    peer_key: bytes
    """The guest's 32-byte public key."""


GuestDevice = NamespaceDevice | HostDevice | TapDevice | WireGuardDevice


@dataclass(frozen=True, slots=True)
class Guest:
    """The guest of a sandbox that has exactly one overlay interface."""

    device: GuestDevice
    has_default_route: bool = False
    """Whether the sandbox is the guest's default router.

    If not, the guest has no egress through the sandbox, and clients of its published ports appear
    with the gateway address, so that the replies return through the sandbox.
    """
    ports: frozenset[tuple[str, int]] = frozenset()
    """The guest's (protocol, port) pairs that receive traffic from published ports."""
    revision: int = 1
    """Increases each time that the guest is attached again, which re-creates its veth pair."""


@dataclass(frozen=True, slots=True)
class GuestState:
    """All inputs to the configuration of a sandbox as its guest's router."""

    guest: Guest
    address: Address
    subnet: IPv4Network
    gateway: Address
    mtu: int
    domain: str
    """The network's name, under which its DNS names are qualified."""
    uplink: Address | None = None
    """The sandbox's address on its interface to the node, or None on an internal network."""
    other_subnets: tuple[IPv4Network, ...] = ()
    """The network's subnets besides the guest's own. All of them are on the guest's link."""

    @property
    def subnets(self) -> tuple[IPv4Network, ...]:
        """All subnets of the network, starting with the guest's own."""
        return (self.subnet, *self.other_subnets)

    @property
    def has_egress(self) -> bool:
        """Whether the sandbox forwards the guest's traffic to destinations outside the network."""
        return self.guest.has_default_route and self.uplink is not None


class GuestLink(Enum):
    """The state of the device between a sandbox and its guest."""

    MISSING = auto()
    DOWN = auto()
    """The device exists, but has no carrier."""
    UP = auto()


@dataclass(frozen=True, slots=True)
class GuestStatus:
    """The observed state of one guest."""

    link: GuestLink
    error: str = ""
    """Why the device could not be created, or which address or route the guest has lost."""


@dataclass(frozen=True, slots=True)
class GuestTarget:
    """A description of a network namespace that is about to be attached."""

    identity: str
    """An opaque value that differs between namespaces, also across reboots.

    A path alone is not enough: /proc/PID/ns/net may later belong to an unrelated process.
    """
    interfaces: frozenset[str]
    default_routes: frozenset[str]
    """Names of the interfaces that have an IPv4 default route."""


class GuestUnavailableError(Exception):
    """A guest cannot be connected for a reason on its own side, such as a deleted namespace."""


def host_interface(network: str) -> str:
    """Return the name of the host's interface in the network with this name."""
    name = HOST_DEVICE_PREFIX + network
    if len(name) <= INTERFACE_NAME_LENGTH_MAX and re.fullmatch(r"[\w-]+", name, re.ASCII):
        return name
    stem = re.sub(r"[^\w-]", "", name, flags=re.ASCII)[: INTERFACE_NAME_LENGTH_MAX - _HASH_DIGITS]
    return stem + hashlib.sha256(network.encode()).hexdigest()[:_HASH_DIGITS]
