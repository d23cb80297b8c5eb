"""Parses durations in the syntax of Go's `time.ParseDuration` (pure)."""

from __future__ import annotations

import re
from decimal import Decimal

DURATION_LENGTH_MAX = 64
_DURATION_PART = re.compile(r"(\d+(?:\.\d+)?)(ns|us|µs|ms|s|m|h)")
_DURATION_NS = {
    "ns": 1, "us": 10**3, "µs": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9,
    "h": 3600 * 10**9,
}  # fmt: skip


def parse_duration_ns(text: str) -> int:
    """Return a duration such as `1m30s` in nanoseconds.

    Raises:
        ValueError: If the text is malformed, negative or too long.
    """
    if text == "0":
        return 0
    parts = _DURATION_PART.findall(text[:DURATION_LENGTH_MAX])
    if not parts or "".join(number + unit for number, unit in parts) != text:
        raise ValueError(f"{text!r} is no duration like 10s, 500ms or 1h30m")
    return sum(int(Decimal(number) * _DURATION_NS[unit]) for number, unit in parts)
