"""A task's reason alone selects its problem and remedy. The words of its error never do."""

from dataclasses import replace
from functools import cache

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.control.problem_rules.observations import Observations
from cluster.control.problems import find_problems
from cluster.model.problems import REMEDIES, task_remedy
from cluster.model.task import (
    OUT_OF_MEMORY,
    SCHEDULER_REASONS,
    Reason,
    TaskState,
    TaskStatus,
    is_out_of_memory,
    sanitized_status,
)
from cluster.state.apply import apply
from cluster.state.changes import ReportStatus
from cluster.state.snapshot import Snapshot
from tests.unit.control.found_problems import LATER, world_of

WORDS = (
    "no suitable node (volume ", "/srv/registry", "manifest unknown", "pull", "No such image",
    "violates unique constraint", "insufficient resources", "bind source path", "/etc/timezone",
    "unhealthy container", "port already in use", "executable file not found", "permission denied",
    "non-zero exit (1)", "{service}", OUT_OF_MEMORY, *filter(None, Reason),
)  # fmt: skip


@cache
def pending_service() -> tuple[Snapshot, float]:
    """Return a snapshot with one pending task, and a time at which that is a problem."""
    world = world_of(f"node a\nservice web cpus=9\ndecide\n{LATER}")
    return world.snapshot, world.now


def diagnosis(status: TaskStatus) -> tuple[str, str]:
    """Return the kind and the remedy of the problem of a service whose only task has `status`."""
    snapshot, now = pending_service()
    (task,) = snapshot.tasks.values()
    reported = apply(snapshot, [ReportStatus(task.id, task.node, status)], snapshot.index + 1)
    (found,) = find_problems(reported, Observations(now))
    return found.kind, found.remedy


@pytest.mark.parametrize("reason", Reason)
@given(words=st.lists(st.sampled_from(WORDS) | st.text(min_size=1), min_size=1, max_size=4))
@example(words=list(WORDS))
def test_words_of_other_reasons_change_neither_problem_nor_remedy(
    reason: Reason, words: list[str]
) -> None:
    on_node = (TaskState.STARTING, TaskState.RUNNING, TaskState.FAILED, TaskState.REJECTED)
    for state in (TaskState.PENDING,) if reason in SCHEDULER_REASONS else on_node:
        plain = TaskStatus(state, error="x", reason=reason)
        misleading = replace(plain, error=" ".join(words))
        kind, remedy = diagnosis(plain)
        assert diagnosis(misleading) == (kind, remedy)
        assert is_out_of_memory(misleading) == (
            reason in (Reason.OUT_OF_MEMORY, Reason.HOST_OUT_OF_MEMORY)
        )
        if reason in REMEDIES:
            assert remedy == task_remedy(reason, "web")  # the client's


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("service web cpus=9", Reason.RESOURCES),
        ("service web constraints=node.hostname==resources", Reason.CONSTRAINTS),
        ("service web cpus=9 constraints=node.hostname==b", Reason.CONSTRAINTS),
        ("node b\nnode c\nservice web cpus=9 constraints=node.hostname==a", Reason.RESOURCES),
        ("node a availability=drain\nservice web", Reason.NO_NODE),
        ("service db volumes=constraint\nrun\nnode b\nremove a\nrun\nat 60", Reason.VOLUME),
        ("service db volumes=d\nrun\nservice db volumes=d cpus=9", Reason.RESOURCES),
    ],
)
def test_scheduler_names_the_obstacle_on_the_best_node(script: str, reason: Reason) -> None:
    tasks = world_of(f"node a\n{script}\nrun").snapshot.tasks.values()
    assert [it.status.reason for it in tasks if it.status.state is TaskState.PENDING] == [reason]


@pytest.mark.parametrize("reason", SCHEDULER_REASONS)
def test_node_cannot_claim_a_reason_of_the_scheduler(reason: Reason) -> None:
    assert sanitized_status(TaskStatus(TaskState.FAILED, reason=reason)).reason is Reason.NONE


def test_removal_of_a_node_replaces_the_reason_together_with_the_error() -> None:
    world = world_of("node a\nservice web\nrun")
    (task,) = world.snapshot.tasks.values()
    status = replace(task.status, error="health check failed", reason=Reason.UNHEALTHY)
    world.apply([ReportStatus(task.id, task.node, status)])
    world.handle("remove a")
    status = world.snapshot.tasks[task.id].status
    assert (status.error, status.reason) == ("the node was removed", Reason.NONE)
