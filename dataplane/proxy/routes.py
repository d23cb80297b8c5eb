"""The proxy's configuration: ports, routes, backends, credentials and processes (pure).

Routes refer to credentials by digest and never contain them, because routes are compared and
logged.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network, ip_address

from dataplane.access import IPV4, IPV6, OPEN, Access, IpNetwork
from dataplane.addressing import PROXY_SUBNET, Address, is_ingress_address
from dataplane.affinity import ROUND_ROBIN, Balancing, bucket_of

_DIGEST_BYTES = 16
_OWN = IPv4Address("255.255.255.255")
"""As a source address, it selects the node's own (ip(7))."""
UDP = 1 << 16
"""Flag that is added to a UDP port's number, so that one integer identifies protocol and port."""
V6 = 1 << 17
"""Flag that is added to the number of a port on which the proxy serves IPv6 instead of IPv4."""
PROCESSES_MAX = 64
"""Upper bound for any configured number of processes."""
DEFAULT_PROCESSES_MAX = 8
"""Maximum number of processes by default, however many CPUs the node has."""


def protocol_and_port(number: int) -> tuple[str, int]:
    """Split a `ProxyPort.port` value into the protocol, `tcp` or `udp`, and the port number."""
    return ("udp" if number & UDP else "tcp", number % UDP)


def ip_version(number: int) -> int:
    """Return the IP version, 4 or 6, of a `ProxyPort.port` value."""
    return IPV6 if number & V6 else IPV4


def socket_of(number: int) -> tuple[str, int, int]:
    """Split a `ProxyPort.port` value into the protocol, the port number and the IP version."""
    return (*protocol_and_port(number), ip_version(number))


def wildcard(number: int) -> str:
    """Return the address that stands for all addresses in the family of a `ProxyPort.port`."""
    return "::" if number & V6 else "0.0.0.0"  # noqa: S104  (ports are public by default)


class ProtocolMode(StrEnum):
    """How the proxy treats the traffic of a route."""

    HTTP = "http"
    """HTTP/1.1. The proxy adds headers with the client's address and the original scheme."""
    BYTES = "bytes"
    ROUTED = "routed"
    """HTTP/1.1 or HTTP/2, handed to HAProxy after TLS termination (see `dataplane.haproxy`).

    The route has no backends, because HAProxy selects one for each request.
    """
    FORWARD = "forward"
    """Pass the TLS connection, still encrypted, to another node.

    This is used when this node lacks the hostname's private key. The route's backends are the nodes
    that have the key.
    """
    PLAIN = "plain"
    """Relay any protocol unchanged, without TLS termination.

    The proxy connects to a replica without reading from the client first. It therefore sees no
    hostname to route by, and the port can have only this one route.
    """
    REDIRECT = "redirect"
    """Plain HTTP. Every request is redirected to HTTPS, and there are no backends."""
    ACME = "acme-tls/1"
    """Answer an ACME TLS-ALPN-01 challenge (RFC 8737).

    The proxy only completes a TLS handshake with a special certificate, which proves control of the
    hostname. The route has no backends.
    """

    @property
    def has_requests(self) -> bool:
        """Whether the proxy or HAProxy selects a replica for each request."""
        return self in (ProtocolMode.HTTP, ProtocolMode.ROUTED)


@dataclass(frozen=True, slots=True, order=True)
class ProxyBackend:
    """The address and port of one replica that the proxy can connect to."""

    address: IPv4Address
    """The IP address of the replica's interface to its host, rather than an overlay address.

    The proxy can reach it from the node's own network namespace.
    """
    port: int


