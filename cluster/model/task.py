"""Tasks: single attempts to run one replica of a service, with their health and logs (pure)."""

from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from hashlib import sha256
from random import Random
from typing import Annotated

from cluster.model.container import NodeNetwork
from cluster.model.generic_resources import GenericResource
from cluster.model.ids import Meta, NetworkId, NodeId, ServiceId, TaskId, new_id
from cluster.model.labels import READINESS, ServiceSettings
from cluster.model.node import HOST_MEMORY
from cluster.model.protocol_level import Since
from cluster.model.service import HOST_FIREWALLS, PortSpec, TaskSpec
from cluster.model.standalone import ContainerSettings, GuestSpec
from cluster.model.syntax.text import printable
from cluster.model.task_data import FOUND_DATA, NO_DATA, TaskData, sanitized

SHORT_ID_LENGTH = 12
STATUS_TEXT_LENGTH_MAX = 1024
"""Maximum length, in characters, of the message and of the error in a task status."""
KEPT_FILE_LENGTH_MAX = 255
TIMESTAMP_S_MAX = 2**63 / 1e9
"""The latest valid timestamp (year 2262), because Linux stores time as 64-bit nanoseconds."""

# These status messages are codes: nodes and managers of all releases store and compare them, so
# they are part of the format and must not be reworded (`docs/design/control-plane.md`).
STARTING = "starting"
"""Status message of a task whose process has not started yet, or could not be started."""
RESTARTING = "restarting"
"""Status message of a container whose process has exited and is about to be started again."""
NOT_LISTENING = "not listening on "
"""The start of the status message of a running replica that refuses connections."""
ANY_PORT = "any port"
"""The rest of that message if its service declares no port."""
STOPPING = "stopping"
"""Status message of a replica that its node is stopping by itself, and that gets no traffic."""
UNHEALTHY = "unhealthy"
"""Status message of a replica whose health check has used up its retries, and that is not stopped.

Its state stays STARTING if it has never been healthy.
"""
NODE_RESTARTED = "node restarted"
"""Status message of a task whose process was gone after a reboot."""
NODE_SHUT_DOWN = "node shut down"
"""Status message of a task that its node stopped in preparation for a shutdown."""
OUT_OF_MEMORY = "out of memory: the task exceeded its memory limit"
"""The end of the error of a task that the kernel's OOM killer has ended for its own limit."""
HOST_OUT_OF_MEMORY = "out of memory: the host ran out of memory, and the kernel killed the task"

ATTEMPTS_RECORDED_MAX = 100
"""Maximum number of restart times that are stored in a `TaskStatus` or `SlotHistory`."""
CHECK_OUTPUT = Since(4, "the output of checks apart from their errors")
TASK_REASONS = Since(2, "reasons of task failures")
KEPT_HOSTNAMES = Since(3, "hostnames of bound replicas")
_INT32_MAX = 2**31 - 1


class Health(StrEnum):
    """The health status of a task, with the same values as in Docker."""

    NONE = "none"
    """The task has no health check."""
    STARTING = "starting"
    """The health check has not passed yet."""
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"
    """The health check has reached its limit of consecutive failures."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one run of a task's health check command."""

    began_at: float
    """Start time of the check, in Unix seconds."""
    ended_at: float
    exit_code: int
    """The command's exit code: 0 if the task is healthy, or -1 if the check did not finish."""
    output: str = ""
    """The beginning of the command's output, or the reason why the check did not finish."""
    cause: str = ""
    """Why the check has no exit code. Unlike `output`, this has nothing that the task wrote."""

    @property
    def has_passed(self) -> bool:
        """Whether the health check command exited with code 0."""
        return self.exit_code == 0


@dataclass(frozen=True, slots=True)
class HealthReport:
    """A task's health status and its recent health check results."""

    health: Health = Health.NONE
    failing_streak: int = 0
    """Number of consecutive failed checks that count toward the retry limit."""
    results: tuple[CheckResult, ...] = ()
    """The most recent check results, oldest first."""


class Readiness(IntEnum):
    """The result of a service's `hivewire.ready` command in one replica.

    It is independent of the task's state, health and phase. Load balancers obey it, while DNS and
    orchestration treat an unready replica like any other. The numbers are part of the formats.

    Source: `docs/design/runtime.md`.
    """

    UNCHECKED = 0
    """The task's node knows of no command for its service."""
    NOT_READY = 1
    """The command has failed, or has yet to pass in this process. The task gets no connection."""
    READY = 2
    STALE = 3
    """The command has passed, but no daemon has confirmed that since.

    The task gets new connections only if no other replica is `READY`.
    """

    @property
    def has_passed(self) -> bool:
        """Whether the last known result of the command is a success."""
        return self in (Readiness.READY, Readiness.STALE)


