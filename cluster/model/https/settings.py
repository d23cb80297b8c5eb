"""Parses a service's HTTPS settings from its `hivewire.https` labels (pure).

The settings are labels because Docker clients reject unknown fields in port definitions.

Hostnames, paths and routing options end up in HAProxy's configuration. Each has a strict grammar,
so that none contains whitespace, quotes or any other character with a meaning there.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated

from cluster.model.errors import InvalidArgumentError
from cluster.model.label_names import HTTPS_LABEL
from cluster.model.labels import (
    HOSTNAMES_MAX,
    HTTPS_SOURCES_MAX,
    TRUSTED_PROXIES_MAX,
    RequestOptions,
)
from cluster.model.protocol_level import Since
from cluster.model.syntax.host_port import PORT_MAX
from cluster.model.syntax.label_values import (
    declared_labels,
    read_labels,
    read_networks,
    read_restriction,
)
from cluster.model.syntax.units import SECOND_NS, parse_duration_ns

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
OPTIONS = (
    *(it.name.removeprefix(f"{LABEL}.") for it in declared_labels(RequestOptions).values()),
    *("http2", "hsts", "redirect", "revision"),
)
"""The endings of the labels that `read_routing` interprets."""
PREFIX_LENGTH_MAX = 200
HSTS_S_MAX = 2 * 366 * 86400
_NAME = re.compile(r"(?:\*\.)?(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.)*[a-z0-9-]{1,63}")
_NAME_LENGTH_MAX = 253
_PREFIX = re.compile(r"(?:/[A-Za-z0-9._~-]+)*")
"""Path segments of unreserved characters (RFC 3986, 2.3), which need no percent-encoding."""
_REVISION = re.compile(r"[0-9]{1,9}")
PRIVATE_PEERS = Since(4, f"label {LABEL}.peer")


class Peer(StrEnum):
    """The source address of the proxy's connections to a service's tasks."""

    PRIVATE = "private"
    """An address in `dataplane.addressing.PROXY_SUBNET`."""
    CLIENT = "client"


@dataclass(frozen=True, slots=True, order=True)
class Location:
    """A hostname and a path prefix that lead to a service."""

    hostname: str
    prefix: str = ""
    """Whole path segments without a trailing slash, such as `/api/v1`. Empty for all paths."""

    def __str__(self) -> str:
        """Return the location as it is written in the label."""
        return self.hostname + self.prefix


@dataclass(frozen=True, slots=True)
class Redirect:
    """A hostname whose requests are all redirected to the same path of another hostname."""

    source: str
    target: str


@dataclass(frozen=True, slots=True)
class HttpRouting:
    """The HTTPS settings of a service that concern requests rather than connections."""

    locations: tuple[Location, ...]
    options: RequestOptions = RequestOptions()
    redirects: tuple[Redirect, ...] = ()
    offers_http2: bool | None = None
    """The value of the label `http2`, or None. HAProxy offers HTTP/2 for all of its hostnames."""
    hsts_s: int | None = None
    """The `max-age` of HSTS (RFC 6797). None leaves it to the other services of the hostname."""
    revision: int = 0
    """Orders the settings of services that share a hostname (see `cluster.model.https.sharing`)."""

    @property
    def needs_haproxy(self) -> bool:
        """Whether the settings ask for more than the built-in proxy does."""
        return (
            any(location.prefix for location in self.locations)
            or self.options != RequestOptions()
            or bool(self.redirects or self.offers_http2)
            or self.hsts_s is not None
        )


def read_locations(text: str) -> tuple[Location, ...]:
    """Parse the value of the label `hivewire.https`, dropping duplicates.

    Raises:
        InvalidArgumentError: If a hostname or path is malformed, or there are too many.
    """
    found: dict[Location, None] = {}
    for item in text.split(","):
        hostname, slash, path = item.strip().partition("/")
        found[Location(hostname.lower(), (slash + path).removesuffix("/"))] = None
    if len(found) > HOSTNAMES_MAX:
        raise InvalidArgumentError(
            f"invalid label {LABEL}: expected 1 to {HOSTNAMES_MAX} comma-separated hostnames, "
            f"found {len(found)}"
        )
    if not all(_is_name(it.hostname) for it in found):
        raise InvalidArgumentError(
            f"invalid label {LABEL} {text!r}: expected 1 to {HOSTNAMES_MAX} comma-separated "
            "hostnames, each with an optional path, such as example.com,app.example.com/api"
        )
    for location in found:
        if not _is_prefix(location.prefix):
            raise InvalidArgumentError(
                f"invalid path {location.prefix!r} in label {LABEL}: expected a prefix such "
                f"as /api/v1, with at most {PREFIX_LENGTH_MAX} letters, digits, slashes and "
                "characters of .-_~, and without empty or dot segments"
            )
    return tuple(found)


def read_routing(
    locations: tuple[Location, ...], labels: Mapping[str, str], *, is_h2: bool
) -> HttpRouting:
    """Parse the routing options of a service.

    Args:
        locations: The result of `read_locations`.
        labels: The values of the `hivewire.https.*` labels, by their endings.
        is_h2: Whether the tasks use HTTP/2.

    Raises:
        InvalidArgumentError: If a value is malformed, or would have no effect.
    """
    if labels.get("http2", "true") not in ("true", "false"):
        raise _invalid("http2", labels, "true or false")
    if not _REVISION.fullmatch(labels.get("revision", "0")):
        raise _invalid("revision", labels, "a whole number with at most 9 digits")
    named = {f"{LABEL}.{option}": text for option, text in labels.items()}
    options = read_labels(RequestOptions, named)
    if options.strips_prefix and not any(location.prefix for location in locations):
        raise InvalidArgumentError(
            f"label {LABEL}.strip-prefix has no effect without a path: add one, as in "
            f"{LABEL}={locations[0].hostname}/api, or remove the label"
        )
    routing = HttpRouting(
        locations,
        options,
        _redirects(locations, labels),
        offers_http2=labels.get("http2") == "true" or is_h2 or None,
        hsts_s=_hsts_s(labels),
        revision=int(labels.get("revision", "0")),
    )
    if labels.get("http2") != "false":
        return routing
    if routing.needs_haproxy:
        raise InvalidArgumentError(
            f"label {LABEL}.http2=false cannot be combined with paths, routing options or "
            "backend-protocol=h2, which always offer HTTP/2 besides HTTP/1.1: remove the label"
        )
    return replace(routing, offers_http2=False)


def _is_name(text: str) -> bool:
    return len(text) <= _NAME_LENGTH_MAX and _NAME.fullmatch(text) is not None


def _is_prefix(text: str) -> bool:
    is_short = len(text) <= PREFIX_LENGTH_MAX
    return is_short and bool(_PREFIX.fullmatch(text)) and {".", ".."}.isdisjoint(text.split("/"))


def _hsts_s(labels: Mapping[str, str]) -> int | None:
    if "hsts" not in labels:
        return None
    with suppress(ValueError):
        seconds, rest_ns = divmod(parse_duration_ns(labels["hsts"]), SECOND_NS)
        if not rest_ns and seconds <= HSTS_S_MAX:
            return seconds
    raise _invalid("hsts", labels, "a duration in whole seconds such as 365d, at most 2 years")


def _redirects(locations: tuple[Location, ...], labels: Mapping[str, str]) -> tuple[Redirect, ...]:
    if "redirect" not in labels:
        return ()
    served = [location.hostname for location in locations]
    found: dict[str, Redirect] = {}
    for item in labels["redirect"].lower().split(","):
        source, has_target, target = item.strip().partition("=")
        redirect = Redirect(source, target if has_target else served[0])
        if not _is_name(source) or not _is_name(redirect.target):
            example = "www.example.com or www.example.com=example.com"
            raise _invalid("redirect", labels, f"comma-separated hostnames, such as {example}")
        if source in served or found.setdefault(source, redirect) != redirect:
            raise _invalid("redirect", labels, f"{source} only once, and not in {LABEL}")
        if redirect.target not in served or redirect.target.startswith("*"):
            raise _invalid("redirect", labels, f"a target from {LABEL} that is no wildcard")
    if len({*served, *found}) > HOSTNAMES_MAX:
        raise _invalid("redirect", labels, f"at most {HOSTNAMES_MAX} hostnames in the service")
    return tuple(found.values())


def _invalid(option: str, labels: Mapping[str, str], expected: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"invalid label {LABEL}.{option} {labels[option]!r}: expected {expected}"
    )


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
    uses_dns_challenge: bool = False
    """Whether ACME validates all hostnames with TXT records, and not only the wildcards."""
    trusted_proxies: Annotated[tuple[str, ...], Since(4, f"label {LABEL}.trusted-proxies")] = ()
    """Sorted CIDRs of HTTP proxies whose `X-Forwarded-For` counts. They apply to all services."""
    peer: Annotated[Peer | None, PRIVATE_PEERS] = None
    """The value of the label `peer`. Without it, `cluster.state.peers` decides."""

    @property
    def dns_validated_names(self) -> tuple[str, ...]:
        """The hostnames whose certificates need the managers' `--acme-dns-hook`."""
        names = self.names if self.is_automatic else ()
        return tuple(it for it in names if self.uses_dns_challenge or it.startswith("*"))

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
        """The value of the label `hivewire.https.revision` (see `cluster.model.https.sharing`)."""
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
    if options.get("challenge", "dns") != "dns":
        raise _invalid("challenge", options, "dns")
    if tls and "challenge" in options:
        raise InvalidArgumentError(
            f"label {LABEL}.challenge has no effect with {LABEL}.tls, because the cluster then "
            "orders no certificate: remove one of the two labels"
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
        uses_dns_challenge="challenge" in options,
        trusted_proxies=_trusted_proxies(options.get("trusted-proxies", "")),
        peer=_peer(options, is_parsed=not is_passthrough and protocol != "bytes"),
    )


