"""A volume command that hangs at one step, while other requests overtake it."""

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import aiohttp
import pytest

from cluster.api.admin import volume_transfers
from cluster.model.node import Availability
from cluster.state.changes import AdvanceMove, MoveStep, PutNode
from cluster.state.volumes import bindings_of
from cluster.volumes.catalog import data_directory
from cluster.volumes.store import VolumeStore
from tests.support.overtaking import overtaken
from tests.support.prerequisites import NAMESPACES, requires
from tests.unit.client.commands.conftest import WORKER
from tests.unit.client.commands.volume_command import volume
from tests.unit.client.conftest import Shell
from tests.unit.volumes.exports import SMALL

pytestmark = [
    pytest.mark.promise("volume-restore"),
    requires(NAMESPACES),
    pytest.mark.usefixtures("target"),
]


@pytest.fixture(autouse=True)
def no_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the manager from noticing the end of its lease, as if it hung."""
    monkeypatch.setattr("cluster.api.admin.volume_moves.RENEW_PERIOD_S", 3600.0)


async def restore(shell: Shell, *nodes: str) -> None:
    """Restore `data` on each node in turn. This avoids the CLI, which cannot run twice at once."""
    async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(shell.socket))) as session:
        for node in nodes:
            url = f"http://n1/hivewire/volume-restores?volume=data&to={node}"
            async with session.post(url, data=SMALL) as response:
                assert response.ok, await response.text()


@pytest.mark.parametrize(("step", "call"), [("request_removal", 2), ("commit", 1)])
async def test_delayed_removal_keeps_a_newer_stale_mark(shell: Shell, step: str, call: int) -> None:
    await restore(shell, "w1")
    with overtaken(shell.backend, step, partial(restore, shell, "n1", "w1"), call=call):
        assert "meanwhile" in (await volume(shell, "rm data", code=1)).stderr
    assert "stale copy" in await shell.run("volume", "ls")
    await volume(shell, "rm data")
    assert not shell.backend.snapshot().stale_copies


async def test_delayed_release_keeps_the_binding_of_a_restored_volume(shell: Shell) -> None:
    with overtaken(shell.backend, "propose", partial(restore, shell, "n1")):
        await volume(shell, "release -f data", code=1)
    assert [it.node_name for it in bindings_of(shell.backend.snapshot(), "data")] == ["n1"]


async def expire_lease(shell: Shell) -> None:
    (move,) = shell.backend.snapshot().moves
    await shell.backend.commit([AdvanceMove(move, MoveStep.ABORT)])


async def test_expired_restore_does_not_replace_newer_data(shell: Shell, tmp_path: Path) -> None:
    rows = data_directory(tmp_path / "w1", "data") / "rows"

    async def repeat_and_write() -> None:
        await expire_lease(shell)
        await restore(shell, "w1")
        rows.write_text("newer")

    with overtaken(volume_transfers, "read_typed_body_untrusted", repeat_and_write):
        await volume(shell, "restore data --node w1 -f", SMALL, code=1)
    assert rows.read_text() == "newer"


async def test_expired_move_installs_no_copy(shell: Shell, target: VolumeStore) -> None:
    with overtaken(volume_transfers, "read_typed_body_untrusted", partial(expire_lease, shell)):
        await volume(shell, "move data w1", code=1)
    assert not await target.volumes()


async def test_delayed_removal_spares_a_restored_volume(shell: Shell) -> None:
    store, has_advanced = shell.backend.volumes, asyncio.Event()
    await restore(shell, "w1")

    def lock_of(name: str) -> asyncio.Lock:
        lock = VolumeStore.replacement_lock(store, name)
        if lock.locked():
            has_advanced.set()
        return lock

    async def restore_until_done_or_blocked() -> None:
        group.create_task(restore(shell, "n1")).add_done_callback(lambda _: has_advanced.set())
        await has_advanced.wait()

    async with asyncio.TaskGroup() as group:
        with (
            patch.object(store, "replacement_lock", lock_of),
            overtaken(store, "remove", restore_until_done_or_blocked),
        ):
            await volume(shell, "prune -f --all")
    assert has_advanced.is_set()
    assert [it.name for it in await store.volumes()] == ["data"]


async def test_delayed_move_does_not_begin_after_its_target_was_drained(shell: Shell) -> None:
    drained = replace(WORKER, spec=replace(WORKER.spec, availability=Availability.DRAIN))
    with overtaken(shell.backend, "propose", partial(shell.backend.commit, [PutNode(drained)])):
        assert "availability drain" in (await volume(shell, "move data w1", code=1)).stderr
    assert not shell.backend.snapshot().volume_versions, "its tasks were stopped for nothing"
