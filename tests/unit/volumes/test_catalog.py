"""The volume catalog: persistence, use by tasks, and crash safety."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from cluster.model.errors import ConflictError, NotFoundError
from cluster.model.faults import Fault, FaultKind
from cluster.runtime.prepare import save_mounts
from cluster.volumes.catalog import ANONYMOUS, Catalog, Volume, VolumeRequest
from cluster.volumes.plan import MountPoint
from tests.support.state_files import DAMAGES, NOT_DIRECTORIES, fingerprint, put_back
from tests.unit.power_loss import SyncedFiles

CHURN = """
import sys
from pathlib import Path
from cluster.volumes.catalog import Catalog
catalog = Catalog(Path(sys.argv[1]), lambda: 1.0)
for number in range(10**6):
    name = f"volume-{number}"
    catalog.create(name, {"number": str(number)}, {})
    (catalog.data(name) / "file").write_text(str(number))
    print(f"+{number}", flush=True)
    if number % 2:
        catalog.remove(name)
        print(f"-{number}", flush=True)
"""


def open_catalog(root: Path) -> Catalog:
    return Catalog(root, lambda: 1.0)


def test_volumes_persist_across_reopening(tmp_path: Path) -> None:
    first = open_catalog(tmp_path)
    assert first.volumes() == []
    made = first.create("db", {"a": "b"}, {"type": "tmpfs", "device": "tmpfs"})
    assert first.create("db", {"other": "label"}, {}) == made
    assert first.data("db").is_dir()
    assert open_catalog(tmp_path).find("db") == made
    first.remove("db")
    assert open_catalog(tmp_path).volumes() == []
    with pytest.raises(NotFoundError, match="get db: no such volume"):
        first.remove("db")
    assert len(first.deleted()) == 1


def test_volumes_stay_reserved_until_task_releases_them(tmp_path: Path) -> None:
    first = open_catalog(tmp_path)
    requested = [VolumeRequest("/data", "db"), VolumeRequest("/log")]
    held = first.attach("task1", requested)
    assert list(held["/log"].labels) == [ANONYMOUS]
    again = open_catalog(tmp_path)
    assert again.attach("task1", requested) == held
    assert again.attach("task2", requested)["/log"] != held["/log"]
    with pytest.raises(ConflictError, match=r"remove db: volume is in use - \[task1, task2\]"):
        again.remove("db")
    assert again.release("task1") == []
    assert again.release("task1") == ()
    assert len(again.volumes()) == 2
    assert again.release("task2") == ["db"]
    assert [volume.name for volume in again.volumes()] == ["db"]


def test_anonymous_volume_outlives_task_when_attached_by_name(tmp_path: Path) -> None:
    catalog = open_catalog(tmp_path)
    name = catalog.create("", {}, {}).name
    catalog.attach("task", [VolumeRequest("/data", name)])
    catalog.release("task")
    assert catalog.find(name).labels == {ANONYMOUS: ""}


def test_directory_without_entry_is_a_volume(tmp_path: Path) -> None:
    data = open_catalog(tmp_path).data("from-docker")
    data.mkdir(parents=True)
    (data / "file").touch()
    assert [volume.name for volume in open_catalog(tmp_path).volumes()] == ["from-docker"]


def test_completed_operations_survive_kill(tmp_path: Path) -> None:
    churn = [sys.executable, "-c", CHURN, str(tmp_path)]
    with subprocess.Popen(churn, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        lines = [process.stdout.readline() for _ in range(9)]
        time.sleep(0.003)
        process.kill()
        lines += process.stdout.readlines()
    made = {line[1:].strip() for line in lines if line.startswith("+")}
    removed = {line[1:].strip() for line in lines if line.startswith("-")}
    catalog = open_catalog(tmp_path)
    found = {volume.labels["number"]: volume for volume in catalog.volumes()}
    in_flight = str(max(map(int, made)) + 1), str(max(map(int, made)))
    assert made - removed - set(in_flight) <= found.keys() <= made - removed | set(in_flight)
    for number, volume in found.items():
        if number in made:
            assert (catalog.data(volume.name) / "file").read_text() == number


def test_installed_volume_survives_power_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced, catalog = SyncedFiles(monkeypatch), open_catalog(tmp_path)
    catalog.open_staging("move", 0)
    catalog.staged("move", "db").mkdir(parents=True)

    catalog.install("move", Volume("db", 1.0))

    assert synced.exists(catalog.data("db").parent)


def test_install_never_replaces_a_volume(tmp_path: Path) -> None:
    catalog = open_catalog(tmp_path)
    catalog.open_staging("move", 0)
    catalog.staged("move", "db").mkdir(parents=True)
    existing = catalog.create("db", {"owner": "first"}, {})

    with pytest.raises(ConflictError, match="already exists"):
        catalog.install("move", Volume("db", 2.0))

    assert open_catalog(tmp_path).find("db") == existing


@pytest.mark.parametrize("damage", DAMAGES)
def test_volumes_are_neither_used_nor_removed_while_their_options_are_unknown(
    tmp_path: Path, damage: str
) -> None:
    path, options = tmp_path / "volumes.json", {"type": "tmpfs", "device": "tmpfs"}
    open_catalog(tmp_path).attach("task", [VolumeRequest("/data", "db", options=options)])
    content = path.read_bytes()
    DAMAGES[damage](path)
    before, catalog = fingerprint(path), open_catalog(tmp_path)
    assert catalog.unknown() == ["db"]
    for refused in (
        lambda: catalog.attach("other", [VolumeRequest("/data", "db")]),
        lambda: catalog.remove("db"),
        lambda: catalog.create("new", {}, {}),
        lambda: catalog.open_staging("move", 0),
    ):
        with pytest.raises(ConflictError, match=r"volumes\.json was damaged"):
            refused()
    catalog.release("task")
    catalog.save()
    assert fingerprint(path) == before
    put_back(path, content)
    assert catalog.unknown() == []
    assert catalog.find("db").options == options


def test_volumes_are_declared_again_one_by_one_and_keep_their_files_and_users(
    tmp_path: Path,
) -> None:
    first, requested = open_catalog(tmp_path), [VolumeRequest("/log")]
    anonymous = first.attach("task", requested)["/log"].name
    first.create("db", {}, {})
    (first.data("db") / "rows").write_text("rows")
    (tmp_path / "tasks/task").mkdir(parents=True)
    save_mounts(tmp_path / "tasks/task", [MountPoint("/log", str(first.data(anonymous)), ())])
    (tmp_path / "volumes.json").write_text("damaged")
    open_catalog(tmp_path).create("db", {"a": "b"}, {})
    assert (tmp_path / "volumes.json.damaged").read_text() == "damaged"

    catalog = open_catalog(tmp_path)
    assert catalog.unknown() == [anonymous]
    assert catalog.find("db").labels == {"a": "b"}
    assert (catalog.data("db") / "rows").read_text() == "rows"
    with pytest.raises(ConflictError, match="was damaged"):
        catalog.attach("task", requested)
    catalog.create(anonymous, {}, {})
    assert catalog.attach("task", requested)["/log"].name == anonymous
    with pytest.raises(ConflictError, match="in use"):
        catalog.remove(anonymous)


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_catalog_without_volumes_is_rebuilt(tmp_path: Path, damage: str) -> None:
    open_catalog(tmp_path).save()
    DAMAGES[damage](tmp_path / "volumes.json")
    made = open_catalog(tmp_path).create("db", {"a": "b"}, {})
    assert open_catalog(tmp_path).find("db") == made


@pytest.mark.parametrize("damage", DAMAGES)
def test_task_whose_mounts_are_lost_with_the_catalog_reserves_all_volumes(
    tmp_path: Path, damage: str
) -> None:
    open_catalog(tmp_path).attach("task", [VolumeRequest("/data", "db")])
    for task in ("task", "without-mounts"):
        (tmp_path / "tasks" / task).mkdir(parents=True)
        save_mounts(tmp_path / "tasks" / task, [])
    for name in ("volumes.json", "tasks/task/mounts.json"):
        DAMAGES[damage](tmp_path / name)
    open_catalog(tmp_path).create("db", {}, {})

    catalog = open_catalog(tmp_path)
    with pytest.raises(ConflictError, match=r"in use - \[task\]"):
        catalog.remove("db")
    assert catalog.used_by("task") == {}
    catalog.release("task")
    catalog.remove("db")


@pytest.mark.parametrize("damage", NOT_DIRECTORIES)
@pytest.mark.parametrize("depth", range(1, 5))
def test_volume_keeps_its_options_while_its_directory_is_something_else(
    tmp_path: Path, depth: int, damage: str
) -> None:
    name = "/".join(("docker", "volumes", "db", "_data")[:depth])
    made = open_catalog(tmp_path).create("db", {}, {"type": "tmpfs", "device": "tmpfs"})
    open_catalog(tmp_path).attach("task", [VolumeRequest("/log")])
    aside = (tmp_path / name).rename(tmp_path / "aside")
    NOT_DIRECTORIES[damage](tmp_path / name)
    catalog = open_catalog(tmp_path)
    assert catalog.faults() == [Fault(FaultKind.VOLUME_DIRECTORY_DAMAGED, name)]
    with pytest.raises(ConflictError, match=f"{name} was damaged"):
        catalog.attach("other", [VolumeRequest("/data", "db")])
    catalog.release("task")
    (tmp_path / name).unlink()
    aside.rename(tmp_path / name)
    assert catalog.faults() == []
    assert catalog.find("db") == made


@pytest.mark.parametrize("name", ["docker/volumes", "docker/volumes/db/_data"])
def test_task_removed_while_a_directory_is_something_else_frees_and_keeps_its_volumes(
    tmp_path: Path, name: str
) -> None:
    requested = [VolumeRequest("/data", "db"), VolumeRequest("/log")]
    volumes = open_catalog(tmp_path).attach("task", requested)
    (tmp_path / name).rename(tmp_path / "aside")
    (tmp_path / name).symlink_to(tmp_path / "unmounted")
    open_catalog(tmp_path).release("task")
    (tmp_path / "aside").rename(tmp_path / "unmounted")

    catalog = open_catalog(tmp_path)
    assert catalog.users("db") == []
    assert {it: catalog.find(volumes[it].name) for it in volumes} == volumes


def test_link_to_a_late_disk_blocks_only_its_volume(tmp_path: Path) -> None:
    catalog = open_catalog(tmp_path)
    catalog.create("late", {}, {})
    catalog.data("late").rmdir()
    catalog.data("late").symlink_to(tmp_path / "unmounted")

    catalog = open_catalog(tmp_path)
    catalog.attach("neighbor", [VolumeRequest("/data", "db")])
    assert catalog.data("db").is_dir()
    with pytest.raises(ConflictError, match="late/_data was damaged"):
        catalog.attach("task", [VolumeRequest("/data", "late")])


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("is_whole", [False, True])
@pytest.mark.parametrize("remedy", ["put back", "create", "remove", "restore"])
def test_used_volume_is_not_replaced_by_an_empty_one(
    tmp_path: Path, remedy: str, *, is_whole: bool, is_restarted: bool
) -> None:
    catalog, wanted = open_catalog(tmp_path), [VolumeRequest("/data", "db")]
    catalog.attach("first", wanted)
    data = catalog.data("db")
    (data / "rows").write_text("precious")
    saved = Path(shutil.copytree(data, tmp_path / "saved"))
    shutil.rmtree(data.parent if is_whole else data)
    catalog.release("first")
    if is_restarted:
        catalog = open_catalog(tmp_path)
    with pytest.raises(ConflictError, match="volume db is missing"):
        catalog.attach("second", wanted)
    if remedy == "put back":
        shutil.copytree(saved, data)
    elif remedy == "create":
        catalog.create("db", {}, {})
    elif remedy == "remove":
        catalog.remove("db")
    else:
        catalog.open_staging("move", 0)
        shutil.copytree(saved, catalog.staged("move", "db"))
        catalog.set_aside("db", "db-before", ())
        catalog.install("move", Volume("db", 1.0))
    catalog.attach("second", wanted)
    is_kept = remedy in ("put back", "restore")
    assert [it.read_text() for it in data.iterdir()] == (["precious"] if is_kept else [])


def test_slot_gets_its_outdated_copy_only_after_the_printed_command(tmp_path: Path) -> None:
    catalog = open_catalog(tmp_path)
    wanted = [VolumeRequest("/data", "db", slot="db.1")]
    catalog.create("db", {}, {})
    (catalog.data("db") / "rows").write_text("outdated")
    catalog.set_departed("db", ["db.1"])
    remedy = "without that data, run `sudo hivewire volume create db`"
    with pytest.raises(ConflictError, match=remedy):
        catalog.attach("task", wanted)
    catalog.create("db", {}, {})
    catalog.attach("task", wanted)
    assert (catalog.data("db") / "rows").read_text() == "outdated"
