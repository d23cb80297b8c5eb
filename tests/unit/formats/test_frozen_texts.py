"""The texts that release 0.4.0 stores as codes, or that its client matches, must not change."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cluster.agent.tasks.state_machine import Report, TaskView, next_step
from cluster.control import liveness
from cluster.model import task
from cluster.model.task import TaskState, TaskStatus
from cluster.runtime.base import Exit
from tests.fakes.backend import MemoryBackend
from tests.support.previous_release import CHECKOUT
from tests.unit.api.caller import container, serving

OOM_ERROR = "task: non-zero exit (137): out of memory: the task exceeded its memory limit"


@pytest.mark.parametrize(
    ("status", "has_meaning"),
    [
        (TaskStatus(TaskState.RUNNING, message="not listening on 80/tcp"), task.is_not_listening),
        (TaskStatus(TaskState.RUNNING, message="restarting"), task.is_restarting),
        (TaskStatus(TaskState.SHUTDOWN, message="node restarted"), task.is_interruption),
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


def test_node_status_keeps_its_meaning() -> None:
    assert liveness.NO_SESSION == "no session with a manager"
    assert liveness.NEVER_CONNECTED == "never connected to a manager since it joined"


def test_exit_is_worded_as_before() -> None:
    end = Exit(137, task.OUT_OF_MEMORY, is_out_of_memory=True)
    step = next_step(TaskView(TaskState.RUNNING, TaskState.RUNNING, is_started=True, exit=end))
    assert isinstance(step, Report)
    assert step.error == OOM_ERROR


@pytest.mark.parametrize(
    ("module", "text"),
    [
        ("model/errors", "update out of sequence"),
        ("api/swarm/secrets_configs", 'desc = only updates to Labels are allowed"'),
        ("node/doctor/connectivity_checks", "{longest} bytes pass"),
        ("volumes/mounts", "bind source path does not "),
        ("control/scheduler/filters", "scheduling constraints not satisfied"),
        ("control/scheduler/filters", "insufficient resources"),
        ("runtime/container", "No such image: "),
        ("runtime/shim/rootfs", "no such file or directory"),
    ],
)
def test_daemon_keeps_the_errors_that_the_old_client_matches(module: str, text: str) -> None:
    assert text in (CHECKOUT / f"cluster/{module}.py").read_text()


async def test_dry_run_keeps_the_warnings_for_which_the_old_client_asks() -> None:
    async with serving(MemoryBackend()) as api:
        await api.post("/swarm/init", {})
        spec = container(Mounts=[{"Type": "volume", "Source": "data", "Target": "/data"}])
        await api.post("/networks/create", {"Name": "back", "Driver": "overlay"}, 201)
        spec["Networks"] = [{"Target": "back"}]
        await api.post("/services/create", spec | {"Labels": {"hivewire.allow": "app"}}, 201)
        version = str((await api.get("/services/web"))["Version"]["Index"])
        opened = await api.post("/services/web/update", spec, dryRun="true", version=version)
        spec |= {"Name": "job", "Labels": {"hivewire.job-of": "web"}, "Mode": {"ReplicatedJob": {}}}
        job = await api.post("/services/create", spec, dryRun="true")
    (subject,) = opened["LoosensAccess"]
    assert f"{subject} now allows connections that the previous spec denied" in opened["Warnings"]
    assert any("is stopped while this job runs" in it for it in job["Warnings"])
    assert (job["StopsParent"], job["LoosensAccess"], opened["StopsParent"]) == (True, [], False)