STABLE_RUN_S = 600.0
"""A task that fails after running for this long begins a new crash loop."""


class TaskState(IntEnum):
    """The lifecycle states of a task, numbered as in SwarmKit. A task's state never decreases."""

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


class Reason(StrEnum):
    """Why a task has failed or cannot start. The code that detects the failure sets it.

    An error message can quote the user's paths and output, so only this code may select a problem
    or a remedy (`cluster.model.problems.REMEDIES`).
    """

    NONE = ""
    """No error, an error without a code, or a status that was stored below protocol level 2."""
    IMAGE = "image"
    DISK_FULL = "disk-full"
    """The task's image does not fit on the node's disk."""
    STORAGE = "storage"
    """The task waits for a disk that is missing, replaced or hung."""
    BIND_SOURCE = "bind-source"
    TIME_ZONE_FILE = "time-zone-file"
    """A missing bind source that only sets the time zone. Many Compose files have one."""
    PORT = "port"
    NO_COMMAND = "no-command"
    NOT_EXECUTABLE = "not-executable"
    EXITED = "exited"
    """The process exited with a code other than 0, and no other reason applies."""
    UNHEALTHY = "unhealthy"
    OUT_OF_MEMORY = "out-of-memory"
    """The task has exceeded its own memory limit."""
    HOST_OUT_OF_MEMORY = "host-out-of-memory"
    CONSTRAINTS = "constraints"
    RESOURCES = "resources"
    VOLUME = "volume"
    NO_NODE = "no-node"
    """The scheduler finds no suitable node, and none of its other reasons applies."""
    SECOND_WRITER = "second-writer"
    """Another replica or a container writes to the task's volume, and sharing is not declared."""
    UNKNOWN_HEIR = "unknown-heir"
    """A removed service has left copies of the task's volume, and none is clearly its own."""

    @property
    def since(self) -> Since | None:
        """The protocol level that the managers need to understand this reason."""
        if self in (Reason.SECOND_WRITER, Reason.UNKNOWN_HEIR):
            return Since(4, "reports of contested volumes")
        if self is Reason.HOST_OUT_OF_MEMORY:
            return HOST_MEMORY
        return None


SCHEDULER_REASONS = (
    Reason.CONSTRAINTS,
    Reason.RESOURCES,
    Reason.VOLUME,
    Reason.NO_NODE,
    Reason.SECOND_WRITER,
    Reason.UNKNOWN_HEIR,
)
"""The reasons of a pending task. A node cannot report them."""


def missing_source_reason(source: str) -> Reason:
    """Return the reason for a bind mount whose source path does not exist."""
    is_time_zone = source in ("/etc/timezone", "/etc/localtime")
    return Reason.TIME_ZONE_FILE if is_time_zone else Reason.BIND_SOURCE


@dataclass(frozen=True, slots=True)
class TaskStatus:
    """The most recently observed state of a task."""

    state: TaskState = TaskState.NEW
    timestamp: float = 0.0
    """Time of the observation in Unix seconds, by the clock of the node or manager that made it."""
    message: str = ""
    error: str = ""
    exit_code: int = 0
    pid: int = 0
    is_opening: bool = False
    """Whether the task is running but not yet listening on its ports, so it receives no traffic."""
    restarts: int = 0
    """How many times the node restarted the task itself, without a manager creating a new task.

    Of two status reports with the same state, the one with the higher count is newer.
    """
    attempts: tuple[float, ...] = ()
    """Unix times at which the node restarted the task itself, without involving a manager.

    These restarts count toward the restart policy's maximum number of attempts.
    """
    run: int = 0
    """How many times the managers have started a standalone container anew (`state.containers`).

    The state never decreases within one run. A report for another run is ignored.
    """
    reason: Annotated[Reason, TASK_REASONS] = Reason.NONE
    """The code of `error`."""
    readiness: Annotated[Readiness, READINESS] = Readiness.UNCHECKED
    """The result of `hivewire.ready`, or `UNCHECKED` before the first. A flapping one lags."""
    ready_error: Annotated[str, READINESS] = ""
    """How that command has failed, such as its exit code. This is normal for a standby."""
    data: Annotated[TaskData, FOUND_DATA] = NO_DATA
    """The storage that the task's node has found. Decisions follow `Task.data`, not this."""
    health_output: Annotated[str, CHECK_OUTPUT] = ""
    """An excerpt of a failed health check's output. It may quote secrets, so no error has it."""
    ready_output: Annotated[str, CHECK_OUTPUT] = ""
    """The same for `hivewire.ready`."""
    kept_file: Annotated[str, Since(4, "reports of conflicts in shipped files")] = ""
    """The path of a shipped file that was not updated, because the service has changed it too."""


