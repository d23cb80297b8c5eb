"""`volume ls` says whose an anonymous volume is, and scripts can read its table."""

import pytest

from cluster.model.task import task_name
from cluster.volumes.catalog import VolumeRequest
from tests.unit.client.commands.conftest import CREATE_SERVICE
from tests.unit.client.conftest import Shell


@pytest.mark.usefixtures("target")
async def test_anonymous_volume_is_listed_with_its_task(shell: Shell) -> None:
    await shell.run(*CREATE_SERVICE, "--name=backup", "--mode=replicated-job", "mysql")
    (task,) = shell.backend.snapshot().tasks.values()
    await shell.backend.volumes.attach(task.id, [VolumeRequest("/var/lib/mysql", "")])
    listing = await shell.run("volume", "ls", "--format={{.Status}} {{.Owner}}")
    assert sorted(listing.splitlines()) == [f"anonymous {task_name(task)}", "bound db.1"]


@pytest.mark.usefixtures("target")
async def test_row_ends_with_the_status(shell: Shell) -> None:
    """The PostgreSQL tutorial's `sed` keeps whatever follows it."""
    _, row = (await shell.run("volume", "ls")).splitlines()
    assert row.split()[-2:] == ["never", "bound"]
