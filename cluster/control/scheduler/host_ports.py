"""Chooses the numbers of a task's host-mode ports that its service leaves open (pure).

Invariant: a chosen port is not used by another task on the node, a service or the cluster itself.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import replace
from functools import cached_property
from itertools import chain
from zlib import crc32

from cluster.model.service import PortSpec
from cluster.model.task import Task
from cluster.state.ports import TASK_PORTS, used_ports
from cluster.state.snapshot import Snapshot

Port = tuple[str, int]
"""A protocol name and a port number."""


class HostPortChooser:
    """Chooses host-mode ports from `TASK_PORTS` during one scheduler pass."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    @cached_property
    def _reserved(self) -> set[Port]:
        return used_ports(self._snapshot)

    def choose(self, task: Task, on_node: AbstractSet[Port]) -> tuple[PortSpec, ...] | None:
        """Return the task's host-mode ports with all numbers set, or None if one is not free.

        The search starts at a position that depends on the task. If a program on the host has the
        chosen port, the task fails, and its replacement gets another one.

        Args:
            task: The task to assign.
            on_node: The host-mode ports of the node's other tasks.
        """
        ports = task.host_ports
        if not ports:
            return ()
        if any((port.protocol, port.published_port) in on_node for port in ports):
            return None
        if all(port.published_port for port in ports):
            return ports
        start = crc32(task.id.encode()) % len(TASK_PORTS)
        numbers = chain(TASK_PORTS[start:], TASK_PORTS[:start])
        taken = self._reserved | on_node | {(it.protocol, it.published_port) for it in ports}
        chosen: list[PortSpec] = []
        for port in ports:
            free = (number for number in numbers if (port.protocol, number) not in taken)
            number = port.published_port or next(free, 0)
            if not number:
                return None
            chosen.append(replace(port, published_port=number))
        return tuple(chosen)
