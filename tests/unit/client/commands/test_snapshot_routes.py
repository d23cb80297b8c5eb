"""A manager copies a worker's volumes and host paths through its API."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cluster.api.admin.snapshot_client import capture, open_snapshots
from cluster.api.admin.volume_snapshots import SnapshotRequest
from cluster.api.http.node_client import NodeApi
from cluster.model.errors import ConflictError
from cluster.volumes.store import VolumeStore
from tests.support.prerequisites import NAMESPACES, requires
from tests.unit.client.commands.conftest import WORKER
from tests.unit.client.conftest import Shell
from tests.unit.volumes.exports import decode

pytestmark = [requires(NAMESPACES), pytest.mark.usefixtures("target")]


@pytest.fixture
def site(tmp_path: Path) -> Path:
    (tmp_path / "site").mkdir()
    (tmp_path / "site/page").write_text("old")
    return tmp_path / "site"


async def joined(chunks: AsyncIterator[bytes]) -> bytes:
    return b"".join([chunk async for chunk in chunks])


async def test_host_paths_and_bind_volumes_are_captured_together(
    shell: Shell, target: VolumeStore, site: Path
) -> None:
    options = {"type": "none", "o": "bind", "device": str(site)}
    await target.create("bound", labels={"a.b": "1", "secret": "2"}, options=options)
    sources = (str(site), str(site / "page"), "bound")
    wanted = [SnapshotRequest(it, label_prefixes=("a.",)) for it in sources]
    async with open_snapshots(NodeApi(shell.backend, WORKER), "id", wanted) as copies:
        starts = [await joined(it.next_pass()) for it in copies]
        (site / "page").write_text("new")
        await capture(copies, is_frozen=False)
        (site / "page").write_text("too late")
        for copy, start in zip(copies, starts, strict=True):
            members = decode(start + await joined(copy.finish()))
            assert [data for _, extents in members for _, data in extents] == [b"old", b"new"]
    assert [(it.is_file, it.labels) for it in copies] == [
        (False, {}),
        (True, {}),
        (False, {"a.b": "1"}),
    ]


@pytest.mark.parametrize(
    ("name", "cause"),
    [("w1", "daemon's own files"), (".", "daemon's own files"), ("missing", "does not exist")],
)
async def test_host_path_is_refused(shell: Shell, tmp_path: Path, name: str, cause: str) -> None:
    wanted = [SnapshotRequest(str(tmp_path / name))]
    with pytest.raises(ConflictError, match=cause):
        async with open_snapshots(NodeApi(shell.backend, WORKER), "id", wanted):
            pass


async def test_failed_pass_reports_its_cause(shell: Shell, site: Path) -> None:
    wanted = [SnapshotRequest(str(site))]
    async with open_snapshots(NodeApi(shell.backend, WORKER), "id", wanted) as (copy,):
        await asyncio.to_thread(site.rename, site.with_name("moved"))
        with pytest.raises(ConflictError, match="site was removed or replaced"):
            await joined(copy.next_pass())