@dataclass(frozen=True, slots=True)
class ProxyRoute:
    """Maps one hostname to its backends, protocol mode and certificate."""

    name: str
    """The route's key, in lowercase ASCII.

    - `app.example.com` matches that hostname.
    - `*.example.com` matches one additional label.
    - The empty name matches all other hostnames, and clients without SNI.
    - `acme-tls/1 app.example.com` matches TLS-ALPN-01 challenges for that hostname.
    - `:8080/udp` or `:5000-5099/udp` names the only route of a PLAIN port.
    """
    backends: tuple[ProxyBackend, ...]
    """Backends in sorted order."""
    mode: ProtocolMode
    credential: str = ""
    """Digest of the `Credential` to terminate TLS with. Empty if the route does not terminate TLS.
    """
    proxy_protocol: int = 0
    """Version of the PROXY protocol header to send to replicas, or 0 to send none."""
    balancing: Balancing = ROUND_ROBIN
    access: Access = OPEN
    """The clients that may use the route, and the node's addresses at which they may."""
    client_ca_id: str = ""
    """Identifies the hostname's client CA, also if this node does not get its credential."""
    has_h2_replicas: bool = False
    """Whether a service of a ROUTED route speaks HTTP/2, which gRPC needs on every hop."""
    has_private_peer: bool = False
    """Whether replicas see `TproxyConfig.private_peer` instead of the client's address."""
    draining: ProxyRoute | None = None
    """For a FORWARD route on a node that has just been drained, the route that it replaces.

    A connection that is already decrypted cannot be forwarded. It uses this route until its client
    has been told to connect again.
    """


@dataclass(frozen=True, slots=True)
class ProxyPort:
    """A port that the proxy listens on, with its routes."""

    port: int
    """The port number. For a UDP port, the constant `UDP` (65536) is added to it.

    Likewise, `V6` is added for IPv6. The two families of a port are separate `ProxyPort` objects.
    A UDP port has exactly one route, whose mode is `ProtocolMode.PLAIN`.
    """
    routes: tuple[ProxyRoute, ...]
    """Routes with unique names, sorted by name."""
    balancers: tuple[IpNetwork, ...] = ()
    """Networks of trusted load balancers. Their connections must start with a PROXY protocol
    header, and other connections must not.
    """
    key_authorizations: tuple[str, ...] = ()
    """Responses to pending ACME HTTP-01 challenges, in the form `TOKEN.THUMBPRINT` (RFC 8555, 8.3).
    """
    address: str = ""
    """The address to bind. The proxy closes a socket that has another, unless this is empty."""
    is_listening: bool = True
    """False if the port admits no client of this family. Its open connections are then closed."""
    trusted_proxies: tuple[str, ...] = ()
    """CIDRs of the HTTP proxies whose `X-Forwarded-For` counts. Equal on ports 443 and 80."""
    count: int = 1
    """The length of a range of PLAIN ports, which share the route and its counters.

    The route's backends are those of the first port. Port `port + n` leads to their port plus n.
    """
    numbers: range = field(init=False, compare=False, repr=False)
    """The values of `port` that the range consists of."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "numbers", range(self.port, self.port + self.count))


@dataclass(frozen=True, slots=True)
class TproxyConfig:
    """Settings for transparent proxying, in which replicas see the client's own source address.

    It applies to all IPv4 clients except nodes, sandboxes and those in `PROXY_SUBNET`. The rules in
    `dataplane.kernel.rules.ingress_rules` route the replies back to the proxy.
    """

    nodes: frozenset[IPv4Address]
    """Every address of every node in the cluster."""
    pool: IPv4Network
    """The cluster-wide address range of the interfaces that connect tasks to their hosts.

    A client with an address in this range is inside the cluster, so its address is not preserved.
    """
    tunnel_address: IPv4Address | None = None
    """This node's address on the ingress network, or None if other nodes cannot reach it there."""
    tls_nodes: frozenset[IPv4Address] = frozenset()
    """The addresses on the ingress network of the nodes that terminate TLS."""

    def preserves_source(self, client: str) -> bool:
        """Return whether the proxy should connect to replicas from this client's IP address."""
        if ":" in client:
            return False
        address = IPv4Address(client)
        is_inside = address.is_loopback or address in self.pool or address in self.nodes
        return not is_inside and address not in PROXY_SUBNET

    def private_peer(self, client: str) -> str:
        """Return the address in `PROXY_SUBNET` from which the proxy connects for a client.

        One address would have too few ports for all clients, and one client could use them up.
        """
        first = bucket_of(ip_address(client))
        count = PROXY_SUBNET.num_addresses - 2  # without the first and the last
        peers = (PROXY_SUBNET[1 + (first + step) % count] for step in range(count))
        # A node drops packets from its own address, and the pool's replies go to tasks.
        return str(next((it for it in peers if it not in self.nodes and it not in self.pool), _OWN))

    def is_proxy(self, client: str) -> bool:
        """Return whether an address has the form of a node's address on the ingress network.

        Outside hosts can have such an address too, because carrier-grade NAT and Tailscale use the
        range of older clusters' pools. Only nodes can connect to `tunnel_address`, however.
        """
        return ":" not in client and is_ingress_address(IPv4Address(client), self.pool)

    def is_forgeable(self, source: str, local: str) -> bool:
        """Return whether a node that does not terminate TLS may have chosen a client's address.

        Such a node can put any address into a PROXY header, or use it as the source in the tunnel.
        The kernel only keeps it from using one of `tls_nodes`.

        Args:
            source: The connection's source address.
            local: The address on this node that it connected to.
        """
        return local == str(self.tunnel_address) and IPv4Address(source) not in self.tls_nodes

    def may_forward(self, source: Address, local: Address, backend: IPv4Address) -> bool:
        """Return whether this proxy may pass a client's TLS connection on to another node's proxy.

        A node without a hostname's private key forwards the connection to a node that should have
        it. Nodes with outdated information could forward it in a loop, so the hops are limited. A
        connection may be forwarded once to a node's advertised address, and after that once over
        the internal ingress network.

        Args:
            source: The connection's source address.
            local: The address on this node that it connected to.
            backend: The address of the node to forward it to.
        """
        return local not in self.pool and (backend in self.pool or source not in self.nodes)


