"""JSON requests and replies between the daemon and the collector (pure).

Compatibility: after an upgrade the daemon talks to a collector of the previous release, until it
has replaced it. Fields may be added, with a default for when they are absent.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum

from dataplane.haproxy.records import LINE_BYTES_MAX
from dataplane.haproxy.traffic import LATENCY_BOUNDS_MS, PAGE_ENTRIES_MAX, ServiceTraffic
from dataplane.sidecar import replies

_STATUS_MAX = 599


class Command(StrEnum):
    """The operation that the daemon requests from the collector."""

    STATUS = "status"
    APPLY = "apply"
    CHANNEL = "channel"
    """The reply carries both ends of the handover channel."""
    TRAFFIC = "traffic"
    ACCESS_LOG = "access_log"
    STOP = "stop"


@dataclass(frozen=True, slots=True)
class CollectorRequest:
    """A request from the daemon to the collector."""

    command: Command
    services: Mapping[str, bool] = field(default_factory=dict[str, bool])
    """For APPLY, whether each routed service has an access log, by service ID."""
    service: str = ""
    """For ACCESS_LOG, the service whose lines after `cursor` are requested."""
    cursor: int = 0


@dataclass(frozen=True, slots=True)
class CollectorReply:
    """The collector's reply to every request. It has only the parts that were requested."""

    version: str
    """Digest of the code that the collector runs."""
    traffic: tuple[ServiceTraffic, ...] = ()
    lines: tuple[bytes, ...] = ()
    cursor: int = 0


def encode_request(request: CollectorRequest) -> bytes:
    """Encode a request as JSON."""
    return json.dumps(asdict(request)).encode()


def decode_request(document: bytes) -> CollectorRequest:
    """Decode a request from the daemon, or raise ValueError."""
    try:
        read = json.loads(document)
        command = Command(read["command"])
        return CollectorRequest(command, read["services"], read["service"], read["cursor"])
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"invalid request to the collector: {error!r:.200}") from error


def encode_reply(reply: CollectorReply) -> bytes:
    """Encode the collector's reply as JSON."""
    traffic = [
        [it.service, list(it.statuses.items()), it.latency_counts, it.latency_sum_ms]
        for it in reply.traffic
    ]
    lines = [line.decode("latin-1") for line in reply.lines]
    return json.dumps(
        {"version": reply.version, "traffic": traffic, "lines": lines, "cursor": reply.cursor}
    ).encode()


def decode_reply(document: bytes) -> CollectorReply:
    """Decode and validate a reply from the collector, or raise ValueError."""
    try:
        read = json.loads(document)
        traffic = tuple(
            ServiceTraffic(
                replies.text(service),
                {min(replies.integer(code), _STATUS_MAX): replies.integer(n) for code, n in codes},
                tuple(replies.integer(counts[at]) for at in range(len(LATENCY_BOUNDS_MS) + 1)),
                replies.integer(sum_ms),
            )
            for service, codes, counts, sum_ms, *_ in read["traffic"]
        )
        lines = (it[:LINE_BYTES_MAX].encode("latin-1") for it in read["lines"][:PAGE_ENTRIES_MAX])
        return CollectorReply(
            replies.text(read["version"]), traffic, tuple(lines), replies.integer(read["cursor"])
        )
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"invalid reply from the collector: {error!r:.200}") from error
