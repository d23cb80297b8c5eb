"""What the edge of a node serves: ports, names, replicas (pure).

Credentials are handed over beside the routes, never in them: routes are compared and logged.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network

_DIGEST_BYTES = 16
UDP = 1 << 16
"""Added to the number of a UDP port: one number names a port of either protocol."""


def protocol_and_port(number: int) -> tuple[str, int]:
    """Return `tcp` or `udp`, and the port, that an `ProxyPort` names by one number."""
    return ("udp", number - UDP) if number & UDP else ("tcp", number)


class ProtocolMode(StrEnum):
    """What a client and a replica speak with each other."""

    HTTP = "http"
    """HTTP/1.1: the edge tells the replica the client's address, and that it used TLS."""
    H2 = "h2"
    """HTTP/2 or gRPC, passed on as it is."""
    BYTES = "bytes"
    FORWARD = "forward"
    """TLS for which this node has no key. The backends are the nodes that terminate it."""
    PLAIN = "plain"
    """Anything, without TLS: a client has its replica before it says a word. Alone on its port."""
    REDIRECT = "redirect"
    """HTTP without TLS: every request is sent to https. There are no replicas."""
    ACME = "acme-tls/1"
    """Of who validates a name (RFC 8737): the certificate is the answer. There are no replicas."""


@dataclass(frozen=True, slots=True, order=True)
class ProxyBackend:
    """One replica."""

    address: IPv4Address
    """Its gateway address: reachable from the node's own namespace."""
    port: int


@dataclass(frozen=True, slots=True)
class ProxyRoute:
    """Where one name leads."""

    name: str
    """`app.example.com`; `*.example.com` for one label more; empty: any other name, and none.

    `acme-tls/1 app.example.com`: that name, for who validates it. `:8080/udp`: all of a PLAIN port.
    In lower case and ASCII.
    """
    backends: tuple[ProxyBackend, ...]
    """Sorted. New connections go to each in turn."""
    mode: ProtocolMode
    credential: str = ""
    """Digest of a `Credential`; empty: TLS is passed on to the replica, or it is REDIRECT."""
    proxy_protocol: int = 0
    """Version of the header that connections to the replicas begin with; 0: with none."""


@dataclass(frozen=True, slots=True)
class ProxyPort:
    """One published port."""

    port: int
    """With `UDP` if it is one of UDP; then it has one route, which is PLAIN."""
    routes: tuple[ProxyRoute, ...]
    """Sorted by name; each name once."""
    balancers: tuple[IPv4Network, ...] = ()
    """Who must begin each connection with a PROXY header. Nobody else may."""
    key_authorizations: tuple[str, ...] = ()
    """Key authorizations `TOKEN.THUMBPRINT` that requests without TLS are answered with when they
    ask for the token (RFC 8555, 8.3)."""


@dataclass(frozen=True, slots=True)
class TproxyConfig:
    """Whose addresses replicas see as if there were no edge (`kernel.ingress_rules` lets them).

    Those of all clients but nodes and sandboxes.
    """

    nodes: frozenset[IPv4Address]
    """All addresses of all nodes."""
    pool: IPv4Network
    """Of the nodes' gateway addresses."""

    def preserves_source(self, client: str) -> bool:
        """Return whether replicas may see a client's address."""
        if ":" in client:
            return False
        address = IPv4Address(client)
        return not address.is_loopback and address not in self.pool and address not in self.nodes

    def may_forward(self, source: IPv4Address, local: IPv4Address, backend: IPv4Address) -> bool:
        """Return whether a connection from `source` to `local` may be forwarded to another node.

        Nodes can disagree on which of them terminate TLS. To prevent loops, a connection takes at
        most one hop to an advertised address, followed by at most one through the ingress tunnel.
        """
        return local not in self.pool and (backend in self.pool or source not in self.nodes)


@dataclass(frozen=True, slots=True)
class Credential:
    """A certificate with its key. Lives in memory only."""

    chain: bytes
    """PEM: the certificate, then those of its issuers."""
    key: bytes = field(repr=False)
    """PEM, without a password."""
    client_ca: bytes = b""
    """PEM: clients must have a certificate from one of these; empty: they need none."""

    @property
    def digest(self) -> str:
        """Return what routes name it by."""
        digest = blake2b(digest_size=_DIGEST_BYTES)
        for part in (self.chain, self.key, self.client_ca):
            digest.update(len(part).to_bytes(8, "big") + part)
        return digest.hexdigest()
