"""The input that the task manager passes to the plan loop."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from cluster.allocation.records import Phase
from cluster.model.assignment import Assignment, ClusterInfo
from cluster.model.ids import FileId, TaskId


@dataclass(frozen=True, slots=True)
class LocalState:
    """The node's assignment, cluster info and task state, from which its data plane is planned."""

    assignment: Assignment
    info: ClusterInfo
    sandboxes: frozenset[TaskId] = frozenset()
    phases: Mapping[TaskId, Phase] = field(default_factory=dict[TaskId, Phase])
    files: frozenset[FileId] = frozenset()
    """The IDs of the secrets and configs that this node holds in memory."""
    is_leaving: bool = False
    """Whether to remove the whole data plane once no task needs a sandbox."""
    checked_hosts: Mapping[TaskId, frozenset[str]] = field(
        default_factory=dict[TaskId, frozenset[str]]
    )
    """The hostnames that the health check of each starting task may use."""
