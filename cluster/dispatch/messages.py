"""Messages of a session, and their wire form: msgpack arrays of [tag, message] (pure).

The tag is the position in NODE_MESSAGES or MANAGER_MESSAGES: each direction has its own, so that a
node cannot speak as a manager.

Functions ending in `_untrusted` take bytes from the network. Whatever they are given, they return a
value or raise MalformedMessage, never anything else.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Network, ip_address

import msgspec

from cluster.model.assignment import Assignment, ClusterInfo, NodeInfo
from cluster.model.conditions import Condition
from cluster.model.ids import ID_LENGTH, FileId, NetworkId, NodeId, ServiceId, TaskId
from cluster.model.logs import LogOptions, LogStream
from cluster.model.node import NodeDescription, sanitized_description
from cluster.model.task import STATUS_TEXT_LENGTH_MAX, TaskState, TaskStatus, sanitized_status
from gossip.messages import PUBLIC_KEY_BYTES

NODE_MESSAGE_BYTES_MAX = 1024 * 1024
"""Largest message that a manager takes from a node."""
MANAGER_MESSAGE_BYTES_MAX = 64 * 1024 * 1024
"""Largest message that a node takes from a manager: PAGE_OBJECTS objects of the largest size."""
STATUSES_MAX = 100
"""Most statuses in one batch (swarmkit manager/dispatcher, maxBatchItems)."""
NAME_LENGTH_MAX = 253
LABELS_MAX = 100
MACHINE_FACTS_MAX = 64
"""Networks, and listening ports, that a node can name."""
PORT_MAX = 65535
TUNNEL_KEY_BYTES = 32
DIGEST_BYTES = 32
LOG_RECORDS_MAX = 64
"""Most lines in one LogData message."""


class MalformedMessageError(Exception):
    """Bytes that no peer of ours can have sent: its session or request ends."""


@dataclass(frozen=True, slots=True)
class ManagerAddress:
    """Where a manager's port 2377 is."""

    node: NodeId
    address: str
    """`host:port`."""


@dataclass(frozen=True, slots=True)
class Registration:
    """What a node says of itself when it joins and with each session."""

    description: NodeDescription
    address: str = ""
    """Advertised IP address; empty: as the manager sees it."""
    gossip_port: int = 7946
    data_address: str = ""
    """Data-path IP address; empty: the advertised one."""
    control_port: int = 2377
    """Port of its control port; matters for managers."""


@dataclass(frozen=True, slots=True)
class LogRecord:
    """One line that a task wrote."""

    task: TaskId
    stream: LogStream
    written_at_ns: int
    """Unix time, nanoseconds."""
    data: bytes


# From a node.


@dataclass(frozen=True, slots=True)
class Hello:
    """First message of a session."""

    registration: Registration
    sequence: int = 0
    """Of the last assignment it has; a manager that is behind that must not tell an older one."""
    can_dial_back: bool = False
    """Whether it knows `DialBack`; a node of release 0.1 would end its session over that."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The node lives."""

    number: int
    is_restarting: bool = False
    """The daemon is about to stop, and leaves its tasks running. Holds for the whole session."""
    conditions: frozenset[Condition] = frozenset()


@dataclass(frozen=True, slots=True)
class StatusReport:
    """What the node saw of one of its tasks."""

    task: TaskId
    status: TaskStatus


@dataclass(frozen=True, slots=True)
class StatusBatch:
    """The latest statuses of tasks; the next batch waits for this one's StatusAck."""

    number: int
    statuses: tuple[StatusReport, ...]


@dataclass(frozen=True, slots=True)
class LogData:
    """Lines for the LogRequest `request`; costs one credit."""

    request: int
    records: tuple[LogRecord, ...]


@dataclass(frozen=True, slots=True)
class LogEnd:
    """There are no more lines for the LogRequest `request`."""

    request: int
    error: str = ""


# From a manager.


@dataclass(frozen=True, slots=True)
class Welcome:
    """Answers Hello."""

    session: str
    heartbeat_period_s: float


@dataclass(frozen=True, slots=True)
class HeartbeatAck:
    """Answers Heartbeat."""

    number: int


@dataclass(frozen=True, slots=True)
class ClusterInfoDiff:
    """What differs from the facts that this session told last; the first are told whole."""

    nodes: tuple[NodeInfo, ...]
    """New or different."""
    removed: tuple[NodeId, ...]
    rest: ClusterInfo | None
    """All facts but the nodes; None: they are the same."""


