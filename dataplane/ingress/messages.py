"""JSON requests and replies between the daemon and the HTTPS proxy (pure).

Compatibility: after an upgrade the daemon talks to a proxy of the previous release, until it has
replaced it. Fields may be added, with a default for when they are absent, but not changed or
removed.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from ipaddress import IPv4Address, IPv4Network, ip_network
from typing import Any

from dataplane.access import Access
from dataplane.affinity import Balancing
from dataplane.ingress.routes import (
    ONE_PROCESS,
    Credential,
    ProcessLimits,
    ProtocolMode,
    ProxyBackend,
    ProxyPort,
    ProxyRoute,
    TproxyConfig,
)
from dataplane.sidecar import replies
from dataplane.sidecar.replies import Count, Counters, Text


class Failure(StrEnum):
    """The reason why the proxy rejected, closed or had to retry a client connection."""

    PROXY_HEADER = "proxy_header"
    """A load balancer's connection had no valid PROXY protocol header."""
    MALFORMED_HELLO = "malformed_hello"
    UNKNOWN_NAME = "unknown_name"
    DENIED = "denied"
    """The port or hostname is restricted to other clients, or to other addresses of the node."""
    CREDENTIAL = "credential"
    """The certificate or its key cannot be used."""
    HANDSHAKE = "handshake"
    TOO_SLOW = "too_slow"
    TOO_MANY = "too_many"
    """The proxy closed the connection because it reached one of its resource limits.

    The limits cover connections, TLS handshakes in progress, UDP flows and buffered bytes.
    """
    TOO_MANY_OF_ADDRESS = "too_many_of_address"
    """One client address had too many concurrent handshakes."""
    MALFORMED_REQUEST = "malformed_request"
    MISDIRECTED_REQUEST = "misdirected_request"
    """The request's host differs from the connection's server name (SNI)."""
    PASSED_OVER = "passed_over"
    """A replica refused the connection or timed out, so the next one was tried."""
    NO_REPLICA = "no_replica"
    """The route has no replica that is serving."""
    CONNECTION_REFUSED = "connection_refused"
    """Every replica that was tried failed, and the last refused the connection: nothing listens on
    the service's target port.
    """
    CONNECTION_TIMEOUT = "connection_timeout"
    """Every replica that was tried failed, and the last did not respond."""


@dataclass(frozen=True, slots=True)
class RouteStats:
    """Counters of one route since its port was opened."""

    port: Count
    name: Text
    """The hostname or other key of the route that the counters belong to (see `ProxyRoute.name`).

    The empty name is the default route. It also counts the failures of clients that matched no
    route.
    """
    connections: Count = 0
    requests: Count = 0
    """Number of HTTP/1.1 requests."""
    failures: Counters = field(default_factory=dict[str, int])
    """Number of failures, keyed by the values of `Failure`."""


class Command(StrEnum):
    """The operation that the daemon requests from the HTTPS proxy."""

    STATUS = "status"
    APPLY = "apply"
    RETIRE = "retire"
    """Stop accepting connections and exit after the last one. The reply carries the listening
    sockets.
    """
    STOP = "stop"
    HANDOVER = "handover"
    """Replace the channel to HAProxy with the attached socket, if any."""
    SCALE = "scale"
    """Set the limits for the number of processes, and add the worker whose link is attached, if
    any. The reply has no counters.
    """


@dataclass(frozen=True, slots=True)
class ProxyRequest:
    """A request from the daemon to the HTTPS proxy, which replies with a `ProxyStatus`."""

    command: Command
    ports: tuple[ProxyPort, ...] = ()
    """In an APPLY request, all ports that the proxy must serve. They replace its current ports.

    Likewise, the request's `credentials` replace all of the proxy's certificates and keys.
    """
    credentials: tuple[Credential, ...] = ()
    listeners: tuple[int, ...] = ()
    """In an APPLY request, the port number of each listening socket that is sent with the request.

    The numbers are in the same order as the sockets.
    """
    transparency: TproxyConfig | None = None
    """For APPLY, the transparent proxying settings. If None, replicas see the proxy's address."""
    keeps_hostnames: bool = False
    """For APPLY, whether to replace only the PLAIN ports, and to keep the credentials."""
    limits: ProcessLimits = ONE_PROCESS
    """For SCALE, the range for the number of processes."""


