"""`hivewire job`, and the other commands' treatment of jobs."""

import shlex
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from typing import Any

import pytest

from cluster.client.terminal import task_wait
from cluster.control import batch
from cluster.model.task import TaskState, TaskStatus
from cluster.runtime.base import LogLine
from cluster.runtime.logs import read_logs
from cluster.runtime.shim.log_format import STDOUT, LogWriter
from cluster.state.changes import Change, ReportStatus
from tests.unit.client.conftest import Shell

CREATE = "service create --name j --mode replicated-job"


async def run(shell: Shell, line: str, code: int = 0) -> str:
    return await shell.run(*shlex.split(line), code=code)


def end_runs_with(shell: Shell, patch: pytest.MonkeyPatch, status: TaskStatus) -> None:
    """Run the real control loops after each proposal, and end each assigned task with `status`."""
    backend, propose = shell.backend, shell.backend.propose

    async def react(changes: Sequence[Change]) -> int:
        index = await propose(changes)
        while decided := batch.decide_all(backend.snapshot(), backend.now(), backend.rng):
            await backend.commit(decided)
            tasks = backend.snapshot().tasks.values()
            assigned = [it for it in tasks if it.status.state is TaskState.ASSIGNED]
            await backend.commit([ReportStatus(it.id, it.node, status) for it in assigned])
        return index

    patch.setattr(backend, "propose", react)


async def test_run_prints_the_output_and_exits_with_the_code_of_the_command(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    await run(shell, f"{CREATE} -l hivewire.schedule=@daily host true")
    assert "0/0 (scheduled)" in await run(shell, "service ls")
    assert " ".join((await run(shell, "job ls")).split()[7:14]) == "j @daily idle never " + (
        await run(shell, "job ls --format {{.NextRunAt}}")
    ).strip()  # fmt: skip
    failed = TaskStatus(TaskState.FAILED, error="non-zero exit (3)", exit_code=3)
    with monkeypatch.context() as patch:
        end_runs_with(shell, patch, failed)
        output = await run(shell, "job run j", code=3)
    assert "hello\n" in output
    assert output.endswith("job j failed: non-zero exit (3)\n")
    assert "service j has failed in its last run" in await run(shell, "job ls")
    end_runs_with(shell, monkeypatch, TaskStatus(TaskState.COMPLETE))
    await run(shell, "job run j")
    assert await run(shell, "job ls --format {{.Result}}{{.Problem}}") == "succeeded\n"
    assert (await run(shell, "job logs j")).count("hello") == 2
    assert (await run(shell, "job logs --last j")).count("hello") == 1


async def test_paused_job_is_not_listed_as_scheduled(shell: Shell) -> None:
    await run(shell, f"{CREATE} -l hivewire.schedule=@daily host true")
    await run(shell, "service update --detach --label-add hivewire.schedule=manual j")
    assert await run(shell, "service ls --format {{.Replicas}}") == "0/0 (manual)\n"


@pytest.mark.promise("complete-output")
async def test_run_prints_the_exact_output_or_fails(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def logs(_task: str, **options: Any) -> AsyncGenerator[LogLine]:
        return read_logs(tmp_path, is_ended=lambda: True, **options)

    monkeypatch.setattr(shell.backend.runtime, "logs", logs)
    await run(shell, f"{CREATE} -l hivewire.schedule=manual host true")
    end_runs_with(shell, monkeypatch, TaskStatus(TaskState.COMPLETE))
    writer, line = LogWriter(str(tmp_path), file_bytes_max=30_000), "x" * 20_000 + "\n"
    writer.write(STDOUT, line.encode(), 1)
    assert (await run(shell, "job run j")).split("\n") == line.split("\n")
    for time_ns in (2, 3):
        writer.write(STDOUT, line.encode(), time_ns)
    writer.close(4)
    assert "j succeeded, but the output" in await run(shell, "job run j", code=1)
    assert "earlier lines were lost to log rotation" in await run(shell, "job logs --last j")


async def test_run_without_a_suitable_node_is_canceled(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    await run(shell, f"{CREATE} -l hivewire.schedule=manual --constraint node.id==x host true")
    monkeypatch.setattr(task_wait, "CHANGE_TIMEOUT_S", -1)
    end_runs_with(shell, monkeypatch, TaskStatus(TaskState.COMPLETE))
    assert "no suitable node" in await run(shell, "job run j", code=1)
    assert "it is not running" in await run(shell, "job stop j", code=1)
    await run(shell, "job run --detach j")
    assert "has not ended" in await run(shell, "job run j", code=1)
    await run(shell, "job stop j")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("-l hivewire.schedule=never", "expected a cron expression with five fields"),
        ("-l hivewire.schedule=@daily --replicas 2", "with one replica"),
        ("-l hivewire.schedule=@daily --mode replicated", "needs the mode replicated-job"),
        ("-l hivewire.schedule=@daily --restart-max-attempts 2", "is never restarted"),
        ("-l hivewire.schedule=manual -l hivewire.schedule.missed=skip", "needs a cron expression"),
    ],
)
async def test_invalid_schedule_is_rejected(shell: Shell, options: str, error: str) -> None:
    assert error in await run(shell, f"{CREATE} {options} host true", code=1)


async def test_removing_the_schedule_is_rejected_because_it_would_start_a_run(shell: Shell) -> None:
    await run(shell, f"{CREATE} -l hivewire.schedule=manual host true")
    output = await run(shell, "service update -d --label-rm hivewire.schedule j", code=1)
    assert "cannot be added to or removed" in output


async def test_rollback_of_a_job_leaves_no_update_in_progress(shell: Shell) -> None:
    await run(shell, f"{CREATE} -d host true")
    await run(shell, "service update -d --env-add A=1 j")
    await run(shell, "service rollback -d j")
    assert "UpdateStatus" not in await run(shell, "service inspect j")
    assert "expected one that `hivewire job ls` lists" in await run(shell, "job run j", code=1)


async def test_rollback_of_a_scheduled_job_announces_no_run(shell: Shell) -> None:
    await run(shell, f"{CREATE} -l hivewire.schedule=manual host true")
    await run(shell, "service update --env-add A=1 j")
    assert await run(shell, "service rollback --quiet j") == "j\n"
