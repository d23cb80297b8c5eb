"""What the daemon and its edge say to each other: JSON documents (pure).

An edge outlives upgrades of the daemon. So fields may be added here, with a default for the side
that does not send them; none may change or go.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import IPv4Address, IPv4Network
from typing import Any

from dataplane.ingress.routes import (
    Credential,
    ProtocolMode,
    ProxyBackend,
    ProxyPort,
    ProxyRoute,
    TproxyConfig,
)
from dataplane.sidecar import replies


class Failure(StrEnum):
    """Why a client was not served, or not at once."""

    PROXY_HEADER = "proxy_header"
    """A balancer's connection began without one, or with a malformed one."""
    MALFORMED_HELLO = "malformed_hello"
    UNKNOWN_NAME = "unknown_name"
    PROTOCOL = "protocol"
    """The client does not speak what the replica does."""
    CREDENTIAL = "credential"
    """The certificate or its key cannot be used."""
    HANDSHAKE = "handshake"
    TOO_SLOW = "too_slow"
    TOO_MANY = "too_many"
    """Evicted at the limit of connections, handshakes, UDP flows or buffered bytes."""
    TOO_MANY_OF_ADDRESS = "too_many_of_address"
    """Handshakes at once of one client address."""
    MALFORMED_REQUEST = "malformed_request"
    MISDIRECTED_REQUEST = "misdirected_request"
    """The request's host does not belong to the service that SNI selected."""
    PASSED_OVER = "passed_over"
    """A replica refused or did not answer; the next one was tried."""
    NO_REPLICA = "no_replica"
    """None is there that serves."""
    CONNECTION_REFUSED = "connection_refused"
    """By all replicas: nothing listens on the port that the service names."""
    CONNECTION_TIMEOUT = "connection_timeout"
    """No replica answers."""


@dataclass(frozen=True, slots=True)
class RouteStats:
    """Counters of one route since its port was opened."""

    port: int
    name: str
    """As in its `ProxyRoute`. The empty name also has the failures of clients without a route."""
    connections: int = 0
    requests: int = 0
    """Of HTTP/1.1."""
    failures: Mapping[str, int] = field(default_factory=dict[str, int])
    """By `Failure`."""


class Command(StrEnum):
    """What is asked for."""

    STATUS = "status"
    APPLY = "apply"
    RETIRE = "retire"
    """Take no new connections, and end with the last one. The listeners come with the answer."""
    STOP = "stop"


@dataclass(frozen=True, slots=True)
class ProxyRequest:
    """One request; each is answered by a `ProxyStatus`."""

    command: Command
    ports: tuple[ProxyPort, ...] = ()
    """Of APPLY: all there should be, as the credentials."""
    credentials: tuple[Credential, ...] = ()
    listeners: tuple[int, ...] = ()
    """Of APPLY: the ports of the sockets that come along, in their order."""
    transparency: TproxyConfig | None = None
    """Of APPLY. None: replicas see the edge's address."""


@dataclass(frozen=True, slots=True)
class ProxyStatus:
    """How an edge is."""

    ports: frozenset[int]
    """Those that it listens on. Listeners come in this order, sorted."""
    routes: tuple[RouteStats, ...] = ()
    version: str = ""
    """Of its code."""


def encode_request(request: ProxyRequest) -> bytes:
    """Return a request as a document."""
    tproxy = request.transparency
    return json.dumps(
        {
            "do": request.command,
            "ports": list(map(_plain_port, request.ports)),
            "credentials": [
                # Binary data in one secret must not keep the previous routes in effect.
                [part.decode(errors="replace") for part in (one.chain, one.key, one.client_ca)]
                for one in request.credentials
            ],
            "listeners": request.listeners,
            "transparency": tproxy and [list(map(str, tproxy.nodes)), str(tproxy.pool)],
        }
    ).encode()


def decode_request(document: bytes) -> ProxyRequest:
    """Return the request in a document. Raises ValueError: there is none."""
    try:
        read = json.loads(document)
        return ProxyRequest(
            Command(read["do"]),
            tuple(map(_port, read["ports"])),
            tuple(
                Credential(chain.encode(), key.encode(), client_ca.encode())
                for chain, key, client_ca in read["credentials"]
            ),
            tuple(read["listeners"]),
            _transparency(read["transparency"]),
        )
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        # Errors may repeat what they could not read, and that has keys.
        raise ValueError(f"no request: {type(error).__name__}") from None


def encode_status(status: ProxyStatus) -> bytes:
    """Return a status as a document."""
    routes = [
        [route.port, route.name, route.connections, route.requests, dict(route.failures)]
        for route in status.routes
    ]
    ports = sorted(status.ports)
    return json.dumps({"ports": ports, "routes": routes, "version": status.version}).encode()


def decode_status(document: bytes) -> ProxyStatus:
    """Return the status in a document. Raises ValueError: there is none."""
    try:
        read = json.loads(document)
        # An edge of a later version may send more.
        routes = tuple(
            RouteStats(
                replies.integer(port),
                replies.text(name),
                replies.integer(connections),
                replies.integer(requests),
                replies.counters(failures),
            )
            for port, name, connections, requests, failures, *_ in read["routes"]
        )
        ports = frozenset(map(replies.integer, read["ports"]))
        return ProxyStatus(ports, routes, replies.text(read.get("version", "")))
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"no status: {error!r:.200}") from error


def _plain_port(port: ProxyPort) -> dict[str, object]:
    return {
        "port": port.port,
        "routes": list(map(_plain, port.routes)),
        "balancers": list(map(str, port.balancers)),
        "proofs": port.key_authorizations,
    }


def _plain(route: ProxyRoute) -> dict[str, object]:
    return {
        "name": route.name,
        "backends": [[str(backend.address), backend.port] for backend in route.backends],
        "speech": route.mode,
        "credential": route.credential,
        "proxy_protocol": route.proxy_protocol,
    }


def _transparency(plain: Any) -> TproxyConfig | None:  # noqa: ANN401  (of json)
    if plain is None:
        return None
    nodes, pool = plain
    return TproxyConfig(frozenset(map(IPv4Address, nodes)), IPv4Network(pool))


def _port(plain: Any) -> ProxyPort:  # noqa: ANN401  (of json; written by `_plain_port`)
    return ProxyPort(
        plain["port"],
        tuple(map(_route, plain["routes"])),
        tuple(map(IPv4Network, plain["balancers"])),
        tuple(plain["proofs"]),
    )


def _route(plain: Any) -> ProxyRoute:  # noqa: ANN401  (of json; written by `_plain`)
    backends = tuple(ProxyBackend(IPv4Address(host), port) for host, port in plain["backends"])
    return ProxyRoute(
        plain["name"],
        backends,
        ProtocolMode(plain["speech"]),
        plain["credential"],
        plain["proxy_protocol"],
    )
