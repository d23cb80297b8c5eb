"""Tasks: attempts at running one replica of a service (pure)."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import IntEnum
from hashlib import sha256

from cluster.model.ids import NetworkId, NodeId, ServiceId, TaskId
from cluster.model.meta import Meta
from cluster.model.service import PortSpec, TaskSpec
from cluster.model.text import printable

SHORT_ID_LENGTH = 12
STATUS_TEXT_LENGTH_MAX = 1024
"""Longest message or error of a status."""
TIMESTAMP_S_MAX = 2**63 / 1e9
"""Linux keeps the time in 64-bit nanoseconds, so no clock shows more (the year 2262)."""
NODE_RESTARTED = "node restarted"
"""Status message of a task whose process was gone after a reboot."""
NODE_SHUT_DOWN = "node shut down"
"""Status message of a task that its node stopped in preparation for a shutdown."""
ATTEMPTS_RECORDED_MAX = 100
"""Most restart attempts that a status or a slot's history lists."""
_INT32_MAX = 2**31 - 1


class TaskState(IntEnum):
    """A task's life, in order, with Swarm's numbers. A task's state never goes back."""

    NEW = 0
    PENDING = 64
    ASSIGNED = 192
    ACCEPTED = 256
    PREPARING = 320
    READY = 384
    STARTING = 448
    RUNNING = 512
    COMPLETE = 576
    SHUTDOWN = 640
    FAILED = 704
    REJECTED = 768
    REMOVE = 800
    ORPHANED = 832


@dataclass(frozen=True, slots=True)
class TaskStatus:
    """What was last seen of a task."""

    state: TaskState = TaskState.NEW
    timestamp: float = 0.0
    """Unix time, seconds, by the clock of whoever saw it."""
    message: str = ""
    error: str = ""
    exit_code: int = 0
    pid: int = 0
    is_opening: bool = False
    """It runs, but has not opened the ports of its service yet: it gets no traffic."""
    restarts: int = 0
    """How often its node restarted it in place. Orders statuses that have the same state."""
    attempts: tuple[float, ...] = ()
    """Unix times of those restarts that count against `RestartPolicy.attempts_max`."""


@dataclass(frozen=True, slots=True)
class Attachment:
    """A task's interface in one network."""

    network: NetworkId
    address: str
    """IP address without prefix length."""
    aliases: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SlotHistory:
    """A summary of the earlier tasks of a slot; see `cluster.control.slot_history`."""

    last_good_node: NodeId | None = None
    """The node that last ran the slot with the same image."""
    is_restart: bool = False
    """The previous task had the same spec, and ended although no manager stopped it."""
    avoided_nodes: tuple[NodeId, ...] = ()
    """Nodes that rejected the slot or on which it failed repeatedly, the most recent last."""
    failures: tuple[float, ...] = ()
    """Unix times of the recent failures on `last_good_node`."""
    attempts: tuple[float, ...] = ()
    """Unix times of the restart attempts used so far, for a node that has lost its managers."""


@dataclass(frozen=True, slots=True)
class Task:
    """One attempt at one replica. Once it has ended, a new task replaces it in its slot."""

    id: TaskId
    service: ServiceId
    service_name: str
    spec: TaskSpec
    slot: int = 0
    """1.. for replicated services; 0 for global ones, where the node takes its place."""
    node: NodeId | None = None
    """None: not scheduled yet."""
    spec_version: int = 0
    """`Service.spec_version` that it was made from."""
    is_update: bool = False
    """An update took away a task that served, or will, to have this one instead."""
    moved_from: TaskId | None = None
    """The task that this one replaces because of a drain, a constraint or a rebalance."""
    standby_for: TaskId | None = None
    """The task that must stop before this one starts. `state.apply` clears it when the desired
    state becomes RUNNING, so a task that has it was never told to run."""
    desired_state: TaskState = TaskState.RUNNING
    status: TaskStatus = TaskStatus()
    serving_since: float = 0.0
    """When it first ran with its ports open: unix time, by its node's clock; set by `state.apply`.
    0: it never did."""
    attachments: tuple[Attachment, ...] = ()
    allocation: int = 0
    """Raft index of its addresses' allocation, which tells who had an address last; set by
    `state.apply`."""
    host_ports: tuple[PortSpec, ...] | None = None
    """The host-mode ports that it answers on its node, published ports filled in; they are its own
    for life. None: not allocated yet."""
    gateway_host: int = 0
    """Host part (2..254) of its address in its node's gateway subnet; given with the node."""
    service_labels: dict[str, str] = field(default_factory=dict[str, str])
    is_removed_at_end: bool = False
    """It is forgotten once it has ended; only where it has no service."""
    meta: Meta = Meta()
    history: SlotHistory | None = None
    replaces: TaskId | None = None
    """The task on a DOWN node that is kept if it returns before this one serves."""
    reserved_vnis: tuple[int, ...] = ()
    """VNIs of its networks that were deleted before it stopped; not reused until it has."""


def sanitized_status(status: TaskStatus) -> TaskStatus:
    """Return the status with short, printable texts and numbers that every client can decode."""
    safe = replace(
        status,
        timestamp=min(max(0.0, status.timestamp), TIMESTAMP_S_MAX),
        message=printable(status.message[:STATUS_TEXT_LENGTH_MAX]),
        error=printable(status.error[:STATUS_TEXT_LENGTH_MAX]),
        exit_code=min(max(-_INT32_MAX, status.exit_code), _INT32_MAX),
        pid=min(max(0, status.pid), _INT32_MAX),
        restarts=min(max(0, status.restarts), _INT32_MAX),
        attempts=tuple(
            min(max(0.0, at), TIMESTAMP_S_MAX) for at in status.attempts[-ATTEMPTS_RECORDED_MAX:]
        ),
    )
    return status if safe == status else safe


def is_interruption(status: TaskStatus) -> bool:
    """Return whether the status reports that a shutdown or power cut ended the task."""
    return status.state is TaskState.SHUTDOWN and status.message in (NODE_RESTARTED, NODE_SHUT_DOWN)


def is_standalone(task: Task) -> bool:
    """Return whether a task has no service: `docker run` made it, and nothing replaces it."""
    return str(task.service) == task.id


def task_name(task: Task) -> str:
    """Return `<service>.<slot>.<task id>` (global services: the node's id for the slot).

    What has no service is called as its user said.
    """
    if is_standalone(task):
        return task.service_name
    return f"{slot_name(task)}.{task.id}"


def slot_name(task: Task) -> str:
    """Return `<service>.<slot>`: the part of `task_name` that a task shares with its successors."""
    return f"{task.service_name}.{task.slot or task.node or '?'}"


def container_id(task: TaskId) -> str:
    """Return the id by which clients know the container of a task: 64 hex digits, like Docker's.

    It is another than the task's, for `docker inspect ID` shows the container where it finds one.
    """
    return sha256(task.encode()).hexdigest()


def short_id(task: TaskId) -> str:
    """Return the beginning of a container's id: what people type, and its default host name."""
    return container_id(task)[:SHORT_ID_LENGTH]


def hostname(task: Task) -> str:
    """Return the host name that the task has."""
    return task.spec.hostname or short_id(task.id)


def is_ended(state: TaskState) -> bool:
    """Return whether nothing of a task in this state runs any more."""
    return state > TaskState.RUNNING
