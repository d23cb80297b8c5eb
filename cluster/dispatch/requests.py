"""Bodies of the HTTP endpoints of port 2377, and their codec: msgpack maps (pure).

`decode_untrusted` raises MalformedMessage whatever it is given, and nothing else.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TypeVar, cast

import msgspec

from cluster.control.standalone import CreateContainer, RemoveContainer, StartContainer
from cluster.control.volume_removal import RemovalPermit, VolumeRemoval
from cluster.dispatch.messages import (
    DECODE_ERRORS,
    LogRecord,
    MalformedMessageError,
    ManagerAddress,
    Registration,
    validated_registration,
)
from cluster.model.cluster import ENCRYPTED_PATH_PORT
from cluster.model.ids import ClusterId, NodeId, TaskId
from cluster.model.logs import LogOptions
from cluster.model.node import Availability, Role

CONTENT_TYPE = "application/msgpack"
ERROR_HEADER = "Hivewire-Error"
"""`<kind> <percent-encoded message>`: the error where a refused WebSocket can read it."""
CA_PATH = "/v1/ca"
JOIN_PATH = "/v1/join"
RENEW_PATH = "/v1/renew"
RAFT_JOIN_PATH = "/v1/raft/join"
SESSION_PATH = "/v1/session"
LIVENESS_PATH = "/v1/sightings"
LOGS_PATH = "/v1/logs"
CONTAINERS_PATH = "/v1/containers"
VOLUME_REMOVAL_PATH = "/v1/volume-removal"
DIAL_BACK_PATH = "/v1/dial-back"
"""With the query `ticket`: a node connects a manager to its API."""
NODE_API_PATH = "/v1/node-api"
"""With the query `node`: a manager connects another one to that node's API."""
API_PATH = "/v1/api"
"""Below it are the parts of the Engine API that workers may read."""
REQUEST_BYTES_MAX = 64 * 1024
"""Largest body of a request from outside or from a worker."""
REPORT_BYTES_MAX = 1024 * 1024
"""Largest body of a request from another manager."""
RESPONSE_BYTES_MAX = 1024 * 1024


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """Let me in."""

    token: str = field(repr=False)
    csr: bytes
    """PEM."""
    registration: Registration
    availability: Availability = Availability.ACTIVE


@dataclass(frozen=True, slots=True)
class JoinResponse:
    """You are in."""

    node: NodeId
    role: Role
    cluster: ClusterId
    certificate: bytes
    """PEM."""
    ca: bytes
    """PEM."""
    address: str
    """IP address that the cluster knows the node by: as it asked, or as it was seen."""
    managers: tuple[ManagerAddress, ...]
    data_path_port: int
    encrypted_path_port: int = ENCRYPTED_PATH_PORT
    is_ingress_encrypted: bool = False


@dataclass(frozen=True, slots=True)
class RenewRequest:
    """Certify my new key."""

    csr: bytes
    """PEM."""


@dataclass(frozen=True, slots=True)
class RenewResponse:
    """The certificate, with the role that the cluster wishes the node to have."""

    certificate: bytes
    """PEM."""


@dataclass(frozen=True, slots=True)
class RaftJoinRequest:
    """Add me to the managers that agree."""

    address: str
    """`host:port` of the sender's control port."""


@dataclass(frozen=True, slots=True)
class RaftJoinResponse:
    """The managers that agree, the new one among them."""

    members: tuple[ManagerAddress, ...]


@dataclass(frozen=True, slots=True)
class LivenessEntry:
    """One node as another manager sees it."""

    node: NodeId
    age_s: float
    """Seconds since it was last seen: managers' clocks need not agree."""
    is_connected: bool
    is_restarting: bool = False


@dataclass(frozen=True, slots=True)
class LivenessReport:
    """All nodes that the sender has, or lately had, a session with."""

    sightings: tuple[LivenessEntry, ...]


@dataclass(frozen=True, slots=True)
class LogQuery:
    """Send the output of those of these tasks whose nodes have their session with you."""

    tasks: tuple[TaskId, ...]
    options: LogOptions


@dataclass(frozen=True, slots=True)
class LogPage:
    """Some lines."""

    records: tuple[LogRecord, ...]


@dataclass(frozen=True, slots=True)
class ContainerCall:
    """Make, start or remove a container of mine; one of these is there."""

    make: CreateContainer | None = None
    start: StartContainer | None = None
    remove: RemoveContainer | None = None


@dataclass(frozen=True, slots=True)
class ErrorBody:
    """Why not."""

    kind: str
    """Name of a class in `cluster.model.errors`."""
    message: str


Body = (
    JoinRequest | JoinResponse | RenewRequest | RenewResponse | RaftJoinRequest | RaftJoinResponse
    | LivenessReport | LogQuery | LogPage | ContainerCall | ErrorBody
    | VolumeRemoval | RemovalPermit
)  # fmt: skip
_B = TypeVar("_B", bound=Body)


def encode_body(body: Body) -> bytes:
    """Return the wire form."""
    return msgspec.msgpack.encode(body)


def decode_untrusted(data: bytes, kind: type[_B]) -> _B:
    """Return the body in `data`."""
    try:
        body = msgspec.msgpack.decode(data, type=kind)
    except DECODE_ERRORS as error:
        raise MalformedMessageError(f"{kind.__name__}: {error}") from error
    if isinstance(body, JoinRequest):
        return cast("_B", _validated_join(body))
    if isinstance(body, LivenessReport):
        for entry in body.sightings:
            if not 0.0 <= entry.age_s < float("inf"):
                raise MalformedMessageError(f"a sighting is {entry.age_s} s old")
    return body


def _validated_join(request: JoinRequest) -> JoinRequest:
    registration = validated_registration(request.registration)
    # Only a session may register a WireGuard key: `DescribeNode` checks that it is unique.
    description = replace(registration.description, tunnel_key=b"")
    return replace(request, registration=replace(registration, description=description))
