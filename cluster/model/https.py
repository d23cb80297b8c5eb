"""What a service says of its names on the web, by labels that begin with `hivewire.https` (pure).

Labels, for docker's clients refuse fields of ports that they do not know.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network

from cluster.model.errors import InvalidArgumentError
from cluster.model.labels import SERVICE_LABELS

LABEL = "hivewire.https"
"""Names, separated by commas; the other labels begin with this and a dot."""
NAMES_MAX = BALANCERS_MAX = 100
PORT = 443
REDIRECT_PORT = 80
ACME_PROTOCOL = "acme-tls/1"
"""What an authority speaks that validates a name (ALPN, RFC 8737)."""
PASSTHROUGH = "passthrough"
BACKEND_PROTOCOLS = ("http", "h2", "bytes")
"""Protocols that the proxy can use toward tasks: HTTP/1.1 (the default), HTTP/2 or raw TCP."""
_PREFIX = "hivewire."
"""Of labels that change what the cluster does: others with it are misspelt."""
_OPTIONS = ("port", "tls", "client-ca", "backend-protocol", "proxy-protocol", "balancers")
_DEPRECATED_PROTOCOL_OPTION = "speaks"
"""Name of the `backend-protocol` option in 0.2.0, accepted for one more release."""
_NAME = re.compile(r"(?:\*\.)?(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.)*[a-z0-9-]{1,63}")
_NAME_LENGTH_MAX = 253


@dataclass(frozen=True, slots=True)
class Https:
    """A service that every node answers for at port 443."""

    names: tuple[str, ...]
    """In lower case; `*.example.com` stands for one label more."""
    port: int
    """That its tasks listen on."""
    secret: str = ""
    """Name of the secret with key and certificate; empty: the tasks have their own, or the cluster
    orders one."""
    client_ca: str = ""
    """Name of the secret with the certificates of those who may come; empty: everybody may."""
    speech: str = BACKEND_PROTOCOLS[0]
    is_automatic: bool = False
    """The cluster orders the certificate, and renews it."""
    proxy_protocol: int = 0
    """Version of the header that connections to its tasks begin with; 0: with none."""
    balancers: tuple[str, ...] = ()
    """Networks of those who must begin with such a header when they connect to a node, sorted; as
    they come before the name, for all services: see `balancers_of`."""

    @property
    def is_passthrough(self) -> bool:
        """Return whether the tasks speak TLS themselves."""
        return not self.secret and not self.is_automatic


def read_https(labels: Mapping[str, str], ports: tuple[int, ...]) -> Https | None:
    """Return what a service's labels say; None: nothing.

    ports: that its tasks listen on, as far as the service says so.

    Raises:
        Invalid: they cannot be had, with the reason.
    """
    _reject_unknown_labels(labels)
    own = {key: value for key, value in labels.items() if f"{key}.".startswith(f"{LABEL}.")}
    if not own:
        return None
    options = {key.removeprefix(f"{LABEL}."): value for key, value in own.items() if key != LABEL}
    names = tuple(dict.fromkeys(n.strip().lower() for n in own.get(LABEL, "").split(",")))
    if not 1 <= len(names) <= NAMES_MAX or not all(map(_is_name, names)):
        raise InvalidArgumentError(
            f"label {LABEL} names the hosts, as in `{LABEL}=app.example.com,example.com`"
        )
    tls = options.get("tls", "")
    wildcard = next((name for name in names if name.startswith("*")), "")
    if not tls and wildcard:
        raise InvalidArgumentError(
            f"authorities validate {wildcard} by DNS alone, which the cluster does not serve: "
            f"{LABEL}.tls=SECRET names a secret with key and certificate (PEM)"
        )
    protocol = _backend_protocol(options)
    is_passthrough = tls == PASSTHROUGH
    if is_passthrough and options.get("client-ca"):
        raise InvalidArgumentError(
            f"{LABEL}.client-ca has no effect where the tasks speak TLS themselves"
        )
    if options.get("client-ca") == "":  # typically an unset variable in a Compose file
        raise InvalidArgumentError(
            f"invalid label {LABEL}.client-ca '': expected the name of a secret; "
            "remove the label to serve clients without a certificate"
        )
    version = options.get("proxy-protocol", "0")
    if version not in ("0", "1", "2"):
        raise InvalidArgumentError(f"label {LABEL}.proxy-protocol is 1 or 2, not {version!r}")
    return Https(
        names=names,
        port=_port(options.get("port", ""), ports),
        secret="" if is_passthrough else tls,
        client_ca=options.get("client-ca", ""),
        speech="bytes" if is_passthrough else protocol,
        is_automatic=not tls,
        proxy_protocol=int(version),
        balancers=_balancers(options.get("balancers", "")),
    )


def balancers_of(services: Iterable[Https | None]) -> tuple[str, ...]:
    """Return who must begin with a PROXY header: services that name anybody name the same."""
    return next((https.balancers for https in services if https and https.balancers), ())


def _reject_unknown_labels(labels: Iterable[str]) -> None:
    known = (LABEL, *(f"{LABEL}.{option}" for option in _OPTIONS), *SERVICE_LABELS)
    deprecated = f"{LABEL}.{_DEPRECATED_PROTOCOL_OPTION}"
    endings = [label.removeprefix(_PREFIX) for label in known]
    for label in sorted(labels):
        if label.lower().startswith(_PREFIX) and label not in (*known, deprecated):
            near = difflib.get_close_matches(label.lower().removeprefix(_PREFIX), endings, n=1)
            hint = f"did you mean {_PREFIX}{near[0]}?" if near else f"there are {', '.join(known)}"
            raise InvalidArgumentError(f"label {label} is not known: {hint}")


def _backend_protocol(options: Mapping[str, str]) -> str:
    given = [it for it in ("backend-protocol", _DEPRECATED_PROTOCOL_OPTION) if it in options]
    protocol = options[given[0]] if given else BACKEND_PROTOCOLS[0]
    if protocol not in BACKEND_PROTOCOLS:
        raise InvalidArgumentError(
            f"invalid label {LABEL}.{given[0]} {protocol!r}: "
            f"expected one of {', '.join(BACKEND_PROTOCOLS)}"
        )
    if options.get(_DEPRECATED_PROTOCOL_OPTION, protocol) != protocol:
        raise InvalidArgumentError(
            f"label {LABEL}.backend-protocol conflicts with its deprecated alias "
            f"{LABEL}.{_DEPRECATED_PROTOCOL_OPTION}: remove the alias"
        )
    return protocol


def _is_name(text: str) -> bool:
    return len(text) <= _NAME_LENGTH_MAX and _NAME.fullmatch(text) is not None


def _balancers(text: str) -> tuple[str, ...]:
    named = [part.strip() for part in text.split(",") if part.strip()]
    if len(named) > BALANCERS_MAX:
        raise InvalidArgumentError(
            f"label {LABEL}.balancers names more than {BALANCERS_MAX} networks"
        )
    try:
        return tuple(map(str, sorted({IPv4Network(part) for part in named})))
    except ValueError as error:
        raise InvalidArgumentError(
            f"label {LABEL}.balancers names IPv4 addresses and networks, as in "
            f"`10.0.5.0/24,192.0.2.7`: {error}"
        ) from error


def _port(text: str, ports: tuple[int, ...]) -> int:
    if text:
        if not text.isdecimal() or not 1 <= int(text[:6]) <= 65535:  # noqa: PLR2004
            raise InvalidArgumentError(f"label {LABEL}.port is a port of the tasks, not {text!r}")
        return int(text)
    if len(set(ports)) != 1:
        raise InvalidArgumentError(f"say by label {LABEL}.port which port the tasks listen on")
    return ports[0]
