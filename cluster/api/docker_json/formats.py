"""Times, durations, names and signals as Docker writes them (pure)."""

from __future__ import annotations

import math
import re
import signal
from contextlib import suppress
from datetime import UTC, datetime

from cluster.api.docker_json.fields import INT64_MAX
from cluster.model.errors import InvalidArgumentError
from cluster.model.units import parse_duration_ns

NAME_LENGTH_MAX = 63
"""A DNS label's limit: a service's name is one."""
_RFC3339_S_MAX = 253_402_300_799
"""The last second of the year 9999."""
_SERVICE_NAME = re.compile(r"[a-zA-Z0-9](?:[-_]*[A-Za-z0-9])*")
"""Swarm's rule (swarmkit controlapi/common.go), written so that it cannot backtrack."""
_DNS_NAME = re.compile(r"[a-zA-Z0-9_](?:[-.]*[A-Za-z0-9_])*")
"""Names of hosts and aliases; underscores are common in compose files."""
_NETWORK_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]*")


def timestamp(unix_s: float) -> str:
    """Return RFC 3339 in UTC with microseconds; Go's zero time for 0."""
    if unix_s <= 0:
        return "0001-01-01T00:00:00Z"
    moment = datetime.fromtimestamp(min(unix_s, _RFC3339_S_MAX), UTC)
    return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")


def timestamp_ns(unix_ns: int) -> str:
    """Return RFC 3339 in UTC with nanoseconds."""
    seconds, rest = divmod(unix_ns, 1_000_000_000)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{rest:09d}Z"


def read_time_ns_untrusted(text: str) -> int:
    """Return a time given as Unix seconds (with fraction) or RFC 3339; 0 for an empty text.

    Raises:
        Invalid: it is neither.
    """
    if not text:
        return 0
    try:
        seconds = float(text)
    except ValueError:
        return _rfc3339_ns(text)
    if not math.isfinite(seconds) or not 0 <= seconds < 2**33:
        raise InvalidArgumentError(f"invalid value for a time: {text!r}")
    whole, _, fraction = text.partition(".")
    if whole.isdecimal() and (fraction.isdecimal() or not fraction):
        return int(whole) * 1_000_000_000 + int(fraction[:9].ljust(9, "0"))
    return int(seconds * 1e9)


def _rfc3339_ns(text: str) -> int:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise InvalidArgumentError(f"invalid value for a time: {text!r}") from None
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=UTC)
    return max(0, int(moment.timestamp() * 1e9))


def read_until_filter_untrusted(text: str, now: float) -> float:
    """Return the Unix time, seconds, that a filter `until` says: a time, or `1h30m`: so long ago.

    Raises:
        Invalid: it is neither.
    """
    if text != "0":  # as in Docker, `0` is the Unix epoch and not a duration
        with suppress(ValueError):
            return now - parse_duration_ns(text) / 1e9
    return read_time_ns_untrusted(text) / 1e9


def nanoseconds(seconds: float) -> int:
    """Return a duration as Docker writes it, clamped to 0..INT64_MAX; NaN becomes 0."""
    return round(min(seconds * 1e9, INT64_MAX)) if seconds > 0 else 0


def check_service_name(name: str) -> None:
    """Raise Invalid, in Swarm's words, for a name that a service cannot have."""
    if len(name) > NAME_LENGTH_MAX:
        raise InvalidArgumentError(
            f"rpc error: code = InvalidArgument desc = name must be {NAME_LENGTH_MAX} characters "
            "or fewer"
        )
    if not _SERVICE_NAME.fullmatch(name):
        raise InvalidArgumentError(
            "rpc error: code = InvalidArgument desc = name must be valid as a DNS name component"
        )


def check_network_name(name: str) -> None:
    """Raise Invalid for a name that a network cannot have."""
    if not name:
        raise InvalidArgumentError("rpc error: code = InvalidArgument desc = name must be provided")
    if len(name) > NAME_LENGTH_MAX or not _NETWORK_NAME.fullmatch(name):
        raise InvalidArgumentError(
            f"invalid network name {name!r}: letters, digits, '_', '.' and '-', starting with a "
            f"letter or digit, at most {NAME_LENGTH_MAX} characters"
        )


def check_dns_name(what: str, name: str) -> None:
    """Raise Invalid for a name that DNS could not answer for."""
    if len(name) > NAME_LENGTH_MAX or not _DNS_NAME.fullmatch(name):
        raise InvalidArgumentError(
            f"{what}: {name!r} is no host name of at most {NAME_LENGTH_MAX} characters"
        )


def parse_bounded_int(text: str, maximum: int) -> int | None:
    """Return a number from 0 to `maximum`, written in digits; None: it is none, or larger."""
    if not (text.isascii() and text.isdecimal()):
        return None
    digits = text.lstrip("0")
    if len(digits) > len(str(maximum)):  # `int` itself refuses thousands of digits
        return None
    number = int(digits or "0")
    return number if number <= maximum else None


def signal_name(text: str) -> str:
    """Return `SIGTERM` for `SIGTERM`, `TERM`, `sigterm` or `15`.

    Raises:
        Invalid: there is no such signal.
    """
    requested = text.strip().upper()
    if requested.isdecimal() and len(requested) <= len("999"):
        number = int(requested)
        names = [s.name for s in signal.Signals if s.value == number]
        if names:
            return names[0]
    else:
        name = requested if requested.startswith("SIG") else f"SIG{requested}"
        if name in signal.Signals.__members__:
            return signal.Signals[name].name
    raise InvalidArgumentError(f"invalid stop signal: {text!r}")
