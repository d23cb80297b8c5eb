"""The means to declare a label, and the parsers of label values (pure).

A label is declared by annotating a field with a `Label`. `read_labels` then fills in the field, and
`declared_labels` lists it for validation and for the reference.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from functools import cache
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from typing import cast, get_args, get_type_hints

from cluster.model.errors import InvalidArgumentError
from cluster.model.label_names import READY_LABEL
from cluster.model.syntax.units import parse_duration_ns
from dataplane.access import IpNetwork

_QUOTED_CHARS_MAX = 200
DURATION_S_MAX = 24 * 3600.0
_IPV4_MAPPED = IPv6Network("::ffff:0:0/96")


@dataclass(frozen=True, slots=True)
class Syntax:
    """The values that a label accepts."""

    values: str
    """Their description in the label reference, in Markdown."""
    expected: str = ""
    """Their description in an error message."""
    parse: Callable[[str], object | None] = str
    """Returns the typed value of a text, or None if the text is malformed."""


class Requirement(Enum):
    """Something without which a label has no effect. The value ends the error message."""

    OVERLAY = (
        "applies only to overlay networks: attach the service to one with --network, or remove "
        "the label"
    )
    LOAD_BALANCER = (
        "needs a load balancer: give the service a VIP, a port in ingress mode or an HTTPS "
        "hostname, or remove the label"
    )
    BALANCED_SERVER = (
        "needs a service in endpoint mode vip that is not a job, and has an overlay network, a "
        "port in ingress mode or an HTTPS hostname: change the service, or remove the label"
    )
    SCHEDULE = "needs a cron expression in the label hivewire.schedule"
    SERIAL_JOB = "applies only to replicated jobs that run one task at a time: remove the label"


@dataclass(frozen=True, slots=True)
class Label:
    """A label that hivewire interprets. The texts are Markdown, for the label reference."""

    name: str
    syntax: Syntax
    meaning: str
    default: str = ""
    """The behavior without the label. If empty, the reference shows the field's default."""
    requires: Requirement | None = None
    """A condition for any value other than the field's default."""


@cache
def declared_labels(settings: type) -> Mapping[str, Label]:
    """Return the labels with which the fields of a class are annotated, by field name."""
    defaults = settings()
    return {
        field: replace(label, default=label.default or f"`{_text(getattr(defaults, field))}`")
        for field, hint in get_type_hints(settings, include_extras=True).items()
        for label in get_args(hint)
        if isinstance(label, Label)
    }


def read_labels[Settings](settings: type[Settings], labels: Mapping[str, str]) -> Settings:
    """Parse the labels that a class declares into an instance of it. Other labels are ignored.

    Raises:
        InvalidArgumentError: If a value is malformed.
    """
    values: dict[str, object] = {}
    for field, label in declared_labels(cast("type", settings)).items():
        if (text := labels.get(label.name)) is None:
            continue
        values[field] = label.syntax.parse(text)
        if values[field] is None:
            is_private = label.name == READY_LABEL  # a command
            quoted = "" if is_private or len(text) > _QUOTED_CHARS_MAX else f" {text!r}"
            raise InvalidArgumentError(
                f"invalid label {label.name}{quoted}: expected {label.syntax.expected}"
            )
    return settings(**values)


def one_of(choices: Mapping[str, object]) -> Syntax:
    """Return the syntax of a label that accepts the keys of `choices`, for their values."""
    *others, last = choices
    expected = f"{', '.join(others)} or {last}" if others else last
    return Syntax(", ".join(f"`{it}`" for it in choices), expected, choices.get)


def _duration_s(text: str) -> float | None:
    with suppress(ValueError):
        if (duration_s := parse_duration_ns(text) / 1e9) <= DURATION_S_MAX:
            return duration_s
    return None


BOOLEAN = one_of({"true": True, "false": False})
DURATION = Syntax("Duration", "a duration such as 90s, at most 24h", _duration_s)
"""A duration, as a number of seconds."""


def read_networks(label: str, text: str, count_max: int) -> list[IpNetwork]:
    """Parse a comma-separated list of IPv4 and IPv6 addresses and CIDRs, which may be empty.

    Raises:
        InvalidArgumentError: If an item is malformed, or there are more than `count_max`.
    """
    parts = [part.strip() for part in text.split(",") if part.strip()]
    if len(parts) > count_max:
        raise InvalidArgumentError(f"invalid label {label}: expected at most {count_max} networks")
    try:
        return list(map(_network, parts))
    except ValueError as error:
        raise InvalidArgumentError(
            f"invalid label {label}: expected IP addresses or CIDRs such as "
            f"10.0.5.0/24,192.0.2.7,2001:db8::/48 ({error})"
        ) from None


def read_restriction(label: str, text: str, count_max: int) -> tuple[str, ...]:
    """Parse a list that restricts access, and return sorted CIDRs that do not overlap.

    The addresses `0.0.0.0` and `::` stand for their whole family, as in bind(2).

    Raises:
        InvalidArgumentError: If the list is malformed, too long or empty.
    """
    found = [
        network.supernet(new_prefix=0) if network.is_unspecified else network
        for network in read_networks(label, text, count_max)
    ]
    if not found:  # typically an unset variable in a Compose file
        raise InvalidArgumentError(
            f"invalid label {label} {text!r}: expected IP addresses or CIDRs; remove the label "
            "to lift the restriction"
        )
    ipv4 = collapse_addresses(it for it in found if isinstance(it, IPv4Network))
    ipv6 = collapse_addresses(it for it in found if isinstance(it, IPv6Network))
    return tuple(map(str, (*ipv4, *ipv6)))


def _network(text: str) -> IpNetwork:
    if "%" in text:
        raise ValueError(f"{text!r} has a zone, which differs between nodes")
    network = ip_network(text)
    if isinstance(network, IPv6Network) and network.subnet_of(_IPV4_MAPPED):
        raise ValueError(f"{text!r} is an IPv4-mapped address: write it as IPv4")
    return network


def _text(value: object) -> str:
    """Return a field's value as a user would write it in the label."""
    return f"{value:g}s" if isinstance(value, float) else str(value).lower()
