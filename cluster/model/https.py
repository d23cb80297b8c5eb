"""Parses a service's HTTPS settings from its `hivewire.https` labels (pure).

The settings are labels because Docker clients reject unknown fields in port definitions.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from cluster.model.errors import InvalidArgumentError
from cluster.model.http_routing import (
    OPTIONS,
    HttpRouting,
    Location,
    read_locations,
    read_routing,
)
from cluster.model.label_syntax import read_networks, read_restriction
from cluster.model.labels import HTTPS_LABEL, HTTPS_SOURCES_MAX

LABEL = HTTPS_LABEL
"""The label that lists the hostnames, separated by commas. Options use `LABEL.<option>`."""
BALANCERS_MAX = 100
PORT = 443
REDIRECT_PORT = 80
ACME_PROTOCOL = "acme-tls/1"
"""The ALPN protocol ID that an ACME server uses for tls-alpn-01 validation (RFC 8737)."""
PASSTHROUGH = "passthrough"
BACKEND_PROTOCOLS = ("http", "h2", "bytes")
"""Protocols that the proxy can use toward tasks: HTTP/1.1 (the default), HTTP/2 or raw TCP."""


@dataclass(frozen=True, slots=True)
class Https:
    """The HTTPS settings of a service whose hostnames every node serves on port 443."""

    names: tuple[str, ...]
    """The lowercase hostnames, including redirected ones.

    The wildcard in `*.example.com` matches exactly one DNS label.
    """
    port: int
    """The task port to which the proxy forwards connections."""
    secret: str = ""
    """Name of the secret with the private key and certificate.

    Empty if the tasks terminate TLS, or if the cluster obtains the certificate through ACME.
    """
    client_ca: str = ""
    """Name of the secret with the CAs for client certificates. If empty, none is required."""
    backend_protocol: str = BACKEND_PROTOCOLS[0]
    """The protocol between the proxy and the tasks: one of `BACKEND_PROTOCOLS`."""
    is_automatic: bool = False
    """Whether the cluster obtains and renews the certificate through ACME."""
    proxy_protocol: int = 0
    """Version of the PROXY protocol header that is sent to the tasks, or 0 for no header."""
    balancers: tuple[str, ...] = ()
    """Sorted CIDRs of external load balancers, whose connections must start with a PROXY header.

    The proxy must read that header before it sees the TLS hostname, and so before it can identify
    the service. The setting therefore applies to all services (see `balancers_of`).
    """
    sources: tuple[str, ...] = ()
    """CIDRs of the clients that may connect. If empty, all may."""
    routing: HttpRouting | None = None
    """The paths and routing options, or None if the service has none."""

    @property
    def is_passthrough(self) -> bool:
        """Whether the proxy passes TLS through, so that the tasks terminate it."""
        return not self.secret and not self.is_automatic

    @property
    def needs_haproxy(self) -> bool:
        """Whether only a node with HAProxy can serve the service."""
        return self.routing is not None and self.routing.needs_haproxy

    @property
    def needs_whole_connections(self) -> bool:
        """Whether each client connection must reach a task as it is, which rules out HAProxy."""
        return self.backend_protocol == "bytes" or self.proxy_protocol != 0

    @property
    def locations(self) -> tuple[Location, ...]:
        """The hostnames and paths that lead to the service's tasks."""
        return self.routing.locations if self.routing else tuple(map(Location, self.names))

    @property
    def offers_http2(self) -> bool | None:
        """Whether clients may use HTTP/2, or None if the service has no preference."""
        if self.needs_haproxy:
            return True
        return self.routing.offers_http2 if self.routing else None

    @property
    def hsts_s(self) -> int | None:
        """The `max-age` of HSTS, or None if the service has no preference."""
        return self.routing.hsts_s if self.routing else None

    @property
    def revision(self) -> int:
        """The value of the label `hivewire.https.revision` (see `cluster.model.sharing`)."""
        return self.routing.revision if self.routing else 0

    def redirect_of(self, hostname: str) -> str:
        """Return the hostname to which the service redirects `hostname`, or "" if it does not."""
        redirects = self.routing.redirects if self.routing else ()
        return next((it.target for it in redirects if it.source == hostname), "")


