"""The first deployment after a restore, and its dry run, name the one-off tasks that it skips."""

from cluster.model.restore import Restore, RestorePhase
from cluster.state.changes import BeginRestore
from tests.unit.client.stack.stack_files import write

JOB = "deploy: {mode: replicated-job}"


async def test_skipped_task_is_named_by_the_dry_run_and_a_quiet_deployment(
    shell, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    write(JOB, JOB)
    done = Restore("r", "x", (), (), "old", 0, RestorePhase.DONE, completed={"x_s0": "host"})
    await shell.backend.propose([BeginRestore(done)])

    predicted = await shell.run("stack", "deploy", "--dry-run")
    assert "x_s0: it may not run" in predicted
    assert "x_s1: it" not in predicted

    output = await shell.run("stack", "deploy", "--detach", "--quiet")
    assert "x_s0: it does not run" in output
    assert "`hivewire service update --force x_s0`" in output
    assert "may not run" not in output
    assert "x_s1: it" not in output
