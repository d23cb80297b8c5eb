"""`volume export` and `volume restore` between two API servers with real volume stores."""

import asyncio
import os
import pty
import re
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.api.admin.snapshot_client import SnapshotCopy
from cluster.api.http.access import READ_ONLY
from cluster.client.commands.backup import warn_of_other_copies
from cluster.client.connection.api import Client
from cluster.control.restores.steps import may_run
from cluster.control.standalone import containers
from cluster.model.container import Mount, MountKind
from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId
from cluster.model.protocol_level import LEVEL, Since
from cluster.model.volume import VolumeBinding
from cluster.state.changes import BeginMove, Change, DeleteNode, PutVolumeBinding
from cluster.state.kept_hostnames import hostnames_of_copy
from cluster.state.volumes import bindings_of
from cluster.volumes.catalog import Catalog, VolumeRequest, data_directory
from cluster.volumes.store import VolumeStore
from tests.support import live_files
from tests.support.prerequisites import NAMESPACES, requires
from tests.unit.client.commands.conftest import WORKER
from tests.unit.client.commands.volume_command import volume
from tests.unit.client.conftest import Shell
from tests.unit.control.container_requests import make
from tests.unit.polling import wait_until
from tests.unit.volumes.exports import MANIFEST, SMALL, archive_of, member

pytestmark = [
    pytest.mark.promise("volume-restore"),
    requires(NAMESPACES),
    pytest.mark.usefixtures("target"),
]


def files(root: Path) -> dict[str, str]:
    """Return the content of each file in a node's volumes and staging area."""
    paths = (Path(parent, it) for parent, _, names in os.walk(root / "docker") for it in names)
    return {str(it.relative_to(root / "docker")): it.read_text() for it in paths}


async def assert_unchanged(shell: Shell, tmp_path: Path) -> None:
    await wait_until(lambda: not live_files.matching(tmp_path, "*/docker/.staging/*"))
    await wait_until(lambda: not shell.backend.snapshot().moves)
    snapshot = shell.backend.snapshot()
    assert not files(tmp_path / "w1")
    assert [it.node_name for it in bindings_of(snapshot, "data")] == ["n1"]
    assert not snapshot.stale_copies


async def test_restore_rebinds_and_keeps_the_existing_data(
    shell: Shell, target: VolumeStore, tmp_path: Path
) -> None:
    (data_directory(tmp_path / "n1", "data") / "a").write_text("exported")
    exported = await volume(shell, "export data")
    assert "Exported data" in exported.stderr
    await target.create("data", {}, {})
    (data_directory(tmp_path / "w1", "data") / "a").write_text("existing")
    restored = await volume(shell, "restore data --node w1 --force", exported.stdout_bytes)
    kept = restored.stdout.split()[-1].rstrip(".")
    assert files(tmp_path / "w1") == {
        "volumes/data/_data/a": "exported",
        f"volumes/{kept}/_data/a": "existing",
    }
    listing = await shell.run("volume", "ls", "--format={{.Name}} {{.Node}} {{.Status}}")
    assert listing.splitlines() == ["data n1 stale copy", "data w1 bound", f"{kept} w1 not bound"]


