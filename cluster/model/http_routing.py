"""Parses the hostnames, paths and routing options in a service's `hivewire.https` labels (pure).

These values end up in HAProxy's configuration. Each has a strict grammar, so that none contains
whitespace, quotes or any other character with a meaning there.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from cluster.model.errors import InvalidArgumentError
from cluster.model.label_syntax import declared_labels, read_labels
from cluster.model.labels import HOSTNAMES_MAX, HTTPS_LABEL, RequestOptions
from cluster.model.units import SECOND_NS, parse_duration_ns

OPTIONS = (
    *(it.name.removeprefix(f"{HTTPS_LABEL}.") for it in declared_labels(RequestOptions).values()),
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
    """Orders the settings of services that share a hostname (see `cluster.model.sharing`)."""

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
    if len(found) > HOSTNAMES_MAX or not all(_is_name(it.hostname) for it in found):
        raise InvalidArgumentError(
            f"invalid label {HTTPS_LABEL} {text!r}: expected 1 to {HOSTNAMES_MAX} comma-separated "
            "hostnames, each with an optional path, such as example.com,app.example.com/api"
        )
    for location in found:
        if not _is_prefix(location.prefix):
            raise InvalidArgumentError(
                f"invalid path {location.prefix!r} in label {HTTPS_LABEL}: expected a prefix such "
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
    named = {f"{HTTPS_LABEL}.{option}": text for option, text in labels.items()}
    options = read_labels(RequestOptions, named)
    if options.strips_prefix and not any(location.prefix for location in locations):
        raise InvalidArgumentError(
            f"label {HTTPS_LABEL}.strip-prefix has no effect without a path: add one, as in "
            f"{HTTPS_LABEL}={locations[0].hostname}/api, or remove the label"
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
            f"label {HTTPS_LABEL}.http2=false cannot be combined with paths, routing options or "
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
            raise _invalid("redirect", labels, f"{source} only once, and not in {HTTPS_LABEL}")
        if redirect.target not in served or redirect.target.startswith("*"):
            raise _invalid("redirect", labels, f"a target from {HTTPS_LABEL} that is no wildcard")
    if len({*served, *found}) > HOSTNAMES_MAX:
        raise _invalid("redirect", labels, f"at most {HOSTNAMES_MAX} hostnames in the service")
    return tuple(found.values())


def _invalid(option: str, labels: Mapping[str, str], expected: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"invalid label {HTTPS_LABEL}.{option} {labels[option]!r}: expected {expected}"
    )