@dataclass(frozen=True, slots=True)
class Attachment:
    """A task's IP address and DNS aliases on one network."""

    network: NetworkId
    address: str
    """IP address without prefix length."""
    aliases: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SlotHistory:
    """A summary of where a replica's earlier tasks ran and failed.

    The scheduler uses it to choose a node for the replica's next task (see `control.slot_history`).
    """

    last_good_node: NodeId | None = None
    """The node that last ran the slot with the same image."""
    is_restart: bool = False
    """Whether the previous task had the same spec and ended without being stopped by a manager."""
    avoided_nodes: tuple[NodeId, ...] = ()
    """Nodes that rejected the slot's task or on which it failed repeatedly, oldest first."""
    failures: tuple[float, ...] = ()
    """Unix times of the recent failures on `last_good_node`."""
    attempts: tuple[float, ...] = ()
    """Unix times of the replica's earlier restarts.

    A node that cannot reach a manager restarts tasks itself, and needs these times to enforce the
    restart policy's maximum number of attempts.
    """


@dataclass(frozen=True, slots=True)
class Task:
    """One attempt to run a replica of a service. After it ends, a new task takes over its slot."""

    id: TaskId
    service: ServiceId
    service_name: str
    spec: TaskSpec
    slot: int = 0
    """The replica number, starting at 1. It is 0 for a task of a global service."""
    node: NodeId | None = None
    """The node to which the task is assigned, or None if it has not been scheduled."""
    spec_version: int = 0
    """The `Service.spec_version` from which the task was created."""
    is_update: bool = False
    """Whether a rolling update created this task to replace a serving or starting one."""
    moved_from: TaskId | None = None
    """The task that this one replaces because of a drain, a constraint or a rebalance."""
    standby_for: TaskId | None = None
    """In a stop-first replacement, the ID of the old task that must stop before this one starts.

    `state.apply` clears the field when this task's desired state becomes RUNNING. A task that still
    has the field set has therefore never been started.
    """
    desired_state: TaskState = TaskState.RUNNING
    status: TaskStatus = TaskStatus()
    serving_since: float = 0.0
    """Unix time, by its node's clock, at which the task first ran with its ports open.

    The value is 0 if the task never served. Set by `state.apply`.
    """
    attachments: tuple[Attachment, ...] = ()
    allocation: int = 0
    """Raft index at which the task's addresses were allocated. Set by `state.apply`.

    If two tasks claim the same address, the one with the higher index wins.
    """
    host_ports: tuple[PortSpec, ...] | None = None
    """The host-mode ports that the task publishes on its node, or None until they are allocated.

    A published port of 0 gets its number when the task is assigned. The ports do not change after
    that.
    """
    gateway_host: int = 0
    """Last octet (2 to 254) of the task's IP address in its node's local /24 gateway subnet."""
    service_labels: dict[str, str] = field(default_factory=dict)
    service_settings: ServiceSettings = ServiceSettings()
    """The settings in `service_labels`. A standalone task always has the defaults."""
    is_removed_at_end: bool = False
    """Whether a standalone container is deleted when it exits (`docker run --rm`)."""
    meta: Meta = Meta()
    history: SlotHistory | None = None
    replaces: TaskId | None = None
    """The task on a DOWN node that this one replaces.

    If that node returns before this task serves, the original task is kept instead.
    """
    reserved_vnis: tuple[int, ...] = ()
    """VXLAN IDs of networks that were deleted while this task was still attached to them.

    They must not be given to new networks until the task has stopped.
    """
    guest: GuestSpec | None = None
    """Set if the task is a guest: a standalone task with one network and no process."""
    interfaces: tuple[str, ...] = ()
    """The result of `interface_layout`, once a container's networks have changed."""
    container: ContainerSettings | None = None
    """The options of `docker run`. None for other tasks."""
    is_run_requested: bool = False
    """Whether a standalone container waits for the addresses and ports of its next run."""
    generic_resources: tuple[GenericResource, ...] = ()
    """The units that the scheduler selected for `spec.generic_reservations` on the task's node."""
    earlier_restarts: int = 0
    """The restarts of the slot up to this task's creation. See `restart_count`."""
    kept_hostname: Annotated[str, KEPT_HOSTNAMES] = ""
    """The `VolumeBinding.hostname` of the replica when the task was assigned, if it has one."""
    data: Annotated[TaskData, FOUND_DATA] = NO_DATA
    """The data of the replica's earlier tasks, and the accepted part of `status.data`."""
    is_data_reviewed: Annotated[bool, FOUND_DATA] = False
    """Whether the managers have decided on `status.data`, even if they have accepted none of it."""
    follows_firewall: Annotated[bool, HOST_FIREWALLS] = False
    """Whether the nodes' input rules apply to the ports of a standalone container or guest."""