async def test_remedy_for_a_restored_cluster_binds_the_newer_copy_and_keeps_the_other(
    shell: Shell, target: VolumeStore, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (data_directory(tmp_path / "n1", "data") / "a").write_text("older")
    await target.create("data", {}, {})
    (data_directory(tmp_path / "w1", "data") / "a").write_text("newer")
    await asyncio.to_thread(warn_of_other_copies, Client(f"unix://{shell.socket}"))
    export, restore = re.findall(r"hivewire volume ([^<>]*)", capsys.readouterr().err)

    await volume(shell, f"{restore} --force", (await volume(shell, export)).stdout_bytes)
    assert [it.node_name for it in bindings_of(shell.backend.snapshot(), "data")] == ["w1"]
    assert files(tmp_path / "w1")["volumes/data/_data/a"] == "newer"
    assert files(tmp_path / "n1") == {"volumes/data/_data/a": "older"}


async def test_restore_keeps_the_labels_but_no_driver_options(
    shell: Shell, target: VolumeStore
) -> None:
    manifest = MANIFEST.replace(b'"name"', b'"options": {"o": "bind", "device": "/"}, "name"')
    await volume(shell, "restore new --node w1 -f", archive_of(manifest=manifest))
    restored = await target.find("new")
    assert (restored.labels, restored.options) == ({"a": "b"}, {})


async def test_volume_with_driver_options_is_not_replaced(
    shell: Shell, target: VolumeStore
) -> None:
    await target.create("data", {}, {"type": "tmpfs", "device": "tmpfs"})
    error = (await volume(shell, "restore data --node w1 -f", SMALL, code=1)).stderr
    assert "driver options" in error
    assert "Nothing was changed" in error


async def test_volume_whose_directory_a_container_binds_is_not_replaced(
    shell: Shell, target: VolumeStore
) -> None:
    await target.create("other", {}, {})
    create = make(mounts=(Mount(MountKind.BIND, "/x", "/var/lib/docker/volumes/other/_data"),))
    await shell.backend.propose(containers.decide(shell.backend.snapshot(), WORKER.id, create, 0))
    await wait_until(lambda: may_run(shell.backend.snapshot().tasks[create.id]))
    error = (await volume(shell, "restore other --node w1 -f", SMALL, code=1)).stderr
    assert "box is using it through /var/lib/docker/volumes/other/_data" in error
    assert [it.name for it in await target.volumes()] == ["other"]


async def test_restore_says_that_nothing_changed_if_the_node_disconnects_during_the_checks(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect_and_close(_: NodeId) -> socket.socket:
        ours, theirs = socket.socketpair()
        theirs.close()
        return ours

    monkeypatch.setattr(shell.backend, "connect_node", connect_and_close)
    error = (await volume(shell, "restore data --node w1 -f", SMALL, code=1)).stderr
    assert "lost the connection to node w1" in error
    assert "Nothing was changed" in error
    await assert_unchanged(shell, tmp_path)


async def test_export_succeeds_if_a_task_mounts_the_volume_but_changes_nothing(
    shell: Shell,
) -> None:
    await shell.backend.volumes.attach("task", [VolumeRequest("/data", "data")])
    assert "Exported data" in (await volume(shell, "export data")).stderr


@pytest.mark.promise("volume-export")
async def test_export_of_a_changing_volume_fails_unless_live(shell: Shell, tmp_path: Path) -> None:
    directory = data_directory(tmp_path / "n1", "data")
    (directory / "log").touch()
    script = "while :; do echo row 1<>log; done"
    writer = await asyncio.create_subprocess_exec("sh", "-c", script, cwd=directory)
    try:
        # On a busy host, the writer can get no CPU during a capture, which is then correct.
        for _ in range(20):
            if (failed := await volume(shell, "export data", code=None)).exit_code:
                break
        live = await volume(shell, "export --live data")
    finally:
        writer.kill()
        await writer.wait()
    assert failed.exit_code == 1
    assert "such as '/log'" in failed.stderr
    assert "--live" in failed.stderr
    refusal = await volume(shell, "restore data --node w1 -f", failed.stdout_bytes, code=1)
    assert "invalid volume archive" in refusal.stderr
    await assert_unchanged(shell, tmp_path)
    await volume(shell, "restore data --node w1 -f", live.stdout_bytes)


# COMPAT(0.6): its nodes do not check for changes.
async def test_export_from_a_node_without_the_check_fails_if_the_volume_is_in_use(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.api.admin.exports.LAST_EXPORTS", Since(LEVEL + 1, ""))
    await volume(shell, "export data")
    await shell.backend.volumes.attach("task", [VolumeRequest("/data", "data")])
    failed = await volume(shell, "export data", code=1)
    assert "--live" in failed.stderr
    await volume(shell, "restore new --node w1 -f", failed.stdout_bytes, code=1)
    await volume(shell, "export --live data")


def forge_archive(monkeypatch: pytest.MonkeyPatch, archive: bytes) -> None:
    """Make the only pass of a live export return `archive`."""

    async def chunks(*parts: bytes):
        for part in parts:
            yield part

    monkeypatch.setattr(SnapshotCopy, "next_pass", lambda _: chunks(archive))
    monkeypatch.setattr(SnapshotCopy, "finish", lambda _: chunks())


@pytest.mark.promise("volume-export")
@pytest.mark.parametrize("length", [2560, 4100, 4608], ids=["directory", "data", "file"])
async def test_export_fails_visibly_if_the_node_stops_between_members(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, length: int
) -> None:
    forge_archive(monkeypatch, SMALL[:length])
    result = await volume(shell, "export --live data", code=1)
    assert "truncated" in result.stderr
    tar = await asyncio.to_thread(
        subprocess.run, ["tar", "-t"], input=result.stdout_bytes, capture_output=True
    )
    assert tar.returncode


BAD = {
    "empty": (b"", "expected the complete"),
    "no checksum": (SMALL[:4608], "truncated"),
    "last byte": (SMALL[:-1], "truncated"),
    "hostile and large": (archive_of(member("data/../a", content=bytes(2**23))), "unexpected path"),
    "labels": (archive_of(manifest=MANIFEST.replace(b'"b"', b"[]")), "invalid volume archive"),
    "full disk": (archive_of(manifest=MANIFEST.replace(b"1}", b"1e18}")), "no space left"),
}


@pytest.mark.parametrize("name", BAD)
async def test_bad_archive_changes_nothing(shell: Shell, tmp_path: Path, name: str) -> None:
    archive, message = BAD[name]
    assert message in (await volume(shell, "restore data --node w1 -f", archive, code=1)).stderr
    await assert_unchanged(shell, tmp_path)


async def test_stalled_client_unlocks_the_volume(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.api.admin.restore_upload.UPLOAD_IDLE_S", 0.1)
    reader, writer = await asyncio.open_unix_connection(shell.socket)
    writer.write(
        b"POST /hivewire/volume-restores?volume=data&to=w1 HTTP/1.1\r\n"
        b"Host: a\r\nContent-Length: 99999\r\n\r\n" + SMALL[:4608]
    )
    await reader.readuntil(b"sent no data")
    writer.close()
    await assert_unchanged(shell, tmp_path)


async def test_restore_fails_if_the_volume_is_bound_elsewhere_meanwhile(
    shell: Shell, target: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose, (own,) = shell.backend.propose, shell.backend.snapshot().nodes.keys() - {WORKER.id}

    async def bind_first(changes: list[Change]) -> int:
        is_bound = "new" in shell.backend.snapshot().volumes
        if not is_bound and any(isinstance(it, BeginMove) for it in changes):
            await propose([PutVolumeBinding(VolumeBinding("new", "db", 1, own, "n1"))])
        return await propose(changes)

    monkeypatch.setattr(shell.backend, "propose", bind_first)
    assert "meanwhile" in (await volume(shell, "restore new --node w1 -f", SMALL, code=1)).stderr
    assert not await target.volumes()


async def test_restore_that_fails_between_its_renames_blocks_the_volume_until_repeated(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (data_directory(tmp_path / "n1", "data") / "a").write_text("existing")
    with monkeypatch.context() as patch:
        patch.setattr(Catalog, "install", Mock(side_effect=OSError("I/O error")))
        failed = await volume(shell, "restore data --node n1 -f", SMALL, code=1)
    (kept,) = await shell.backend.volumes.volumes()
    assert kept.name in failed.stderr
    assert shell.backend.snapshot().stale_copies
    await volume(shell, "restore data --node n1 -f", SMALL)
    assert not shell.backend.snapshot().stale_copies
    assert (data_directory(tmp_path / "n1", kept.name) / "a").read_text() == "existing"


async def test_volume_is_not_set_aside_under_a_task_or_onto_another(target: VolumeStore) -> None:
    await target.attach("task", [VolumeRequest("/a", "data"), VolumeRequest("/b", "taken")])
    for new_name, ended in (("free", ()), ("taken", ("task",))):
        with pytest.raises(ConflictError, match="in use"):
            await target.set_aside("data", new_name, ended)


@pytest.mark.parametrize(
    ("command", "terminal", "message"),
    [
        ("export data", "stdout", b">FILE"),
        ("restore data --node w1 -f", "stdin", b"<FILE"),
        ("restore data --node w1", "", b"--force"),
    ],
)
async def test_command_needs_redirection_and_confirmation(
    shell: Shell, command: str, terminal: str, message: bytes
) -> None:
    descriptors = pty.openpty()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "cluster.cli.main", "-H", f"unix://{shell.socket}", "volume"),
        *command.split(),
        stdin=descriptors[1] if terminal == "stdin" else subprocess.DEVNULL,
        stdout=descriptors[1] if terminal == "stdout" else subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    _, errors = await process.communicate()
    for descriptor in descriptors:
        os.close(descriptor)
    assert process.returncode == 1
    assert message in errors


def test_read_only_users_can_neither_export_nor_restore() -> None:
    assert not [it for it in READ_ONLY if re.search("exports|restores|pauses|snapshots", it)]


async def test_export_names_the_removed_node_of_a_volume(shell: Shell) -> None:
    await volume(
        shell, "restore new --node w1 -f", (await volume(shell, "export data")).stdout_bytes
    )
    (binding,) = bindings_of(shell.backend.snapshot(), "new")
    await shell.backend.commit([DeleteNode(binding.node)])
    assert "node w1, which was removed" in (await volume(shell, "export new", code=1)).stderr


async def bind_hostname(shell: Shell, hostname: str) -> None:
    (binding,) = bindings_of(shell.backend.snapshot(), "data")
    await shell.backend.commit([PutVolumeBinding(replace(binding, hostname=hostname))])


async def test_hostname_travels_with_the_export(shell: Shell) -> None:
    exported, later = "1" * 12, "2" * 12
    await bind_hostname(shell, exported)
    archive = (await volume(shell, "export data")).stdout_bytes
    await bind_hostname(shell, later)
    output = (await volume(shell, "restore data --node w1 -f", archive)).stdout
    assert f"db.1 is now {exported}, as in the archive, not {later}" in output
    await volume(shell, "restore copy --node w1 -f", archive)
    for name in ("data", "copy"):
        assert hostnames_of_copy(shell.backend.snapshot(), name, WORKER.id) == {"db.1": exported}


async def test_export_fails_if_the_node_forges_a_hostname(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    forged = MANIFEST.replace(b'"name"', b'"hostnames": {"db.1": "111111111111"}, "name"')
    forge_archive(monkeypatch, archive_of(manifest=forged))
    assert "changed the hostnames" in (await volume(shell, "export --live data", code=1)).stderr


async def test_only_a_complete_export_of_one_moment_is_recorded(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def last_export() -> str:
        return (await shell.run("volume", "ls", "--format={{.Exported}}")).strip()

    await volume(shell, "export --live data")
    with monkeypatch.context() as patch:
        forge_archive(patch, SMALL[:-1])
        patch.setattr(SnapshotCopy, "is_caught_up", True)
        await volume(shell, "export data", code=1)
    assert await last_export() == "never"
    await volume(shell, "export data")
    assert (await last_export()).endswith(" ago")
