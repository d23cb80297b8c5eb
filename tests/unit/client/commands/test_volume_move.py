"""`volume move` and `volume rm` between two API servers with real volume stores."""

import asyncio
import os
import re
import stat
import tarfile
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.admin import volume_helpers, volume_relay
from cluster.api.admin.snapshot_client import SnapshotCopy
from cluster.api.http.node_client import NodeApi
from cluster.client.commands.volume import show_move
from cluster.client.errors import CliError
from cluster.client.terminal.console import progress_bars
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.volumes.record import Record
from cluster.formats.volumes.tar_format import encode_member
from cluster.model.errors import ConflictError, UnavailableError
from cluster.model.protocol_level import PREVIOUS_LEVEL
from cluster.model.volume import slot_key
from cluster.state.changes import (
    AdvanceMove,
    BeginMove,
    Change,
    MoveStep,
)
from cluster.volumes.catalog import Volume, VolumeRequest, data_directory
from cluster.volumes.store import VolumeStore
from tests.fakes.backend import MemoryBackend
from tests.support.prerequisites import NAMESPACES, requires
from tests.unit.api.caller import serving
from tests.unit.client.commands.conftest import WORKER
from tests.unit.client.conftest import Shell
from tests.unit.prepared_helpers import prepared
from tests.unit.volumes.exports import archive_of, member

pytestmark = [pytest.mark.promise("no-deletion"), pytest.mark.promise("volume-move")]


async def test_move_needs_one_source_and_never_overwrites(
    shell: Shell, target: VolumeStore
) -> None:
    await target.create("data", {}, {})
    assert "--from" in await shell.run("volume", "move", "data", "w1", code=1)
    assert "already has" in await shell.run("volume", "move", "--from=n1", "data", "w1", code=1)