@dataclass(frozen=True, slots=True)
class FullAssignment:
    """A page of the whole assignment; it counts when the last page is there."""

    sequence: int
    """Raft index of the state it was taken from."""
    page: Assignment
    is_last: bool


@dataclass(frozen=True, slots=True)
class Removed:
    """What is no longer assigned."""

    tasks: tuple[TaskId, ...] = ()
    networks: tuple[NetworkId, ...] = ()
    services: tuple[ServiceId, ...] = ()
    files: tuple[FileId, ...] = ()
    directory: tuple[tuple[NetworkId, ServiceId], ...] = ()


@dataclass(frozen=True, slots=True)
class AssignmentDiff:
    """A page of what differs from the assignment with sequence `base`."""

    base: int
    sequence: int
    changed: Assignment
    removed: Removed
    is_last: bool


@dataclass(frozen=True, slots=True)
class StatusAck:
    """The statuses of batch `number` are part of the replicated state."""

    number: int


@dataclass(frozen=True, slots=True)
class LogRequest:
    """Send the output of `task`; LOG_CREDIT messages may come before the next LogCredit."""

    request: int
    task: TaskId
    options: LogOptions = field(default_factory=LogOptions)


@dataclass(frozen=True, slots=True)
class LogCredit:
    """So many more LogData messages may come."""

    request: int
    messages: int


@dataclass(frozen=True, slots=True)
class LogStop:
    """Nobody reads the answer to `request` any more."""

    request: int


@dataclass(frozen=True, slots=True)
class DialBack:
    """Open another connection to this manager, and lead it to your API (see `dial_back`)."""

    ticket: str = field(repr=False)


NodeMessage = Hello | Heartbeat | StatusBatch | LogData | LogEnd
ManagerMessage = (
    Welcome | HeartbeatAck | ClusterInfo | FullAssignment | AssignmentDiff | StatusAck
    | LogRequest | LogCredit | LogStop | ClusterInfoDiff | DialBack
)  # fmt: skip
NODE_MESSAGES: tuple[type[NodeMessage], ...] = (Hello, Heartbeat, StatusBatch, LogData, LogEnd)
"""In the order of their tags: append only."""
MANAGER_MESSAGES: tuple[type[ManagerMessage], ...] = (
    Welcome, HeartbeatAck, ClusterInfo, FullAssignment, AssignmentDiff, StatusAck,
    LogRequest, LogCredit, LogStop, ClusterInfoDiff, DialBack,
)  # fmt: skip
"""In the order of their tags: append only."""

_TAGS: dict[type, int] = {
    kind: tag for kinds in (NODE_MESSAGES, MANAGER_MESSAGES) for tag, kind in enumerate(kinds)
}
_encode = msgspec.msgpack.Encoder().encode
_envelope = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])
_node_decoders = [msgspec.msgpack.Decoder(kind) for kind in NODE_MESSAGES]
_manager_decoders = [msgspec.msgpack.Decoder(kind) for kind in MANAGER_MESSAGES]
DECODE_ERRORS = (msgspec.MsgspecError, ValueError, RecursionError, OverflowError)
"""All that msgspec raises for bytes that are not what was asked for."""


def encode(message: NodeMessage | ManagerMessage) -> bytes:
    """Return the wire form of `message`."""
    return _encode((_TAGS[type(message)], message))


def decode_from_node_untrusted(data: bytes) -> NodeMessage:
    """Return the message that a node sent."""
    tag, body = _open(data, NODE_MESSAGE_BYTES_MAX, len(NODE_MESSAGES))
    try:
        message = _node_decoders[tag].decode(body)
    except DECODE_ERRORS as error:
        raise MalformedMessageError(f"{NODE_MESSAGES[tag].__name__}: {error}") from error
    match message:
        case Hello():
            return replace(message, registration=validated_registration(message.registration))
        case StatusBatch():
            if not 1 <= len(message.statuses) <= STATUSES_MAX:
                raise MalformedMessageError(f"{len(message.statuses)} statuses in one batch")
            return replace(message, statuses=tuple(map(_validated_report, message.statuses)))
        case LogData() if len(message.records) > LOG_RECORDS_MAX:
            raise MalformedMessageError(f"{len(message.records)} log lines in one message")
        case _:
            return message


