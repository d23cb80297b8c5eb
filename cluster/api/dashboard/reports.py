"""The reports that a node streams, as JSON lines, while the dashboard has a viewer (pure).

Workers are untrusted. Types and ranges are validated here, and `merge` ignores a node's statements
about tasks on other nodes. All rates are per second.
"""

from __future__ import annotations

from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from cluster.model.errors import InvalidArgumentError

TEXT_LENGTH_MAX = 1000
"""The maximum number of characters in a log line or in health check output."""
LINES_MAX = 100
"""The maximum number of log lines in one report. Older lines are dropped."""
Number = Annotated[float, Meta(ge=0, le=1e18)]
Text = Annotated[str, Meta(max_length=TEXT_LENGTH_MAX)]


class Traffic(Struct, omit_defaults=True):
    """The traffic rates of one service. Their sum over all nodes is a row of `traffic`."""

    connections: Number = 0
    """New connections per second to the service's VIPs, published ports and HTTPS hostnames."""
    requests: Number = 0
    """HTTP/1.1 requests per second to the service's HTTPS hostnames."""
    errors: Number = 0
    """Connections rejected for lack of a replica, plus HTTPS proxy failures, per second."""
    received_bytes: Number = 0
    sent_bytes: Number = 0
    networks: dict[str, Number] = {}
    """Bytes per second in both directions, by network ID. The empty ID is ingress and egress."""
    calls: dict[str, Number] = {}
    """Outgoing connections per second, by the ID of the destination service."""


class Load(Struct, frozen=True):
    """The resource usage of a node, which is a row of the `loads` table."""

    cpu: Number = 0
    """The host's CPU utilization, from 0 to 1. `memory` uses the same scale."""
    memory: Number = 0
    received_bytes: Number = 0
    """Bytes per second received by the node's tasks. `sent_bytes` is the opposite direction."""
    sent_bytes: Number = 0
    tunnels: dict[str, Number] = {}
    """Bytes per second sent to other nodes through VXLAN, by network ID."""


class Link(Struct, frozen=True, array_like=True):
    """One node's view of a peer, which is a row of `links` with the key `OBSERVER PEER`."""

    state: Annotated[str, Meta(max_length=16)]
    """The peer's gossip state: alive, relayed (reachable only indirectly), suspect, dead or left.
    """
    round_trip_ms: Number | None
    encrypted_bytes: Number | None
    """Bytes per second sent to the peer through WireGuard, or None if there is no tunnel."""


class NodeReport(Struct, frozen=True):
    """A node's measurements over the interval since its previous report."""

    load: Load
    traffic: dict[str, Traffic]
    """The rates by service ID. Idle services are omitted."""
    links: dict[str, Link]


class Replica(Struct, frozen=True):
    """A task's health and last log line, which is a row of a service's `replicas` table."""

    health: Text
    check_output: Text
    last_line: Text


class Line(Struct, frozen=True):
    """A task's log line with its Unix timestamp, which is a row of a service's `logs` table."""

    task: str
    at: Number
    text: Text


class ServiceReport(Struct, frozen=True):
    """The state of one service on one node."""

    backends: dict[str, list[list[Text]]]
    """The distinct sets of backend addresses, by VIP or published port. See `Meter.backends`."""
    replicas: dict[str, Replica]
    lines: Annotated[list[Line], Meta(max_length=LINES_MAX)]
    """The log lines written since the previous report."""
    certificate_expires_at: Number | None


Report = TypeVar("Report", NodeReport, ServiceReport)


def decode_untrusted(line: bytes, kind: type[Report]) -> Report:
    """Decode and validate one JSON line of a node's report stream.

    Raises:
        InvalidArgumentError: If the line is not a valid report of the given type.
    """
    try:
        return msgspec.json.decode(line, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise InvalidArgumentError(f"malformed report: {error}") from error
