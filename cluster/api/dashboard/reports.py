"""What a node reports of itself while somebody watches: one line of JSON at a time (pure).

Workers are not trusted: types and ranges are checked here, and `merge` ignores what a node says of
tasks that are not its own. Rates are per second.
"""

from __future__ import annotations

from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from cluster.model.errors import InvalidArgumentError

TEXT_LENGTH_MAX = 1000
"""Characters of a log line or a health check's output."""
LINES_MAX = 100
"""Log lines in one report; of more, the newest."""
Number = Annotated[float, Meta(ge=0, le=1e18)]
Text = Annotated[str, Meta(max_length=TEXT_LENGTH_MAX)]


class Traffic(Struct, omit_defaults=True):
    """Rates of one service; summed over all nodes, a row of `traffic`."""

    connections: Number = 0
    """New ones to its virtual IPs, published ports and names on the web."""
    requests: Number = 0
    """HTTP/1.1 requests to its names on the web."""
    errors: Number = 0
    """Connections refused for lack of a replica, and failures at the edge."""
    received_bytes: Number = 0
    sent_bytes: Number = 0
    networks: dict[str, Number] = {}
    """Bytes in both directions by network id; empty id: ingress, and the way out."""
    calls: dict[str, Number] = {}
    """Connections that it opens, by the id of the service that it calls."""


class Load(Struct, frozen=True):
    """How busy a node is; a row of `loads`."""

    cpu: Number = 0
    """0..1, of the whole machine, as is `memory`."""
    memory: Number = 0
    received_bytes: Number = 0
    """By its tasks, as is `sent_bytes`."""
    sent_bytes: Number = 0
    tunnels: dict[str, Number] = {}
    """Bytes sent to other nodes through VXLAN, by network id."""


class Link(Struct, frozen=True, array_like=True):
    """What one node knows of another; a row of `links`, with the key `OBSERVER PEER`."""

    state: Annotated[str, Meta(max_length=16)]
    """alive, relayed (alive, but reached only through others), suspect, dead or left."""
    round_trip_ms: Number | None
    encrypted_bytes: Number | None
    """Sent to it through WireGuard; None: there is no such tunnel."""


class NodeReport(Struct, frozen=True):
    """A node's measurements since its last report."""

    load: Load
    traffic: dict[str, Traffic]
    """By service id; idle ones are left out."""
    links: dict[str, Link]


class Replica(Struct, frozen=True):
    """What only its node knows of a task; a row of a service's `replicas`."""

    health: Text
    check_output: Text
    last_line: Text


class Line(Struct, frozen=True):
    """A row of a service's `logs`."""

    task: str
    at: Number
    text: Text


class ServiceReport(Struct, frozen=True):
    """One service as one node has it."""

    backends: dict[str, list[list[Text]]]
    """See `Meter.backends`."""
    replicas: dict[str, Replica]
    lines: Annotated[list[Line], Meta(max_length=LINES_MAX)]
    """Written since the last report."""
    certificate_expires_at: Number | None


Report = TypeVar("Report", NodeReport, ServiceReport)


def decode_untrusted(line: bytes, kind: type[Report]) -> Report:
    """Return the report in a line.

    Raises:
        Invalid: it is none.
    """
    try:
        return msgspec.json.decode(line, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise InvalidArgumentError(f"malformed report: {error}") from error
