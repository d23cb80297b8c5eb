"""Saves what the agent needs to go on alone: `worker/state` below the node's directory.

It holds the last assignment and cluster facts, the states of the tasks and what the other nodes
last said. Written whole: to a new file, flushed to the disk, renamed over the old one.

Invariants: secrets and configs are never in it (`worker` keeps them apart), nor are registry
logins. `load` returns what one `save` wrote, or nothing; a file that cannot be read is set aside
and never keeps the node from starting.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from pathlib import Path

import msgspec

from cluster.agent.gossip_view import GossipView
from cluster.linux.atomic_file import write_private
from cluster.model.assignment import Assignment, ClusterInfo
from cluster.model.ids import TaskId
from cluster.model.task import Task, TaskStatus

logger = logging.getLogger(__name__)

WITHHELD_LOGIN = "e30="
"""Replaces a task's registry login on disk. It is `{}` in base64, an anonymous login."""
_MAGIC = b"hivewire worker 1\n"
_DIGEST_BYTES = 16


@dataclass(frozen=True, slots=True)
class WorkerState:
    """Everything worth remembering."""

    assignment: Assignment | None = None
    """None: no manager has told yet."""
    info: ClusterInfo | None = field(default=None, repr=False)
    statuses: dict[TaskId, TaskStatus] = field(default_factory=dict[TaskId, TaskStatus])
    gossip_view: GossipView = GossipView()
    boot_id: str = ""
    """The boot during which this was saved; empty if an earlier release saved it."""
    interruptions: dict[TaskId, str] = field(default_factory=dict[TaskId, str])
    """See `TaskView.interruption`. Saved in case the daemon stops before it reports them."""

    def predates(self, boot_id: str) -> bool:
        """Return whether this state is known to be from an earlier boot than the given one."""
        return self.boot_id not in ("", boot_id)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(WorkerState).decode


class StateFile:
    """The file in `directory`, which is made if missing."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "state"
        self._lock = threading.Lock()
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    def load(self) -> WorkerState:
        """Return what was saved last; an empty state if there is nothing that can be read."""
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return WorkerState()
        try:
            state = _parse(data)
        except ValueError as error:
            aside = self._path.with_suffix(".corrupt")
            self._path.replace(aside)
            logger.warning(
                "worker state is corrupt, starting without it until a manager sends the "
                "assignment: kept=%s error=%s",
                aside,
                error,
            )
            return WorkerState()
        if _tasks_with_logins(state):  # written by an earlier release
            with contextlib.suppress(OSError):  # the next successful save removes them too
                self.save(state)
        return state

    def save(self, state: WorkerState) -> None:
        """Remember `state`; when it returns, it is on the disk. Raises OSError.

        May be called from any thread: a disk can take seconds, which the event loop has not.
        """
        payload = _encode(_without_logins(state))
        with self._lock:
            write_private(self._path, _MAGIC + _digest(payload) + payload)


def _tasks_with_logins(state: WorkerState) -> list[Task]:
    tasks = () if state.assignment is None else state.assignment.tasks.values()
    return [task for task in tasks if task.spec.registry_auth not in ("", WITHHELD_LOGIN)]


def _without_logins(state: WorkerState) -> WorkerState:
    if state.assignment is None:
        return state
    tasks = dict(state.assignment.tasks)
    for task in _tasks_with_logins(state):
        tasks[task.id] = replace(task, spec=replace(task.spec, registry_auth=WITHHELD_LOGIN))
    return replace(state, assignment=replace(state.assignment, tasks=tasks))


def _parse(data: bytes) -> WorkerState:
    start = len(_MAGIC) + _DIGEST_BYTES
    if not data.startswith(_MAGIC):
        raise ValueError("not a state file of this version")
    if _digest(data[start:]) != data[len(_MAGIC) : start]:
        raise ValueError("the checksum does not match")
    return _decode(data[start:])  # msgspec's errors are ValueErrors


def _digest(payload: bytes) -> bytes:
    return blake2b(payload, digest_size=_DIGEST_BYTES).digest()
