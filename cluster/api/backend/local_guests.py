"""The API's interface to the guests of the local node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from cluster.model.ids import TaskId
from cluster.model.task import Task
from dataplane.driver import Driver, GuestTunnel
from dataplane.guests import GuestStatus


@dataclass(frozen=True, slots=True)
class LocalGuests:
    """This node's guests, and the data plane that connects them."""

    tasks: Mapping[TaskId, Task]
    """The guests, each with the latest status observed on this node."""
    driver: Driver
    status: Callable[[Task], Awaitable[GuestStatus | None]]
    """Returns the state of a guest, or None until its settings are in effect."""
    tunnels: Mapping[str, GuestTunnel]
    """The working tunnels of WireGuard guests, by ID."""