def balancers_of(services: Iterable[Https | None]) -> tuple[str, ...]:
    """Return the CIDRs of the load balancers that must send a PROXY header.

    All services that set `balancers` have the same value, so the first one is used.
    """
    return next((https.balancers for https in services if https and https.balancers), ())


def trusted_proxies_of(services: Iterable[Https | None]) -> tuple[str, ...]:
    """Return the CIDRs of the trusted HTTP proxies, on which all services that set them agree."""
    return next((it.trusted_proxies for it in services if it and it.trusted_proxies), ())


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


def _peer(options: Mapping[str, str], *, is_parsed: bool) -> Peer | None:
    if "peer" not in options:
        return None
    if options["peer"] not in tuple(Peer):
        raise _invalid("peer", options, " or ".join(Peer))
    peer = Peer(options["peer"])
    if peer is Peer.PRIVATE and not is_parsed:
        raise InvalidArgumentError(
            f"label {LABEL}.peer=private cannot be combined with tls={PASSTHROUGH} or "
            "backend-protocol=bytes, because clients could then forge the headers that the tasks "
            "accept from a proxy: remove the label"
        )
    return peer


def _balancers(text: str) -> tuple[str, ...]:
    found = set(read_networks(f"{LABEL}.balancers", text, BALANCERS_MAX))
    return tuple(map(str, sorted(found, key=lambda it: (it.version, it))))


def _trusted_proxies(text: str) -> tuple[str, ...]:
    found = set(read_networks(f"{LABEL}.trusted-proxies", text, TRUSTED_PROXIES_MAX))
    for network in found:
        if network.prefixlen == 0:
            raise InvalidArgumentError(
                f"invalid label {LABEL}.trusted-proxies: {network} would let every client choose "
                "its address: list only the addresses or networks of the proxies"
            )
    return tuple(map(str, sorted(found, key=lambda it: (it.version, it))))


def _sources(text: str | None) -> tuple[str, ...]:
    return () if text is None else read_restriction(f"{LABEL}.from", text, HTTPS_SOURCES_MAX)


def _port(text: str, ports: tuple[int, ...]) -> int:
    if text:
        if not text.isdecimal() or not 1 <= int(text[:6]) <= PORT_MAX:
            raise InvalidArgumentError(
                f"invalid label {LABEL}.port {text!r}: expected a port number from 1 to 65535"
            )
        return int(text)
    if len(set(ports)) != 1:
        raise InvalidArgumentError(
            f"missing label {LABEL}.port: set it to the port on which the service's tasks listen"
        )
    return ports[0]