def decode_from_manager_untrusted(data: bytes) -> ManagerMessage:
    """Return the message that a manager sent."""
    tag, body = _open(data, MANAGER_MESSAGE_BYTES_MAX, len(MANAGER_MESSAGES))
    try:
        return _manager_decoders[tag].decode(body)
    except DECODE_ERRORS as error:
        raise MalformedMessageError(f"{MANAGER_MESSAGES[tag].__name__}: {error}") from error


def validated_registration(registration: Registration) -> Registration:
    """Return a registration that is safe to store.

    Control characters are replaced instead of rejected: any process on an honest node can put them
    into its own name.

    Raises:
        MalformedMessage: If a field is too long or out of range.
    """
    _check_description(registration.description)
    for port in (registration.gossip_port, registration.control_port):
        if not 1 <= port <= PORT_MAX:
            raise MalformedMessageError(f"{port} is not a port")
    try:
        for address in filter(None, (registration.address, registration.data_address)):
            if ip_address(address).is_multicast or "%" in address:
                raise MalformedMessageError(
                    "invalid address: expected a unicast address without a zone"
                )
        for address in registration.description.addresses:
            IPv4Address(address)
        for network in registration.description.networks:
            IPv4Network(network)
    except ValueError as error:
        raise MalformedMessageError(str(error)) from error
    return replace(registration, description=sanitized_description(registration.description))


def _check_description(description: NodeDescription) -> None:
    texts = (
        description.hostname,
        description.os,
        description.architecture,
        description.engine_version,
        *description.networks,
        *description.engine_labels,
        *description.engine_labels.values(),
    )
    if max(map(len, texts)) > NAME_LENGTH_MAX or len(description.engine_labels) > LABELS_MAX:
        raise MalformedMessageError("the node's description is too long")
    facts = (description.networks, description.addresses, description.listening)
    if max(map(len, facts)) > MACHINE_FACTS_MAX:
        raise MalformedMessageError("the node names too many networks or ports of its machine")
    if any(len(listening.program) > NAME_LENGTH_MAX for listening in description.listening):
        raise MalformedMessageError("a program's name is too long")
    ports = description.listening
    if not all(p.protocol in ("tcp", "udp") and 0 <= p.port <= PORT_MAX for p in ports):
        raise MalformedMessageError("invalid listening port: expected a TCP or UDP port")
    if not 0 <= description.nano_cpus < 2**60 or not 0 <= description.memory_bytes < 2**60:
        raise MalformedMessageError("the node's resources make no sense")
    if len(description.tunnel_key) not in (0, TUNNEL_KEY_BYTES):
        raise MalformedMessageError(f"a tunnel's key of {len(description.tunnel_key)} bytes")
    for digest in (description.trusted, description.issuer):
        if len(digest) not in (0, DIGEST_BYTES):
            raise MalformedMessageError(f"a digest of {len(digest)} bytes")
    if len(description.gossip_key) not in (0, PUBLIC_KEY_BYTES):
        raise MalformedMessageError(f"a gossip key of {len(description.gossip_key)} bytes")


def _open(data: bytes, bytes_max: int, kinds: int) -> tuple[int, msgspec.Raw]:
    if len(data) > bytes_max:
        raise MalformedMessageError(f"a message of {len(data)} bytes is too long")
    try:
        tag, body = _envelope.decode(data)
    except DECODE_ERRORS as error:
        raise MalformedMessageError(str(error)) from error
    if not 0 <= tag < kinds:
        raise MalformedMessageError(f"no message has tag {tag}")
    return tag, body


def is_reportable(status: TaskStatus) -> bool:
    """Return whether a node may report this status; only managers set the others."""
    return TaskState.ACCEPTED <= status.state <= TaskState.REJECTED


def _validated_report(report: StatusReport) -> StatusReport:
    status = report.status
    if len(report.task) > ID_LENGTH or not report.task.isprintable():
        raise MalformedMessageError(f"invalid task ID: expected {ID_LENGTH} characters")
    if not is_reportable(status):
        raise MalformedMessageError(f"a node cannot say that a task is {status.state.name}")
    if max(len(status.message), len(status.error)) > STATUS_TEXT_LENGTH_MAX:
        raise MalformedMessageError("a status says too much")
    safe = sanitized_status(status)
    # Only the texts may differ: honest nodes of earlier releases send control characters.
    if replace(safe, message=status.message, error=status.error) != status:
        raise MalformedMessageError(
            "invalid status: timestamp, PID, restarts or exit code out of range"
        )
    return StatusReport(report.task, safe)