def restart_count(task: Task) -> int:
    """Return how often a task's slot was restarted, in place or by replacing a task that failed.

    An update or a move neither raises nor resets the count.
    """
    return task.earlier_restarts + task.status.restarts


def interface_layout(task: Task) -> tuple[str, ...]:
    """Return the network of each interface of a task, starting with eth0.

    An entry is an overlay network's ID, `bridge` for the interface to the node, or empty for an
    unused number. The `bridge` entry is present even while the task has no such interface.
    """
    return task.interfaces or (*(it.network for it in task.attachments), NodeNetwork.BRIDGE.value)


def sanitized_status(status: TaskStatus) -> TaskStatus:
    """Return a copy of an untrusted status that is safe to store and display.

    Strings are truncated and made printable, and numbers are clamped to ranges that every client
    can decode.
    """
    is_forged = status.reason in SCHEDULER_REASONS and status.state is not TaskState.PENDING
    safe = replace(
        status,
        reason=Reason.NONE if is_forged else status.reason,
        timestamp=min(max(0.0, status.timestamp), TIMESTAMP_S_MAX),
        message=printable(status.message[:STATUS_TEXT_LENGTH_MAX]),
        error=printable(status.error[:STATUS_TEXT_LENGTH_MAX]),
        ready_error=printable(status.ready_error[:STATUS_TEXT_LENGTH_MAX]),
        health_output=printable(status.health_output[:STATUS_TEXT_LENGTH_MAX]),
        ready_output=printable(status.ready_output[:STATUS_TEXT_LENGTH_MAX]),
        exit_code=min(max(-_INT32_MAX, status.exit_code), _INT32_MAX),
        pid=min(max(0, status.pid), _INT32_MAX),
        restarts=min(max(0, status.restarts), _INT32_MAX),
        run=min(max(0, status.run), _INT32_MAX),
        attempts=tuple(
            min(max(0.0, at), TIMESTAMP_S_MAX) for at in status.attempts[-ATTEMPTS_RECORDED_MAX:]
        ),
        data=sanitized(status.data),
        kept_file=printable(status.kept_file)[:KEPT_FILE_LENGTH_MAX],
    )
    return status if safe == status else safe


def is_not_listening(status: TaskStatus) -> bool:
    """Return whether the status reports a running replica that refuses connections."""
    return status.state is TaskState.RUNNING and status.message.startswith(NOT_LISTENING)


def refuses_clients(status: TaskStatus) -> bool:
    """Return whether a replica does not listen although it should. One that is unready need not."""
    return is_not_listening(status) and status.readiness is not Readiness.NOT_READY


def lacks_declared_port(status: TaskStatus) -> bool:
    """Return whether the status reports a running replica on which a target port is closed."""
    return refuses_clients(status) and status.message != NOT_LISTENING + ANY_PORT


def has_process(status: TaskStatus) -> bool:
    """Return whether a task's process runs. A task that is never healthy stays STARTING."""
    awaits_health = status.state is TaskState.STARTING and status.pid > 0
    return awaits_health or status.state is TaskState.RUNNING


def is_unhealthy(status: TaskStatus) -> bool:
    """Return whether the status reports a replica that is unhealthy and keeps running."""
    # After a downgrade of its node, only the reason is cleared when the check passes again.
    return status.message == UNHEALTHY and status.reason is Reason.UNHEALTHY


def fails_checks(status: TaskStatus) -> bool:
    """Return whether a task's last check failed, other than while it may still be starting."""
    return is_unhealthy(status) or (status.state is TaskState.RUNNING and bool(status.error))


def is_stopping(status: TaskStatus) -> bool:
    """Return whether the status reports a replica that its node is stopping by itself."""
    return status.state is TaskState.RUNNING and status.message == STOPPING


def is_interruption(status: TaskStatus) -> bool:
    """Return whether the status reports that a shutdown or power cut ended the task."""
    return status.state is TaskState.SHUTDOWN and status.message in (NODE_RESTARTED, NODE_SHUT_DOWN)


