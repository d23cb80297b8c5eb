"""The settings and state that only tasks without a service have: containers and guests (pure).

A standalone container is created by `docker run`.

A guest is a workload that hivewire does not run, such as another program's network namespace or the
host itself.

Source: `docs/design/data-plane.md`.
"""

import re
from enum import StrEnum

from msgspec import Struct

from cluster.model.errors import InvalidArgumentError
from cluster.model.service import PortSpec
from cluster.model.syntax.host_port import PORT_MAX
from dataplane.guests import WIREGUARD_PORT

CONTAINER_PORTS_MAX = 500
"""Maximum number of ports that one container publishes. Many more would not fit in a request."""
GUEST_PORTS_MAX = 48
PATH_LENGTH_MAX = 1024
_IDENTITY_LENGTH_MAX = 128
_KEY_BYTES = 32
_PROTOCOLS = ("tcp", "udp")
_INTERFACE = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,14}")


class RestartMode(StrEnum):
    """The values of `docker run --restart`."""

    NO = "no"
    ALWAYS = "always"
    UNLESS_STOPPED = "unless-stopped"
    ON_FAILURE = "on-failure"


class ContainerRestart(Struct, frozen=True, omit_defaults=True):
    """A container's restart policy, which its node enforces without the managers."""

    mode: RestartMode = RestartMode.NO
    retries_max: int = 0
    """The limit of `on-failure:N`, or 0 for no limit."""


class PortRequest(Struct, frozen=True, omit_defaults=True):
    """A port that a container publishes on its node. The number is chosen at each start."""

    protocol: str
    target_port: int
    first: int = 0
    last: int = 0
    """The host port is the first free one from `first` to `last`. Both are 0 for a random port."""
    addresses: tuple[str, ...] = ()
    """The node's addresses at which the port is served, as CIDRs. Empty for all addresses."""


class ContainerSettings(Struct, frozen=True, omit_defaults=True):
    """The options of `docker run` that a service's task spec has no place for."""

    restart: ContainerRestart = ContainerRestart()
    ports: tuple[PortRequest, ...] = ()
    docker: str = "{}"
    """The parts of the create request that `docker inspect` returns verbatim, in JSON."""


class ProcessHistory(Struct, frozen=True, omit_defaults=True):
    """The last start and exit of a task's process. Only the task's node stores it."""

    started_at: float = 0.0
    """Unix time in seconds, or 0 if the process has never been started."""
    finished_at: float = 0.0
    exit_code: int = 0
    retries: int = 0
    """Restarts by the restart policy since the user last started the container (`RestartCount`)."""
    backoff_s: float = 0.0
    """The delay before the last of these restarts."""
    opened: tuple[tuple[str, int], ...] = ()
    """The watched (protocol, port) pairs on which a replica has listened since its last start."""
    listening: tuple[tuple[str, int], ...] = ()
    """The watched pairs that count as open now, unless these are all that the service declares."""


class GuestKind(StrEnum):
    """The way in which a guest is connected to its sandbox."""

    NETNS = "netns"
    HOST = "host"
    TAP = "tap"
    WIREGUARD = "wireguard"


class GuestSpec(Struct, frozen=True, omit_defaults=True):
    """The settings of a guest, apart from its name, network, aliases and labels."""

    kind: GuestKind
    path: str = ""
    """Path of the guest's network namespace on its node."""
    namespace: str = ""
    """Identifies the namespace that `path` referred to when it was attached."""
    interface: str = ""
    """Name of the interface in that namespace."""
    has_default_route: bool = False
    ports: tuple[PortSpec, ...] = ()
    """The published ports. In a stored task, all of them have a number."""
    revision: int = 1
    """The number of times that the guest was requested. Managers set it."""
    public_key: bytes = b""
    """The WireGuard public key of the guest."""
    has_reserved_ports: bool = False
    """Whether the guest's runtime binds the host-mode ports on the host, only to reserve them.

    podman does that. Those sockets then do not count as a conflict with another program.
    """


def is_tunnel_port(guest: GuestSpec, port: PortSpec) -> bool:
    """Return whether a port leads to the guest's WireGuard device rather than to the guest."""
    target = (port.protocol, port.target_port)
    return guest.kind is GuestKind.WIREGUARD and target == ("udp", WIREGUARD_PORT)


def check_guest(guest: GuestSpec) -> None:
    """Validate a guest's settings, which may come from an untrusted node.

    Raises:
        InvalidArgumentError: If a setting is invalid, or does not apply to the kind of guest.
    """
    _check_ports(guest.ports)
    if guest.kind is GuestKind.NETNS:
        _check_namespace(guest)
    elif guest.path or guest.namespace or guest.interface:
        raise InvalidArgumentError(
            f"invalid guest of kind {guest.kind}: only a network namespace (--netns) has a "
            "path and an interface name"
        )
    if guest.kind is GuestKind.HOST and guest.has_default_route:
        raise InvalidArgumentError("invalid guest: the host keeps its own default route")
    if guest.kind is GuestKind.WIREGUARD:
        _check_tunnel(guest)
    elif guest.public_key:
        raise InvalidArgumentError(f"invalid guest of kind {guest.kind}: it has no public key")


def _check_tunnel(guest: GuestSpec) -> None:
    if len(guest.public_key) != _KEY_BYTES:
        raise InvalidArgumentError(
            "invalid WireGuard public key: expected the output of `wg pubkey`"
        )
    if guest.has_default_route or not any(is_tunnel_port(guest, it) for it in guest.ports):
        raise InvalidArgumentError(
            f"invalid WireGuard guest: expected port {WIREGUARD_PORT}/udp to be published, "
            "and no default route"
        )


def _check_namespace(guest: GuestSpec) -> None:
    path = guest.path
    if not (path.startswith("/") and path.isprintable() and len(path) <= PATH_LENGTH_MAX):
        raise InvalidArgumentError(
            f"invalid namespace path {path[:PATH_LENGTH_MAX]!r}: expected an absolute path such "
            "as /run/netns/NAME"
        )
    if guest.interface and not _INTERFACE.fullmatch(guest.interface):
        raise InvalidArgumentError(
            f"invalid interface name {guest.interface[:PATH_LENGTH_MAX]!r}: expected at most 15 "
            "letters, digits, '_', '.' or '-'"
        )
    if len(guest.namespace) > _IDENTITY_LENGTH_MAX:
        raise InvalidArgumentError("invalid guest: the namespace's identity is too long")


def _check_ports(ports: tuple[PortSpec, ...]) -> None:
    if len(ports) > GUEST_PORTS_MAX:
        raise InvalidArgumentError(f"invalid ports: expected at most {GUEST_PORTS_MAX} per guest")
    seen: set[tuple[str, int]] = set()
    for port in ports:
        key = (port.protocol, port.published_port)
        if port.protocol not in _PROTOCOLS:
            raise InvalidArgumentError(
                f"invalid protocol {port.protocol[:16]!r}: guests support only tcp and udp"
            )
        if not (0 < port.target_port <= PORT_MAX and 0 <= port.published_port <= PORT_MAX):
            raise InvalidArgumentError(f"invalid port: expected a number from 1 to {PORT_MAX}")
        if port != PortSpec(port.protocol, port.target_port, port.published_port, port.mode):
            raise InvalidArgumentError(
                "invalid port: guests support only a protocol, port numbers and a mode"
            )
        if port.published_port and key in seen:
            raise InvalidArgumentError(
                f"published port {port.published_port}/{port.protocol} is specified more than once"
            )
        seen.add(key)
