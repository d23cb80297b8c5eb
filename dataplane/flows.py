"""The connections that sandboxes have recorded, as a node reports them to a manager (pure).

A worker can forge its report, so the types bound every field. Text has no character that means
anything to a terminal or to YAML, and cannot be a wildcard or an address range.

Source: `docs/design/data-plane.md`.
"""

from bisect import bisect_right
from collections.abc import Mapping
from enum import IntEnum
from itertools import accumulate
from typing import Annotated

from msgspec import Meta, Struct

TIMEOUT_S = 8 * 24 * 3600
"""Time for which a record outlives its last connection. It covers weekly jobs."""
RECORDS_MAX = 32_768
"""Limit on the records of all sandboxes in one report."""
NAMES_MAX = 16
OTHER_RECORDS_PORT = 53
_CHARS_PER_RECORD = 64
COUNT_MAX = 1 << 40
HOST_PATTERN = r"\A[a-z0-9_.:?-]{0,253}\Z"
_Host = Annotated[str, Meta(pattern=HOST_PATTERN)]
_Time = Annotated[float, Meta(ge=0, le=1 << 40)]
"""Unix time in seconds, by the node's clock."""


class Event(IntEnum):
    """What happened to the connections of a record."""

    ACCEPTED = 0
    """They arrived, and no access policy refused them."""
    REFUSED = 1
    """They arrived, and the access policy refused them."""
    OPENED = 2
    """They left the cluster."""
    BLOCKED = 3
    """The egress policy kept them from leaving the cluster."""
    UNRESOLVED = 4
    """They were DNS queries for a name that the egress policy does not list."""
    RESOLVED = 5
    """They were DNS queries for a name that no `OPENED` record has. Their number is not known.

    The port is `OTHER_RECORDS_PORT` if the task has asked for records such as SRV or TXT.
    """


class Record(Struct, frozen=True, array_like=True):
    """The connections between one sandbox and one peer, to one port."""

    event: Event
    peer: _Host
    """An address, or the name in a DNS query. It is IPv4 on overlay networks, and empty for the
    clients of published ports and HTTPS hostnames.
    """
    protocol: Annotated[int, Meta(ge=0, le=255)]
    port: Annotated[int, Meta(ge=0, le=65_535)]
    """The destination port, or 0 if the protocol has none."""
    count: Annotated[int, Meta(ge=0, le=COUNT_MAX)]
    last_at: _Time
    names: Annotated[tuple[_Host, ...], Meta(max_length=NAMES_MAX)] = ()
    """The names that the sandbox has resolved to an outside peer, oldest first."""


class SandboxFlows(Struct, frozen=True):
    """The records of one sandbox."""

    started_at: _Time
    records: tuple[Record, ...] = ()
    is_full: bool = False
    """Whether records are missing for lack of room."""


class NodeFlows(Struct, frozen=True):
    """The records of a node's running and ended tasks, by task ID."""

    now: _Time
    sandboxes: dict[str, SandboxFlows]


def fair_shares(sandboxes: Mapping[str, SandboxFlows], records_max: int) -> dict[str, SandboxFlows]:
    """Shorten the longest lists of records, until there are at most `records_max` in total.

    A record with long names counts as several, so that the size of a report is limited as well.
    """
    totals = {key: [0, *accumulate(map(_weight, it.records))] for key, it in sandboxes.items()}
    shares: dict[str, SandboxFlows] = {}
    for key in sorted(totals, key=lambda key: totals[key][-1]):
        it, share = sandboxes[key], records_max // (len(sandboxes) - len(shares))
        kept = bisect_right(totals[key], share) - 1
        is_full = it.is_full or kept < len(it.records)
        shares[key] = SandboxFlows(it.started_at, it.records[:kept], is_full)
        records_max -= totals[key][kept]
    return shares


def is_oversized(flows: NodeFlows) -> bool:
    """Return whether a report has more than `fair_shares` leaves of `RECORDS_MAX`."""
    weights = (_weight(record) for it in flows.sandboxes.values() for record in it.records)
    return sum(weights) > RECORDS_MAX


def _weight(record: Record) -> int:
    return 1 + sum(map(len, record.names), len(record.peer)) // _CHARS_PER_RECORD