@dataclass(frozen=True)
class Credential:
    """A TLS certificate, its private key and an optional client CA. It is kept only in memory."""

    chain: bytes
    """The certificate followed by its issuers, in PEM format."""
    key: bytes = field(repr=False)
    """The unencrypted private key in PEM format."""
    client_ca: bytes = b""
    """PEM bundle of the CAs that must have issued the client's certificate. If empty, none is
    required.
    """

    @cached_property
    def digest(self) -> str:
        """Hexadecimal hash of the chain, key and client CA, which routes use as a reference."""
        digest = blake2b(digest_size=_DIGEST_BYTES)
        for part in (self.chain, self.key, self.client_ca):
            digest.update(len(part).to_bytes(8, "big") + part)
        return digest.hexdigest()


@dataclass(frozen=True, slots=True)
class ProxyConfig:
    """The configuration of each process of the proxy. See `Proxy.apply` for the fields."""

    ports: Mapping[int, ProxyPort]
    """By `ProxyPort.port`."""
    credentials: Mapping[str, Credential]
    """By digest."""
    transparency: TproxyConfig | None = None
    keeps_hostnames: bool = False


@dataclass(frozen=True, slots=True)
class ProcessLimits:
    """The range for the number of proxy processes, including the main process."""

    minimum: int = 1
    maximum: int = 1

    def __post_init__(self) -> None:
        if not 1 <= self.minimum <= self.maximum <= PROCESSES_MAX:
            raise ValueError(
                f"invalid number of proxy processes, from {self.minimum} to {self.maximum}: "
                f"expected 1 <= minimum <= maximum <= {PROCESSES_MAX}"
            )

    @classmethod
    def for_cpus(cls, cpus: int, minimum: int = 1, maximum: int | None = None) -> ProcessLimits:
        """Return the limits for a node. The default maximum is one process per CPU.

        Raises:
            ValueError: If the range is empty or out of bounds.
        """
        default = max(minimum, min(cpus, DEFAULT_PROCESSES_MAX))
        return cls(minimum, default if maximum is None else maximum)


ONE_PROCESS = ProcessLimits()