def read_https(labels: Mapping[str, str], ports: tuple[int, ...]) -> Https | None:
    """Parse the HTTPS settings in a service's labels.

    Args:
        labels: All labels of the service.
        ports: The service's TCP target ports, from which the default backend port is taken.

    Returns:
        The settings, or None if the service has no `hivewire.https` label.

    Raises:
        InvalidArgumentError: If a setting is invalid.
    """
    own = {key: value for key, value in labels.items() if f"{key}.".startswith(f"{LABEL}.")}
    if not own:
        return None
    options = {key.removeprefix(f"{LABEL}."): value for key, value in own.items() if key != LABEL}
    tls, protocol = options.get("tls", ""), _backend_protocol(options)
    locations = read_locations(own.get(LABEL, ""))
    routing = _routing(locations, options, protocol)
    redirected = (it.source for it in (routing.redirects if routing else ()))
    names = tuple(dict.fromkeys((*(it.hostname for it in locations), *redirected)))
    wildcard = next((name for name in names if name.startswith("*")), "")
    if not tls and wildcard:
        raise InvalidArgumentError(
            f"wildcard hostname {wildcard} requires ACME DNS validation, which is not "
            f"supported: set {LABEL}.tls=SECRET to a secret with a PEM key and certificate"
        )
    is_passthrough = tls == PASSTHROUGH
    if is_passthrough and options.get("client-ca"):
        raise InvalidArgumentError(
            f"label {LABEL}.client-ca has no effect with tls={PASSTHROUGH}, because the tasks "
            "terminate TLS: remove one of the two labels"
        )
    if options.get("client-ca") == "":  # typically an unset variable in a Compose file
        raise InvalidArgumentError(
            f"invalid label {LABEL}.client-ca '': expected the name of a secret; "
            "remove the label to serve clients without a certificate"
        )
    version = options.get("proxy-protocol", "0")
    if version not in ("0", "1", "2"):
        raise InvalidArgumentError(
            f"invalid label {LABEL}.proxy-protocol {version!r}: expected 1 or 2"
        )
    return Https(
        names=names,
        port=_port(options.get("port", ""), ports),
        secret="" if is_passthrough else tls,
        client_ca=options.get("client-ca", ""),
        backend_protocol="bytes" if is_passthrough else protocol,
        is_automatic=not tls,
        proxy_protocol=int(version),
        balancers=_balancers(options.get("balancers", "")),
        sources=_sources(options.get("from")),
        routing=routing,
    )


def balancers_of(services: Iterable[Https | None]) -> tuple[str, ...]:
    """Return the CIDRs of the load balancers that must send a PROXY header.

    All services that set `balancers` have the same value, so the first one is used.
    """
    return next((https.balancers for https in services if https and https.balancers), ())


def _backend_protocol(options: Mapping[str, str]) -> str:
    protocol = options.get("backend-protocol", BACKEND_PROTOCOLS[0])
    if protocol not in BACKEND_PROTOCOLS:
        raise InvalidArgumentError(
            f"invalid label {LABEL}.backend-protocol {protocol!r}: "
            f"expected one of {', '.join(BACKEND_PROTOCOLS)}"
        )
    return protocol


def _routing(
    locations: tuple[Location, ...], options: Mapping[str, str], protocol: str
) -> HttpRouting | None:
    used = [f"the path in {it}" for it in locations if it.prefix]
    used += (f"label {LABEL}.{option}" for option in OPTIONS if option in options)
    is_passthrough = options.get("tls") == PASSTHROUGH
    if is_passthrough or protocol == "bytes":
        if used:
            cause = f"tls={PASSTHROUGH}" if is_passthrough else "backend-protocol=bytes"
            raise InvalidArgumentError(
                f"{used[0]} cannot be combined with {LABEL}.{cause}, because the proxy does not "
                "read the requests: remove one of the two"
            )
        return None
    if not used and protocol != "h2":
        return None
    routing = read_routing(locations, options, is_h2=protocol == "h2")
    if routing.needs_haproxy and options.get("proxy-protocol", "0") != "0":
        raise InvalidArgumentError(
            f"label {LABEL}.proxy-protocol cannot be combined with paths, routing options or "
            "backend-protocol=h2, because clients then share the connections to the tasks: "
            "remove the label, and read the header X-Forwarded-For"
        )
    return routing


def _balancers(text: str) -> tuple[str, ...]:
    found = set(read_networks(f"{LABEL}.balancers", text, BALANCERS_MAX))
    return tuple(map(str, sorted(found, key=lambda it: (it.version, it))))


def _sources(text: str | None) -> tuple[str, ...]:
    return () if text is None else read_restriction(f"{LABEL}.from", text, HTTPS_SOURCES_MAX)


def _port(text: str, ports: tuple[int, ...]) -> int:
    if text:
        if not text.isdecimal() or not 1 <= int(text[:6]) <= 65535:  # noqa: PLR2004
            raise InvalidArgumentError(
                f"invalid label {LABEL}.port {text!r}: expected a port number from 1 to 65535"
            )
        return int(text)
    if len(set(ports)) != 1:
        raise InvalidArgumentError(
            f"missing label {LABEL}.port: set it to the port on which the service's tasks listen"
        )
    return ports[0]
