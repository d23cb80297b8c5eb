"""The tables that the page and `hivewire top` get, and their differences (pure).

`page/src/model.ts` declares the same shapes. Times are Unix seconds, rates are per second. Rows are
Structs rather than dataclasses because thousands are compared every second.

Invariant: no row holds a variable, command, secret or config of a service.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from msgspec import Struct

from cluster.state.snapshot import differing

Level = Literal["ok", "warning", "critical", "ended"]
Tables = Mapping[str, Mapping[Any, object]]
"""Table name -> key (a text) -> row. A table is replaced, never changed."""


class Source(Struct, frozen=True):
    """The node that serves the tables; the only row of `source`, with the key `self`."""

    name: str
    is_manager: bool
    notice: str
    """Why the tables are partial or stale; empty: they are neither."""
    stale_since: float | None


class Viewer(Struct, frozen=True):
    """The only row of `viewer`, likewise."""

    may_act: bool


class NodeRow(Struct, frozen=True):
    """A row of `nodes`, by id."""

    name: str
    role: str
    """leader, manager or worker."""
    state: str
    availability: str
    level: Level
    problem: str
    address: str
    version: str
    cpus: float
    memory_bytes: int


class TaskRow(Struct, frozen=True):
    """A row of `tasks`, by id."""

    name: str
    service: str
    node: str
    state: str
    level: Level
    problem: str
    since: float
    is_serving: bool
    """Balancers should send new connections to it."""
    addresses: dict[str, str]
    """By network id."""


class Update(Struct, frozen=True):
    """The latest update of a service."""

    state: str
    message: str
    started_at: float
    done: int
    """Replicas that serve with the current spec."""


class ServiceRow(Struct, frozen=True):
    """A row of `services`, by id."""

    name: str
    image: str
    mode: str
    version: int
    """Of the object; actions name it."""
    ready: int
    desired: int
    level: Level
    problem: str
    networks: dict[str, str]
    """Network id -> virtual IP, or empty."""
    aliases: list[str]
    ports: list[str]
    web_names: tuple[str, ...]
    certificate: str
    update: Update | None
    can_roll_back: bool


class NetworkRow(Struct, frozen=True):
    """A row of `networks`, by id; the ingress network has none."""

    name: str
    subnet: str
    capacity: int
    """Addresses for tasks and virtual IPs."""
    vni: int
    is_encrypted: bool


class EventRow(Struct, frozen=True):
    """A row of `events`."""

    at: float
    lane: Literal["update", "fault", "change"]
    subject: str
    text: str


class BalancerRow(Struct, frozen=True):
    """A row of a service's `balancers`: one virtual IP or published port on one node."""

    node: str
    target: str
    desired: int
    actual: list[str]
    """Names of tasks, here and below; addresses where no task is known."""
    missing: list[str]
    unexpected: list[str]


def changes(before: Tables, after: Tables) -> dict[str, dict[str, object]]:
    """Return the rows that differ, by table and key; None for a row that is gone."""
    found: dict[str, dict[str, object]] = {}
    for name, new in after.items():
        old = before.get(name, {})
        if rows := {k: new.get(k) for k in differing(old, new) if old.get(k) != new.get(k)}:
            found[name] = rows
    return found
