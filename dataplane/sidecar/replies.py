"""Validates the values in a sidecar's JSON reply (pure).

A sidecar may be compromised, and the daemon puts these values into logs, metrics and arithmetic.
Each function returns its argument or raises ValueError. Sidecars import this module with their
messages, so it uses only the standard library.
"""

from __future__ import annotations

from collections.abc import Mapping

REPLY_BYTES_MAX = 8 * 1024 * 1024
"""Maximum size of a sidecar's reply, enough for the counters of about 40,000 routes or peers."""
TEXT_LENGTH_MAX = 512
COUNTERS_MAX = 64
NUMBER_MAX = 2**64
DECODE_ERRORS = (ValueError, LookupError, TypeError, AttributeError, RecursionError)
"""The exceptions that JSON of an unexpected shape can cause."""


def integer(value: object) -> int:
    """Return `value` if it is an unsigned 64-bit integer.

    Raises:
        ValueError: If it is not.
    """
    if not isinstance(value, int) or not 0 <= value < NUMBER_MAX:
        raise ValueError("invalid value in a sidecar's reply: expected an unsigned 64-bit integer")
    return value


def seconds(value: object) -> float:
    """Return `value` if it is a duration of at most 2**32 seconds.

    Raises:
        ValueError: If it is not.
    """
    if not isinstance(value, int | float) or not abs(value) <= 2**32:
        raise ValueError("invalid duration in a sidecar's reply: expected a number of seconds")
    return value


def text(value: object) -> str:
    """Return `value` if it is a short string without control characters or surrogates.

    Raises:
        ValueError: If it is not.
    """
    if not isinstance(value, str) or len(value) > TEXT_LENGTH_MAX or not value.isprintable():
        raise ValueError(
            f"invalid string in a sidecar's reply: expected at most {TEXT_LENGTH_MAX} printable "
            "characters"
        )
    return value


def counters(value: Mapping[object, object]) -> dict[str, int]:
    """Return a validated copy of a mapping from counter names to unsigned 64-bit integers.

    Raises:
        ValueError: If a name or value is invalid, or there are more than `COUNTERS_MAX` entries.
    """
    if len(value) > COUNTERS_MAX:
        raise ValueError(f"too many counters in a sidecar's reply: expected at most {COUNTERS_MAX}")
    return {text(name): integer(count) for name, count in value.items()}
