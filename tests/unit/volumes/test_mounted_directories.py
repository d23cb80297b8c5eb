"""Volumes whose directories are, contain or lie on mounts that the operator has made."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing
from pathlib import Path

import pytest

from cluster.linux import syscalls
from cluster.volumes.catalog import Volume, VolumeRequest
from cluster.volumes.store import VolumeStore

pytestmark = pytest.mark.usefixtures("canary")


@pytest.fixture
def store(tmp_path: Path) -> Generator[VolumeStore]:
    with closing(VolumeStore(tmp_path, lambda: 1.0)) as store:
        yield store


def mount_disk(path: Path) -> Path:
    path.mkdir(parents=True, exist_ok=True)
    syscalls.mount("tmpfs", str(path), "tmpfs", 0, "size=1g")
    return path


def rows_on(disk: Path) -> list[Path]:
    return list(disk.rglob("rows"))


@pytest.fixture(params=["mounted", "linked"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a disk that holds the directory of all volumes."""
    if request.param == "mounted":
        return mount_disk(tmp_path / "docker/volumes")
    (tmp_path / "docker").mkdir()
    (tmp_path / "docker/volumes").symlink_to(tmp_path / "srv")
    return mount_disk(tmp_path / "srv")


async def test_volumes_on_a_disk_of_their_own_are_deleted(store: VolumeStore, disk: Path) -> None:
    volumes = await store.attach("task", [VolumeRequest("/data", "db"), VolumeRequest("/log")])
    for volume in volumes.values():
        (volume.path / "rows").touch()
    await store.release("task")
    await store.remove("db")
    assert await store.volumes() == []
    assert not rows_on(disk)


async def test_volume_is_restored_to_the_disk_of_all_volumes(
    store: VolumeStore, disk: Path, tmp_path: Path
) -> None:
    async with store.staging("move", 600 * 1024**2):  # more than the data root has
        for name in ("db", "abandoned"):
            (staged := await store.staged("move", name)).mkdir(parents=True)
            (staged / "rows").write_text("rows")
        await store.install("move", Volume("db", 1.0))
    assert rows_on(disk) == [disk / "db/_data/rows"]
    with closing(VolumeStore(tmp_path, lambda: 1.0)) as restarted:
        assert await restarted.volumes() == [Volume("db", 1.0)]
