"""The texts that are stored as codes must not change."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from cluster.agent.tasks.state_machine import Report, TaskView, next_step
from cluster.control import liveness
from cluster.model import task
from cluster.model.task import TaskState, TaskStatus
from cluster.runtime.base import Exit

pytestmark = pytest.mark.promise("stored-formats")
OOM_ERROR = "task: non-zero exit (137): out of memory: the task exceeded its memory limit"


@pytest.mark.parametrize(
    ("status", "has_meaning"),
    [
        (TaskStatus(TaskState.RUNNING, message="not listening on 80/tcp"), task.is_not_listening),
        (TaskStatus(TaskState.RUNNING, message="stopping"), task.is_stopping),
        (TaskStatus(TaskState.RUNNING, message="restarting"), task.is_restarting),
        (TaskStatus(TaskState.SHUTDOWN, message="node restarted"), task.is_interruption),
        (TaskStatus(TaskState.SHUTDOWN, message="node restarted"), task.is_power_loss),
        (TaskStatus(TaskState.SHUTDOWN, message="node shut down"), task.is_interruption),
        (TaskStatus(TaskState.FAILED, message="starting"), task.is_failed_start),
        (TaskStatus(TaskState.FAILED, error=OOM_ERROR, exit_code=137), task.is_out_of_memory),
    ],
)
def test_task_status_without_a_reason_keeps_its_meaning(
    status: TaskStatus, has_meaning: Callable[[TaskStatus], bool]
) -> None:
    assert has_meaning(status)
    quoted = f"output: {status.message}{status.error}"
    assert not has_meaning(TaskStatus(status.state, error=quoted, exit_code=status.exit_code))


def test_unhealthy_status_keeps_its_meaning() -> None:
    status = TaskStatus(TaskState.RUNNING, message="unhealthy")
    assert task.is_unhealthy(replace(status, reason=task.Reason("unhealthy")))
    assert not task.is_unhealthy(status), "a downgraded node clears only the reason"


def test_node_status_keeps_its_meaning() -> None:
    assert liveness.NO_SESSION == "no session with a manager"
    assert liveness.NEVER_CONNECTED == "never connected to a manager since it joined"


def test_exit_is_worded_as_before() -> None:
    end = Exit(137, task.OUT_OF_MEMORY, is_out_of_memory=True)
    step = next_step(TaskView(TaskState.RUNNING, TaskState.RUNNING, is_started=True, exit=end))
    assert isinstance(step, Report)
    assert step.error == OOM_ERROR
