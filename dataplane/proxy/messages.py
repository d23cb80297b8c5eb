"""JSON requests and replies between the daemon and the HTTPS proxy (pure).

Compatibility: after an upgrade the daemon talks to a proxy of the previous release, until it has
replaced it. Fields may be added, with a default for when they are absent, but not changed or
removed.
"""

from dataclasses import asdict, dataclass, field
from enum import StrEnum
from ipaddress import IPv4Address, IPv4Network, ip_network
from typing import Any

import msgspec

from dataplane.access import Access
from dataplane.affinity import Balancing
from dataplane.http_traffic import ServiceTraffic
from dataplane.proxy.routes import (
    ONE_PROCESS,
    Credential,
    ProcessLimits,
    ProtocolMode,
    ProxyBackend,
    ProxyConfig,
    ProxyPort,
    ProxyRoute,
    TproxyConfig,
)
from dataplane.sidecar import replies
from dataplane.sidecar.replies import Count, Counters, Text
from dataplane.sidecar.sync import Update, decode_mapping, encode_mapping

NO_CONFIG = ProxyConfig({}, {})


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
    failures: Counters = field(default_factory=dict)
    """Number of failures, keyed by the values of `Failure`."""
    traffic: ServiceTraffic | None = None
    """Status codes and latency of the responses that HAProxy has not handled, if there are any."""


class Command(StrEnum):
    """The operation that the daemon requests from the HTTPS proxy."""

    STATUS = "status"
    COUNTERS = "counters"
    """Like STATUS, but the reply also has the counters of all routes."""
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
    any.
    """


@dataclass(frozen=True, slots=True)
class ProxyRequest:
    """A request from the daemon to the HTTPS proxy, which replies with a `ProxyStatus`."""

    command: Command
    config: Update = Update()
    """For APPLY, the changes from `encode_config`."""
    listeners: tuple[int, ...] = ()
    """In an APPLY request, the port number of each listening socket that is sent with the request.

    The numbers are in the same order as the sockets.
    """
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
    has_lost_worker: bool = False
    """Whether a worker has exited unexpectedly since the previous SCALE request."""
    is_out_of_sync: bool = False
    """Whether the process lacks the configuration that an APPLY request is based on."""
    has_ranges: bool = False
    """Whether the process reads `ProxyPort.count`. COMPAT(0.6): its proxy does not."""


decode_status = replies.decoder(ProxyStatus, "status reply from the HTTPS proxy")
_decode_request = replies.decoder(ProxyRequest, "request")


def encode_request(request: ProxyRequest) -> bytes:
    """Encode a request as JSON. The result contains private keys and must not be logged."""
    return msgspec.json.encode(request)


def decode_request(document: bytes) -> ProxyRequest:
    """Decode a request from the daemon.

    Raises:
        ValueError: If the request is malformed. The message never quotes the request.
    """
    try:
        return _decode_request(document)
    except ValueError:  # it may quote the input, which contains private keys
        raise ValueError("invalid request to the HTTPS proxy") from None


def encode_config(old: ProxyConfig, new: ProxyConfig) -> object:
    """Return the differences between two configurations as JSON values, with private keys."""
    tproxy = new.transparency
    return {
        "ports": encode_mapping(old.ports, new.ports, _plain_port),
        "credentials": encode_mapping(old.credentials, new.credentials, _plain_credential),
        "transparency": None if tproxy == old.transparency else [tproxy and _plain_tproxy(tproxy)],
        "keeps_hostnames": new.keeps_hostnames,
    }


def decode_config(old: ProxyConfig, changes: Any) -> ProxyConfig:  # noqa: ANN401  (parsed JSON)
    """Return `old` with the result of `encode_config` applied. Raises one of `DECODE_ERRORS`."""
    tproxy = changes["transparency"]
    return ProxyConfig(
        decode_mapping(old.ports, changes["ports"], _port),
        decode_mapping(old.credentials, changes["credentials"], _credential),
        old.transparency if tproxy is None else _tproxy(*tproxy),
        changes["keeps_hostnames"],
    )


def _plain_credential(_: object, one: Credential) -> object:
    # Binary data in one secret must not keep the previous routes in effect.
    return [part.decode(errors="replace") for part in (one.chain, one.key, one.client_ca)]


def _credential(_: object, plain: list[str]) -> Credential:
    return Credential(*(part.encode() for part in plain))


def _routes(port: ProxyPort | None) -> dict[str, ProxyRoute]:
    return {} if port is None else {route.name: route for route in port.routes}


def _plain_port(old: ProxyPort | None, port: ProxyPort) -> dict[str, object]:
    return {
        "port": port.port,
        "routes": encode_mapping(_routes(old), _routes(port), _plain_route),
        "balancers": list(map(str, port.balancers)),
        "key_authorizations": port.key_authorizations,
        "address": port.address,
        "is_listening": port.is_listening,
        "trusted_proxies": port.trusted_proxies,
        "count": port.count,
    }


def _plain_route(_: object, route: ProxyRoute) -> dict[str, object]:
    return {
        "name": route.name,
        "backends": [[str(backend.address), backend.port] for backend in route.backends],
        "mode": route.mode,
        "credential": route.credential,
        "proxy_protocol": route.proxy_protocol,
        "balancing": asdict(route.balancing),
        "access": [route.access.addresses, route.access.sources],
        "client_ca_id": route.client_ca_id,
        "has_h2_replicas": route.has_h2_replicas,
        "has_private_peer": route.has_private_peer,
        "draining": route.draining and _plain_route(None, route.draining),
    }


def _plain_tproxy(tproxy: TproxyConfig) -> object:
    nodes, trusted = list(map(str, tproxy.nodes)), list(map(str, tproxy.tls_nodes))
    return nodes, str(tproxy.pool), str(tproxy.tunnel_address or ""), trusted


def _tproxy(plain: Any) -> TproxyConfig | None:  # noqa: ANN401  (JSON from `_plain_tproxy`)
    if plain is None:
        return None
    nodes, pool, tunnel, tls_nodes = plain
    own = IPv4Address(tunnel) if tunnel else None
    trusted = frozenset(map(IPv4Address, tls_nodes))
    return TproxyConfig(frozenset(map(IPv4Address, nodes)), IPv4Network(pool), own, trusted)


def _port(old: ProxyPort | None, plain: Any) -> ProxyPort:  # noqa: ANN401  (parsed JSON)
    routes = decode_mapping(_routes(old), plain["routes"], _route)
    return ProxyPort(
        plain["port"],
        tuple(map(routes.__getitem__, sorted(routes))),
        tuple(map(ip_network, plain["balancers"])),
        tuple(plain["key_authorizations"]),
        plain["address"],
        plain["is_listening"],
        tuple(plain.get("trusted_proxies", ())),
        plain.get("count", 1),
    )


def _route(_: object, plain: Any) -> ProxyRoute:  # noqa: ANN401  (JSON from `_plain_route`)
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
        # COMPAT(0.6): after a downgrade, a retired proxy gets its routes from that release.
        has_h2_replicas=plain.get("has_h2_replicas", False),
        has_private_peer=plain.get("has_private_peer", False),
        draining=_route(None, plain["draining"]) if plain.get("draining") else None,
    )