def is_power_loss(status: TaskStatus) -> bool:
    """Return whether the status reports an interruption that the node noticed only at its boot."""
    return status.state is TaskState.SHUTDOWN and status.message == NODE_RESTARTED


def is_restarting(status: TaskStatus) -> bool:
    """Return whether the status reports a standalone container that waits for its restart."""
    return status.state is TaskState.RUNNING and status.message == RESTARTING


def is_failed_start(status: TaskStatus) -> bool:
    """Return whether the status reports a task whose process could not be started."""
    return status.state is TaskState.FAILED and status.message == STARTING


def is_out_of_memory(status: TaskStatus) -> bool:
    """Return whether the OOM killer ended the task. Level 1 stores that as one exact error."""
    if status.reason:
        return status.reason in (Reason.OUT_OF_MEMORY, Reason.HOST_OUT_OF_MEMORY)
    return status.error == f"task: non-zero exit ({status.exit_code}): {OUT_OF_MEMORY}"


def is_standalone(task: Task) -> bool:
    """Return whether a task is a standalone container (`docker run`), not a service replica."""
    return str(task.service) == task.id


def can_use_ipv6(task: Task) -> bool:
    """Return whether a task gets IPv6 addresses on dual-stack networks.

    A guest does not, and neither does a task that disables IPv6 with a sysctl.
    """
    disabled = dict(task.spec.options.sysctls).get("net.ipv6.conf.all.disable_ipv6", "0")
    return task.guest is None and disabled.strip() == "0"


def guest_state(task: Task) -> str:
    """Return the state of a guest: `pending`, `connected` or `disconnected`."""
    if task.status.state is not TaskState.RUNNING:
        return "disconnected" if is_ended(task.status.state) else "pending"
    return "disconnected" if task.status.is_opening else "connected"


def task_name(task: Task) -> str:
    """Return a task's name, `<service>.<slot>.<task ID>`.

    A global service's task has its node ID in place of the slot. A standalone container has its
    container name.
    """
    if is_standalone(task):
        return task.service_name
    return f"{slot_name(task)}.{task.id}"


def slot_name(task: Task) -> str:
    """Return `<service>.<slot>`, the part of a task's name that it shares with its replacements."""
    return f"{task.service_name}.{task.slot or task.node or '?'}"


def replica_name(task: Task) -> str:
    """Return a task's display name, such as `web.3`, or the service name if it has no slot."""
    return f"{task.service_name}.{task.slot}" if task.slot else task.service_name


def has_failed(task: Task) -> bool:
    """Return whether a task exited with an error or could not be started."""
    return task.status.state in (TaskState.FAILED, TaskState.REJECTED)


def container_id(task: TaskId) -> str:
    """Return the Docker-style ID (64 hex digits) of a task's container.

    It must differ from the task ID, because `docker inspect ID` prefers a container to a task.
    """
    return sha256(task.encode()).hexdigest()


def short_id(task: TaskId) -> str:
    """Return the 12-character short ID of a task's container."""
    return container_id(task)[:SHORT_ID_LENGTH]


def new_task_id(rng: Random) -> TaskId:
    """Return a new task ID whose `short_id` has a letter, so that it can be a hostname.

    Resolvers take a name of only digits for an IPv4 address, and never look it up.

    Source: https://github.com/moby/moby/issues/3869
    """
    while True:
        task = TaskId(new_id(rng))
        if not short_id(task).isdigit():
            return task


def default_hostname(task: Task) -> str:
    """Return the hostname of a task whose spec has none: its replica's, or else its short ID."""
    return task.kept_hostname or short_id(task.id)


def hostname(task: Task) -> str:
    """Return the hostname of a task's container: the one in its spec, or else its default."""
    return task.spec.hostname or default_hostname(task)


def is_ended(state: TaskState) -> bool:
    """Return whether `state` is a terminal task state, that is, any state after RUNNING."""
    return state > TaskState.RUNNING


class LogStream(StrEnum):
    """The output stream to which a task wrote a log line."""

    STDOUT = "stdout"
    STDERR = "stderr"


@dataclass(frozen=True, slots=True)
class LogOptions:
    """Options that select the log lines to return, as in `docker logs`."""

    follow: bool = False
    tail: int | None = None
    """Number of most recent lines to return for each task, or None for all lines."""
    since_ns: int = 0
    """Lines written before this Unix time, in nanoseconds, are omitted."""
    stdout: bool = True
    stderr: bool = True
    is_strict: bool = False
    """Whether lines that the log no longer retains count as missing."""

    def has(self, stream: LogStream) -> bool:
        """Return whether the options select the lines of `stream`."""
        return self.stdout if stream is LogStream.STDOUT else self.stderr