@dataclass(frozen=True, slots=True)
class ProxyStatus:
    """The HTTPS proxy's reply to every request."""

    ports: frozenset[Count]
    """The ports that the proxy listens on. Sockets attached to the reply are sorted by port."""
    routes: tuple[RouteStats, ...] = ()
    version: Text = ""
    """Digest of the code that the proxy runs."""
    processes: Count = 1
    """Number of processes, including the main one."""
    needs_worker: bool = False
    """Whether the daemon should start another worker process."""


decode_status = replies.decoder(ProxyStatus, "status reply from the HTTPS proxy")


def encode_request(request: ProxyRequest) -> bytes:
    """Encode a request as JSON. The result contains private keys and must not be logged."""
    tproxy = request.transparency
    return json.dumps(
        {
            "command": request.command,
            "ports": list(map(_plain_port, request.ports)),
            "credentials": [
                # Binary data in one secret must not keep the previous routes in effect.
                [part.decode(errors="replace") for part in (one.chain, one.key, one.client_ca)]
                for one in request.credentials
            ],
            "listeners": request.listeners,
            "transparency": tproxy and [list(map(str, tproxy.nodes)), str(tproxy.pool)],
            "tunnel_address": str(tproxy.tunnel_address or "") if tproxy else "",
            "tls_nodes": list(map(str, tproxy.tls_nodes)) if tproxy else [],
            "keeps_hostnames": request.keeps_hostnames,
            "processes": [request.limits.minimum, request.limits.maximum],
        }
    ).encode()


def decode_request(document: bytes) -> ProxyRequest:
    """Decode a request from the daemon.

    Raises:
        ValueError: If the request is malformed. The message never quotes the request.
    """
    try:
        read = json.loads(document)
        return ProxyRequest(
            Command(read["command"]),
            tuple(map(_port, read["ports"])),
            tuple(
                Credential(chain.encode(), key.encode(), client_ca.encode())
                for chain, key, client_ca in read["credentials"]
            ),
            tuple(read["listeners"]),
            _transparency(read["transparency"], read["tunnel_address"], read["tls_nodes"]),
            read["keeps_hostnames"],
            limits=ProcessLimits(*read["processes"]),
        )
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        # The original error may quote the input, which contains private keys.
        raise ValueError(f"invalid request to the HTTPS proxy: {type(error).__name__}") from None


def _plain_port(port: ProxyPort) -> dict[str, object]:
    return {
        "port": port.port,
        "routes": list(map(_plain, port.routes)),
        "balancers": list(map(str, port.balancers)),
        "key_authorizations": port.key_authorizations,
        "address": port.address,
        "is_listening": port.is_listening,
    }


def _plain(route: ProxyRoute) -> dict[str, object]:
    return {
        "name": route.name,
        "backends": [[str(backend.address), backend.port] for backend in route.backends],
        "mode": route.mode,
        "credential": route.credential,
        "proxy_protocol": route.proxy_protocol,
        "balancing": asdict(route.balancing),
        "access": [route.access.addresses, route.access.sources],
        "client_ca_id": route.client_ca_id,
    }


def _transparency(plain: Any, tunnel: str, tls_nodes: list[str]) -> TproxyConfig | None:  # noqa: ANN401  (parsed JSON)
    if plain is None:
        return None
    nodes, pool = plain
    own = IPv4Address(tunnel) if tunnel else None
    trusted = frozenset(map(IPv4Address, tls_nodes))
    return TproxyConfig(frozenset(map(IPv4Address, nodes)), IPv4Network(pool), own, trusted)


def _port(plain: Any) -> ProxyPort:  # noqa: ANN401  (JSON from `_plain_port`)
    return ProxyPort(
        plain["port"],
        tuple(map(_route, plain["routes"])),
        tuple(map(ip_network, plain["balancers"])),
        tuple(plain["key_authorizations"]),
        plain["address"],
        plain["is_listening"],
    )


def _route(plain: Any) -> ProxyRoute:  # noqa: ANN401  (JSON from `_plain`)
    backends = tuple(ProxyBackend(IPv4Address(host), port) for host, port in plain["backends"])
    return ProxyRoute(
        plain["name"],
        backends,
        ProtocolMode(plain["mode"]),
        plain["credential"],
        plain["proxy_protocol"],
        balancing=Balancing(**plain["balancing"]),
        access=Access(*map(tuple, plain["access"])),
        client_ca_id=plain["client_ca_id"],
    )
