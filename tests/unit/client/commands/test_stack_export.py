"""What `stack export` includes, refuses and pauses, with real volume stores and fake tasks."""

import asyncio
import errno
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from dataclasses import replace

import pytest
from click.testing import CliRunner

from cluster.api.admin import snapshot_client
from cluster.cli.root import main
from cluster.formats.volumes.stack_archive import StackDecoder
from cluster.linux import syscalls
from cluster.model.ids import TaskId
from cluster.model.task import Task, TaskState, TaskStatus
from cluster.model.volume import VolumeBinding, VolumeMove
from cluster.state.changes import BeginMove, DeleteNode, PutTask, PutVolumeBinding
from cluster.volumes.catalog import data_directory
from tests.support.prerequisites import NAMESPACES, requires
from tests.unit.client.commands.conftest import CREATE_SERVICE, WORKER
from tests.unit.prepared_helpers import failing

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


async def create(shell, *mounts, name="shop_db", stack="shop", labels=()):
    labels = [f"com.docker.stack.namespace={stack}", *labels]
    options = [f"--name={name}", "--replicas=0", *(f"--label={it}" for it in labels)]
    await shell.run(*CREATE_SERVICE, *options, *(f"--mount={it}" for it in mounts), "nginx")


async def bind(shell, volume, node=None, **fields):
    binding = VolumeBinding(volume, "shop_db", 1, node or own_node(shell), "name", **fields)
    await shell.backend.commit([PutVolumeBinding(binding)])


async def create_database(shell):
    await create(shell, "src=shop_db,dst=/data")
    await shell.backend.volumes.create("shop_db", {}, {})
    await bind(shell, "shop_db")


def task_of(shell, name, node, **fields):
    (service,) = (it for it in shell.backend.snapshot().services.values() if it.spec.name == name)
    return Task(TaskId(name), service.id, name, service.spec.task, slot=1, node=node, **fields)


async def start_task(shell, name):
    task = task_of(shell, name, own_node(shell))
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


async def test_unbound_copy_is_named_although_another_node_has_a_bound_one(shell):
    await create_database(shell)
    await create(shell, "src=shop_db,dst=/d", name="shop_web", labels=["hivewire.node-bound=false"])
    running = TaskStatus(TaskState.RUNNING)
    await shell.backend.commit(
        [PutTask(task_of(shell, "shop_web", own_node(shell), status=running))]
    )
    await export(shell)
    await shell.backend.commit([PutTask(task_of(shell, "shop_web", WORKER.id, status=running))])
    assert "shop_db: shop_web has the label" in (await export(shell, code=1)).stderr


async def test_unbound_path_with_a_template_is_named_beside_a_bound_one(shell, tmp_path):
    (tmp_path / "files-1").mkdir()
    file, directory = "/srv/{{.Task.Slot}}.db", f"{tmp_path}/files-{{{{.Task.Slot}}}}"
    await create(shell, f"type=bind,src={file},dst=/a", f"type=bind,src={directory},dst=/b")
    await bind(shell, f"{tmp_path}/files-1")
    assert f"{file}: it is a single file" in (await export(shell, code=1)).stderr
    assert len(manifest_of(await export(shell, f"--exclude={file}")).volumes) == 1


async def test_volume_that_the_stack_only_reads_is_named(shell):
    await create_database(shell)
    await create(shell, "src=shop_db,dst=/data,ro", "src=maps,dst=/maps,ro", name="shop_web")
    assert "Left out maps, which" in (await export(shell)).stderr
    assert "Left out" not in (await export(shell, "--exclude=maps")).stderr


async def test_volume_with_a_file_that_cannot_be_copied_is_named(shell, tmp_path):
    await create_database(shell)
    disk = data_directory(tmp_path / "n1", "shop_db") / "disk"
    disk.mkdir()
    syscalls.mount("none", str(disk), "tmpfs", 0)
    try:
        refusal = (await export(shell, code=1)).stderr
    finally:
        syscalls.unmount(str(disk), syscalls.MNT_DETACH)
    assert "failed to copy shop_db: a volume that contains a mount point" in refusal
    assert "--exclude" in refusal


@pytest.mark.parametrize("source", ["{root}/volumes/shop_db/_data", "/var/lib/docker/volumes"])
async def test_task_that_binds_the_directory_of_a_volume_is_paused(shell, source):
    await create_database(shell)
    path = source.format(root=shell.backend.volumes.docker_root)
    await create(shell, f"type=bind,src={path},dst=/v", name="tool", stack="other")
    await start_task(shell, "tool")
    assert "Paused 1 task" in (await export(shell)).stderr


async def test_pause_fails_at_its_limit_with_a_remedy_although_a_capture_hangs(shell, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        options = f"volume-opt=type=none,volume-opt=o=bind,volume-opt=device={directory}"
        await create(shell, f"src=shop_db,dst=/data,{options}")
        await shell.backend.volumes.create(
            "shop_db", labels={}, options={"type": "none", "o": "bind", "device": directory}
        )
        await bind(shell, "shop_db")
        await start_task(shell, "shop_db")
        during_capture(monkeypatch, asyncio.Event().wait)
        async with asyncio.timeout(30):
            refusal = (await export(shell, "--max-pause=10ms", code=1)).stderr
    assert "the pause reached its limit, 0.01 s" in refusal
    assert "reads all of shop_db" in refusal
    assert "Raise --max-pause" in refusal


async def test_volume_export_excuses_the_checks_of_its_stack(shell, monkeypatch):
    await create_database(shell)
    await create(shell, name="shop_web")
    task = task_of(shell, "shop_web", own_node(shell), status=TaskStatus(TaskState.RUNNING))
    await shell.backend.commit([PutTask(task)])
    excused, local_tasks = set(), shell.backend.local_tasks

    @contextmanager
    def excusing(tasks):
        yield excused.update(tasks)

    monkeypatch.setattr(
        shell.backend, "local_tasks", lambda: replace(local_tasks(), excusing_checks=excusing)
    )
    arguments = ["-H", f"unix://{shell.socket}", "volume", "export", "shop_db"]
    assert (await asyncio.to_thread(CliRunner().invoke, main, arguments)).exit_code == 0
    assert excused == {"shop_web"}


@pytest.mark.parametrize("fault", ["partial write", "failed sync"])
async def test_export_fails_unless_its_last_bytes_are_stored(shell, tmp_path, fault):
    await create_database(shell)
    size_bytes = len((await export(shell)).stdout_bytes) - 1
    setup = {
        "partial write": f"import resource as r; r.setrlimit(r.RLIMIT_FSIZE, [{size_bytes}] * 2)",
        "failed sync": failing("os.fsync", errno.ENOSPC),
    }[fault]
    script = f"{setup}\nfrom cluster.cli.root import main; main()"
    command = [sys.executable, "-uBc", script, "-H", f"unix://{shell.socket}", "stack", "export"]
    with (tmp_path / "shop.tar").open("wb") as file:
        done = await asyncio.to_thread(
            subprocess.run, [*command, "shop"], stdout=file, stderr=subprocess.PIPE, check=False
        )
    assert done.returncode
    assert b"The file is unusable" in done.stderr


async def test_name_with_a_node_placeholder_keeps_its_template(shell, target):
    template = "logs-{{.Node.ID}}"
    await create(shell, f"src={template},dst=/logs")
    await target.create(f"logs-{WORKER.id}", {}, {})
    await bind(shell, template, WORKER.id)
    (volume,) = manifest_of(await export(shell)).volumes
    assert (volume.name, volume.template) == (f"logs-{WORKER.id}", template)