@requires(NAMESPACES)
async def test_move_fails_if_the_source_changes(
    shell: Shell, target: VolumeStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    digests = volume_relay.digests

    async def write_first(copies: list[SnapshotCopy]) -> list[str]:
        if shell.backend.snapshot().moves:
            (data_directory(tmp_path / "n1", "data") / "late").touch()
        return await digests(copies)

    monkeypatch.setattr(volume_relay, "digests", write_first)
    assert "differs" in await shell.run("volume", "move", "data", "w1", code=1)
    assert not await target.volumes()
    assert not shell.backend.snapshot().moves


@requires(NAMESPACES)
@pytest.mark.usefixtures("target")
@pytest.mark.parametrize(
    ("committed", "code", "stale"), [(MoveStep.COMPLETE, 0, "n1"), (MoveStep.ABORT, 1, "w1")]
)
async def test_move_reports_the_outcome_of_an_interrupted_commit(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, committed: MoveStep, code: int, stale: str
) -> None:
    propose = shell.backend.propose

    async def interrupted(changes: list[Change]) -> int:
        change = changes[-1]
        if isinstance(change, AdvanceMove) and change.step is MoveStep.COMPLETE:
            await propose([AdvanceMove(change.id, committed)])
        return await propose(changes)

    monkeypatch.setattr(shell.backend, "propose", interrupted)
    output = await shell.run("volume", "move", "data", "w1", code=code)
    assert ("`hivewire swarm backup FILE`" in output) == (committed is MoveStep.COMPLETE)
    assert f"{stale} stale copy" in await shell.run(
        "volume", "ls", "--format={{.Node}} {{.Status}}"
    )
    monkeypatch.setattr(shell.backend, "propose", propose)
    await shell.run("volume", "release", "-f", "--node", stale, "data")
    assert "stale" not in await shell.run("volume", "ls")


@requires(NAMESPACES)
@pytest.mark.usefixtures("target")
@pytest.mark.parametrize("way_back", ["move data n1", "release -f data", "create data"])
async def test_source_refuses_only_the_slot_that_has_left(shell: Shell, way_back: str) -> None:
    (service,) = shell.backend.snapshot().services
    source = shell.backend.volumes
    moved, other = ([VolumeRequest("/data", "data", slot=slot_key(service, it))] for it in (1, 2))
    await shell.run("volume", "move", "data", "w1")
    await source.attach("other", other)
    await source.release("other")
    await shell.run("volume", "rm", "data")
    with pytest.raises(ConflictError, match="was moved"):
        await source.attach("task", moved)
    await shell.run("volume", *way_back.split())
    await source.attach("task", moved)


@pytest.mark.usefixtures("target")
async def test_rm_and_prune_keep_the_volume_of_a_stopped_service(shell: Shell) -> None:
    assert "service db" in await shell.run("volume", "rm", "-f", "data", code=1)
    await shell.run("volume", "prune", "-f", "--all")
    async with serving(shell.backend) as old_client:
        await old_client.post("/v1.41/volumes/prune")
    await shell.run("service", "rm", "db")
    await shell.run("volume", "rm", "data")


@pytest.mark.usefixtures("target")
async def test_rm_needs_a_manager_unless_offline(shell: Shell) -> None:
    shell.backend.has_leader = False
    assert "--offline" in await shell.run("volume", "rm", "-f", "data", code=1)
    await shell.run("volume", "rm", "--offline", "data")


@pytest.mark.parametrize("is_terminal", [False, True])
def test_progress_is_a_bar_only_on_a_terminal(
    capsys: pytest.CaptureFixture[str], is_terminal: bool
) -> None:
    events = [
        JsonObject({"Status": "Copying", "CurrentBytes": n, "TotalBytes": 50}) for n in range(50)
    ]
    display = progress_bars() if is_terminal else nullcontext()
    with pytest.raises(CliError, match="lost the connection"), display as draw:
        show_move(events, draw)
    output = capsys.readouterr().out
    percentages = re.findall(r"\d+%", output)
    assert ("━━━━" in output, len(set(percentages))) == (is_terminal, 50 if is_terminal else 10)
    assert is_terminal or len(percentages) == 10


@given(st.sampled_from([b"", b'{"name":"', b'{"x":' + b"[" * 5000]), st.binary())
async def test_any_response_of_a_node_is_decoded_or_rejected(start: bytes, rest: bytes) -> None:
    async def body() -> AsyncIterator[bytes]:
        yield start + rest

    with suppress(UnavailableError):
        await NodeApi(MemoryBackend(), WORKER).decode_untrusted(body(), Volume)


@requires(NAMESPACES)
async def test_source_node_cannot_give_the_copy_driver_options(
    shell: Shell, target: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    get = NodeApi.get

    async def claim_bind_mount(peer: NodeApi, path: str, kind: type[object]) -> object:
        if kind is Volume:
            return Volume("data", 0, options={"type": "none", "o": "bind", "device": "/etc"})
        return await get(peer, path, kind)

    monkeypatch.setattr(NodeApi, "get", claim_bind_mount)
    await shell.run("volume", "move", "data", "w1")
    assert (await target.find("data")).options == {}


@requires(NAMESPACES)
async def test_volume_may_grow_until_its_tasks_have_stopped(
    shell: Shell, target: VolumeStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = shell.backend.propose

    async def write_first(changes: list[Change]) -> int:
        if isinstance(changes[-1], BeginMove):
            (data_directory(tmp_path / "n1", "data") / "late").write_bytes(b"x" * 100_000)
        return await propose(changes)

    monkeypatch.setattr(shell.backend, "propose", write_first)
    await shell.run("volume", "move", "data", "w1")
    assert await target.size_bytes("data") == 100_000


def with_attribute(key: str, value: str = "/", name: str = "file") -> bytes:
    return member(f"data/{name}", **{f"SCHILY.xattr.{key}": value})


def many(kind: bytes, count: int) -> list[bytes]:
    return [member(f"data/{it}", kind) for it in range(count)]


SCATTERED = encode_member(
    "/file",
    Record("file", stat.S_IFREG, 0, 0, 0, 0, {}, 2**20),
    [(it * 4096, it * 4096 + 512) for it in range(30)],
    [bytes(512)] * 30,
)
HOSTILE = {
    "data": ([member("data/file", content=bytes(2**17))], "larger than"),
    "one sector per block": (list(SCATTERED), "larger than"),
    "entries": (many(tarfile.FIFOTYPE, 300), "larger than"),
    "directories": (many(tarfile.DIRTYPE, 30), "larger than"),
    "attributes": (
        [with_attribute("user.a", "x" * 99, str(it)) for it in range(30)],
        "larger than",
    ),
    "overlay attribute": ([with_attribute("trusted.overlay.redirect")], "trusted.overlay.redirect"),
    "security attribute": ([with_attribute("security.any")], "security.any"),
}
LITTLE_SLACK = "import cluster.volumes.archive as it; it.WRITTEN_SLACK_BYTES = 2**14"


@requires(NAMESPACES)
@pytest.mark.parametrize("name", HOSTILE)
async def test_hostile_source_fails_the_move_and_leaves_nothing(
    shell: Shell, target: VolumeStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    members, message = HOSTILE[name]

    async def forged(_copy: SnapshotCopy) -> AsyncIterator[bytes]:
        yield archive_of(*members)
        while True:
            yield bytes(2**16)

    monkeypatch.setattr(SnapshotCopy, "next_pass", forged)
    monkeypatch.setattr(volume_helpers, "helper_command", partial(prepared, LITTLE_SLACK))
    assert message in await shell.run("volume", "move", "data", "w1", code=1)
    assert not await target.volumes()
    async with asyncio.timeout(30):
        while any("_data" in names for _, names, _ in os.walk(tmp_path / "w1")):
            await asyncio.sleep(0.01)


@requires(NAMESPACES)
@pytest.mark.usefixtures("target")
async def test_move_copies_the_data_before_it_stops_the_tasks(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows, propose, staged = (
        data_directory(tmp_path / "n1", "data") / "rows",
        shell.backend.propose,
        [],
    )
    rows.write_bytes(b"x" * 2**22)

    async def write_first(changes: list[Change]) -> int:
        if isinstance(changes[-1], BeginMove):
            staged.extend(it.stat().st_size for it in (tmp_path / "w1").rglob("rows"))
            with rows.open("r+b") as file:
                file.write(b"last")
        return await propose(changes)

    monkeypatch.setattr(shell.backend, "propose", write_first)
    await shell.run("volume", "move", "data", "w1")
    assert staged == [2**22]
    assert (data_directory(tmp_path / "w1", "data") / "rows").read_bytes() == rows.read_bytes()


@requires(NAMESPACES)
async def test_move_fails_if_the_volume_is_replaced_during_the_copy(
    shell: Shell, target: VolumeStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, propose = data_directory(tmp_path / "n1", "data"), shell.backend.propose

    async def replace_first(changes: list[Change]) -> int:
        if isinstance(changes[-1], BeginMove):
            directory.rename(tmp_path / "old")
            directory.mkdir()
        return await propose(changes)

    monkeypatch.setattr(shell.backend, "propose", replace_first)
    assert "removed or replaced" in await shell.run("volume", "move", "data", "w1", code=1)
    assert not await target.volumes()


# COMPAT(0.6): its nodes cannot catch up.
@pytest.mark.usefixtures("target")
async def test_move_to_an_older_node_is_refused_before_anything_stops(shell: Shell) -> None:
    description = replace(WORKER.description, protocol_level=PREVIOUS_LEVEL)
    current = shell.backend.snapshot()
    nodes = {**current.nodes, WORKER.id: replace(WORKER, description=description)}
    with patch.object(shell.backend, "snapshot", lambda: replace(current, nodes=nodes)):
        assert "w1 runs an older release" in await shell.run("volume", "move", "data", "w1", code=1)
    assert not shell.backend.snapshot().volume_versions


@requires(NAMESPACES)
@pytest.mark.usefixtures("target")
async def test_measured_size_covers_all_kinds_of_entries(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = data_directory(tmp_path / "n1", "data")
    (root / "sparse").write_bytes(b"x")
    os.truncate(root / "sparse", 2**30)
    for number in range(200):
        (root / f"empty{number}").touch()
        (root / f"link{number}").hardlink_to(root / "sparse")
    monkeypatch.setattr(volume_helpers, "helper_command", partial(prepared, LITTLE_SLACK))
    await shell.run("volume", "move", "data", "w1")
