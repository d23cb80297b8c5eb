"""The row types of the tables that the dashboard and `hivewire top` receive (pure).

`page/src/model.ts` declares the same types. Times are Unix time in seconds, and rates are per
second. Rows are msgspec structs instead of dataclasses because thousands are compared every second.

The `problems` table has a `cluster.model.problems.Problem` for everything that is wrong, under an
opaque key. A node without a row in `loads` was not measured, which makes the sums in `traffic`
lower bounds.

Invariant: no row contains a service's environment variables, command, secrets or configs.
"""

from collections.abc import Mapping
from typing import Any, Literal

from msgspec import Struct

from cluster.model.ids import NodeId
from cluster.state.snapshot import differing

Level = Literal["ok", "warning", "critical", "ended"]
type Tables = Mapping[str, Mapping[Any, object]]
"""The dashboard's data, as a mapping from table name to row key to row.

When a table changes, it is replaced by a new object and never modified in place.
"""


class Source(Struct, frozen=True):
    """The node from which the dashboard gets its data, and whether that data is current.

    The `source` table has this as its only row, with the key `self`.
    """

    name: str
    is_manager: bool
    notice: str
    """A message that explains why the dashboard's data is incomplete or outdated.

    It is empty if the data is complete and current.
    """
    stale_since: float | None
    events_since: float
    """The time before which the `events` table has only the failures of the task history."""


class Viewer(Struct, frozen=True):
    """Whether the dashboard's user may make changes, such as scaling a service.

    The `viewer` table has this as its only row, with the key `self`.
    """

    may_act: bool


class NodeRow(Struct, frozen=True):
    """A node's status in the `nodes` table, keyed by node ID."""

    name: str
    role: str
    """One of leader, manager or worker."""
    state: str
    availability: str
    level: Level
    problem: str
    address: str
    version: str
    cpus: float | None
    """None if it is unknown, as on a worker. The same applies to `memory_bytes`."""
    memory_bytes: int | None
    zone: str = ""


class TaskRow(Struct, frozen=True):
    """A task's status in the `tasks` table, keyed by task ID."""

    name: str
    service: str
    node: str
    state: str
    level: Level
    problem: str
    since: float
    is_serving: bool
    """Whether load balancers should send new connections to the task."""
    addresses: dict[str, str]
    """The task's IP address in each network, by network ID."""
    guest: str = ""
    """The kind of guest, such as `netns`, if the task is one."""
    addresses6: dict[str, str] = {}
    """The task's IPv6 address in each dual-stack network, by network ID."""
    ports: tuple[str, ...] = ()
    """The task's host-mode ports, or all published ports of a guest."""
    restarts: int | None = None
    """See `restart_count`. It is None on a worker, for the tasks of other nodes."""
    reason: str = ""
    """The code of `problem`, if that is the task's own error."""


class Update(Struct, frozen=True):
    """The progress of a service's latest update."""

    state: str
    message: str
    started_at: float
    done: int
    """The number of replicas that already run the new service spec and accept connections."""


class ServiceRow(Struct, frozen=True):
    """A service's status in the `services` table, keyed by service ID."""

    name: str
    image: str
    mode: str
    version: int
    """The version number of the service, which increases whenever the service changes.

    The dashboard sends it with each action, which is rejected if the service has changed since.
    """
    ready: int
    desired: int
    level: Level
    problem: str
    networks: dict[str, str]
    """The service's VIP by network ID, or an empty string where it has none."""
    aliases: list[str]
    ports: list[str]
    hostnames: tuple[str, ...]
    certificate: str
    update: Update | None
    can_roll_back: bool
    allow: tuple[str, ...] | None = None
    """The names in the label `hivewire.allow`, or None if the service admits all callers."""
    egress: tuple[str, ...] | None = None
    """The entries of the label `hivewire.egress`, or None if egress is not restricted."""
    anti_spoofing: bool | None = None
    """The value of the label `hivewire.anti-spoofing`, or None if it is not set."""
    balance: str = "round-robin"
    """The value of the label `hivewire.balance`."""
    vips6: dict[str, str] = {}
    """The service's IPv6 VIP in each dual-stack network, by network ID."""
    counts_responses: bool = False
    """Whether the proxies are known to parse its HTTP, so that no responses means no requests."""
    stack: str = ""
    activity: str = ""
    """Explains the replica count: `starting`, `completed`, or a scheduled job's last result."""


class StackRow(Struct, frozen=True):
    """The release that a stack runs, in the `stacks` table, keyed by the stack's name."""

    release: int | None
    commit: str
    note: str
    """Why the release is unknown, or the result of its deployment unless that has succeeded."""


class NetworkRow(Struct, frozen=True):
    """A network in the `networks` table, keyed by network ID. The ingress network is omitted."""

    name: str
    subnets: list[str]
    """The IPv4 subnets, followed by the IPv6 subnet of a dual-stack network."""
    capacity: int
    """The total number of addresses that can be assigned to tasks and VIPs."""
    vni: int
    is_encrypted: bool
    is_attachable: bool
    mtu: int
    """The MTU of the tasks' interfaces in bytes. A node with a smaller link reduces it."""


class VolumeRow(Struct, frozen=True):
    """A volume on one node in the `volumes` table, if a service's replica is or was bound to it."""

    name: str
    node: str
    """The node's name, which is known even if the node was removed."""
    service: str
    """The service's name, or "" for a stale copy. The service may have been removed."""
    state: str
    """One of `bound`, `moving` and `stale copy`, or the node's state, such as `node down`."""
    exported_at: float = 0.0
    """The Unix time of its last complete export, or 0."""


class Ingress(Struct, frozen=True):
    """The cluster-wide settings of published ports.

    The `ingress` table has this as its only row, with the key `self`.
    """

    serves_ipv6: bool
    mtu: int | None
    """The MTU of the ingress network in bytes, or None for the default."""


class FloatingRow(Struct, frozen=True):
    """A floating address in the `floating` table, keyed by the address."""

    name: str
    level: Level
    problem: str
    holders: list[NodeId]
    """The nodes that report holding the address.

    If it is empty and there is no `problem`, the holder may be a node whose report is missing.
    """
    constraints: tuple[str, ...]
    uses_hook: bool


class EventRow(Struct, frozen=True):
    """An entry of the timeline, in the `events` table."""

    at: float
    lane: Literal["update", "fault", "change"]
    subject: str
    text: str


class BalancerRow(Struct, frozen=True):
    """The backends of one VIP or published port on one node, in a service's `balancers` table."""

    node: str
    target: str
    desired: int
    actual: list[str]
    """The backends to which the node's load balancer currently sends connections.

    Each is a task name, or an IP address if no known task has that address. The fields `missing`
    and `unexpected` use the same format.
    """
    missing: list[str]
    unexpected: list[str]


def changes(before: Tables, after: Tables) -> dict[str, dict[str, object]]:
    """Return the rows that differ between two sets of tables.

    Returns:
        The new rows by table name and key, with None for deleted rows.
    """
    found: dict[str, dict[str, object]] = {}
    for name, new in after.items():
        old = before.get(name, {})
        if rows := {k: new.get(k) for k in differing(old, new) if old.get(k) != new.get(k)}:
            found[name] = rows
    return found
