"""What `stack export` includes, refuses and pauses, with real volume stores and fake tasks."""

import asyncio

import pytest
from click.testing import CliRunner

from cluster.api.admin import snapshot_client
from cluster.cli.root import main
from cluster.formats.volumes.stack_archive import StackDecoder
from cluster.model.ids import TaskId
from cluster.model.task import Task
from cluster.model.volume import VolumeBinding, VolumeMove
from cluster.state.changes import BeginMove, DeleteNode, PutTask, PutVolumeBinding
from tests.support.prerequisites import NAMESPACES, requires
from tests.unit.client.commands.conftest import CREATE_SERVICE, WORKER

pytestmark = [requires(NAMESPACES), pytest.mark.usefixtures("target")]
NFS = (
    "src=shop_nfs,dst=/n,volume-opt=type=nfs,volume-opt=device=:/x,"
    '"volume-opt=o=addr=192.0.2.1,password=hunter2"'
)


async def export(shell, *options, code=0):
    arguments = ["-H", f"unix://{shell.socket}", "stack", "export", *options, "shop"]
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
    assert result.exit_code == code, result.stderr
    return result


def manifest_of(result):
    decoder = StackDecoder()
    decoder.feed_untrusted(result.stdout_bytes)
    return decoder.finish()


def own_node(shell):
    return shell.backend.membership().node


async def create(shell, *mounts, name="shop_db", stack="shop"):
    options = [f"--name={name}", "--replicas=0", f"--label=com.docker.stack.namespace={stack}"]
    await shell.run(*CREATE_SERVICE, *options, *(f"--mount={it}" for it in mounts), "nginx")


async def bind(shell, volume, node=None, **fields):
    binding = VolumeBinding(volume, "shop_db", 1, node or own_node(shell), "name", **fields)
    await shell.backend.commit([PutVolumeBinding(binding)])


async def create_database(shell):
    await create(shell, "src=shop_db,dst=/data")
    await shell.backend.volumes.create("shop_db", {}, {})
    await bind(shell, "shop_db")


async def start_task(shell, name):
    (service,) = (it for it in shell.backend.snapshot().services.values() if it.spec.name == name)
    task = Task(TaskId(name), service.id, name, service.spec.task, slot=1, node=own_node(shell))
    await shell.backend.commit([PutTask(task)])
    await shell.backend.start(task)


def during_capture(monkeypatch, action):
    capture = snapshot_client.capture

    async def capture_after_action(copies, *, is_frozen):
        await action()
        await capture(copies, is_frozen=is_frozen)

    monkeypatch.setattr(snapshot_client, "capture", capture_after_action)


async def test_archive_has_all_bound_data_with_its_replicas_and_no_other_labels(
    shell, target, tmp_path
):
    names = [f"shop_{it}" for it in range(9)]
    directory = tmp_path / "uploads"
    directory.mkdir()
    (directory / "a").write_text("uploaded")
    await create(shell, f"type=bind,src={directory},dst=/up", "type=tmpfs,dst=/tmp")
    await bind(shell, str(directory), hostname="1" * 12, image="nginx@sha256:older")
    for name in names:
        await target.create(name, {"com.docker.stack.namespace": "shop", "key": "hunter2"}, {})
        await bind(shell, name, WORKER.id)
    result = await export(shell)
    manifest = manifest_of(result)
    assert [it.name for it in manifest.volumes] == [str(directory), *names]
    assert [(it.name, it.image) for it in manifest.services] == [("shop_db", "nginx@sha256:older")]
    assert manifest.volumes[0].replicas[0].hostname == "1" * 12
    assert manifest.volumes[1].labels == {"com.docker.stack.namespace": "shop"}
    assert b"uploaded" in result.stdout_bytes
    assert b"hunter2" not in result.stdout_bytes


async def test_data_that_cannot_be_included_is_named_until_it_is_excluded(shell):
    mounts = ["type=bind,src=/srv/a.db,dst=/a", "type=bind,src=/srv/conf,dst=/c,ro"]
    await create(shell, NFS, *mounts, "type=bind,src=/var/run/docker.sock,dst=/s")
    await bind(shell, "shop_lost", WORKER.id)
    await shell.backend.commit([DeleteNode(WORKER.id)])
    refusal = await export(shell, code=1)
    named = [it.split(":")[0].strip() for it in refusal.stderr.splitlines() if it.startswith(" ")]
    assert named == ["/srv/a.db", "shop_lost", "shop_nfs"]
    assert "hunter2" not in refusal.stderr
    assert not refusal.stdout_bytes
    result = await export(shell, "--exclude=/srv/a.db", "--exclude=lost", "--exclude=shop_nfs")
    assert list(manifest_of(result).excluded) == named


async def test_volume_that_is_being_moved_is_refused(shell):
    await create_database(shell)
    move = VolumeMove("move", ("shop_db",), own_node(shell), WORKER.id, "w1")
    await shell.backend.commit([BeginMove(move)])
    assert "shop_db: it is being moved" in (await export(shell, code=1)).stderr


async def test_writers_of_any_stack_are_paused_and_readers_are_not(shell, monkeypatch):
    await create_database(shell)
    await create(shell, "src=shop_db,dst=/data,ro", name="shop_reader")
    await create(shell, "src=shop_db,dst=/data,ro", name="other", stack="other")
    services = shell.backend.snapshot().services.values()
    (other,) = (it for it in services if it.spec.name == "other")
    (writer,) = (it for it in services if it.spec.name == "shop_db")
    await start_task(shell, "shop_db")
    await start_task(shell, "shop_reader")
    task = Task(TaskId("other"), other.id, "other", writer.spec.task, slot=1, node=own_node(shell))
    await shell.backend.commit([PutTask(task)])
    await shell.backend.start(task)
    paused = set()

    async def note_paused():
        paused.update(shell.backend.runtime.thaws_at)

    during_capture(monkeypatch, note_paused)
    assert "Paused 2 tasks" in (await export(shell)).stderr
    assert paused == {"shop_db", "other"}
    assert not shell.backend.runtime.thaws_at


@pytest.mark.parametrize("event", ["start", "exit", "deployment"])
async def test_change_during_the_pause_fails_the_export(shell, monkeypatch, event):
    await create_database(shell)
    if event == "exit":
        await start_task(shell, "shop_db")

    async def act():
        if event == "start":
            await start_task(shell, "shop_db")
        elif event == "exit":
            shell.backend.runtime.finish("shop_db", 1)
        else:
            await bind(shell, "shop_db", image="nginx@sha256:newer")

    during_capture(monkeypatch, act)
    result = await export(shell, code=1)
    cause = {
        "start": "task shop_db.1.shop_db started during the pause",
        "exit": "task shop_db.1.shop_db was stopped",
        "deployment": "image of shop_db changed during the export",
    }[event]
    assert cause in result.stderr
    with pytest.raises(ValueError, match=cause):
        manifest_of(result)
    assert "never" in await shell.run("volume", "ls", "--filter=name=shop_db")
