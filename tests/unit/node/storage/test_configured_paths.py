"""A late, hung or full disk under a configured path affects only the feature that uses the path."""

import asyncio
from collections.abc import AsyncGenerator, Generator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from cluster.aio.hook import run_hook
from cluster.aio.storage import StorageGuard
from cluster.aio.task_group import TaskGroup
from cluster.control.problem_rules.observations import Observations
from cluster.control.problems import find_problems
from cluster.linux import mount_table
from cluster.model.errors import InvalidArgumentError
from cluster.model.faults import FaultBoard
from cluster.node.manager import backup_schedule
from cluster.node.storage import configured_paths
from cluster.node.storage.config import BackupPlan, NodeConfig
from cluster.node.storage.configured_paths import ConfiguredPaths, NotMountedError, check_paths
from cluster.state.snapshot import Snapshot
from tests.support.deadlines import DEADLINE_S
from tests.support.disks import SECOND_DISK, SecondDisk, private_event_loop, second_disk
from tests.support.prerequisites import requires
from tests.unit.polling import wait_until

pytestmark = pytest.mark.promise("hung-disk")
PROBE_TIMEOUT_S = 2.0


@pytest.fixture
def runner() -> Generator[asyncio.Runner]:
    with private_event_loop() as runner:
        yield runner


@pytest.fixture
def disk(runner: asyncio.Runner, tmp_path: Path) -> Generator[SecondDisk]:  # noqa: ARG001
    with second_disk(tmp_path / "nas", is_remote=True) as disk:
        yield disk


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> NodeConfig:
    monkeypatch.setattr(mount_table, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(configured_paths, "CHECK_INTERVAL_S", 0.2)
    monkeypatch.setattr(backup_schedule, "RETRY_S", 0.2)
    (tmp_path / "data").mkdir()
    return NodeConfig(data_root=tmp_path / "data")


def declare(mount_point: Path) -> None:
    mount_table.FSTAB.write_text(f"server:/export {mount_point} nfs nofail 0 0\n")


def problems(board: FaultBoard) -> dict[str, str]:
    found = find_problems(Snapshot(), Observations(0, faults=board.current()))
    return {it.kind: f"{it.cause}. {it.remedy}" for it in found}


@asynccontextmanager
async def backing_up(config: NodeConfig, directory: Path) -> AsyncGenerator[FaultBoard]:
    async def make() -> bytes:
        return bytes(65536)

    board = FaultBoard()
    paths = ConfiguredPaths(config.data_root, StorageGuard(config.data_root, PROBE_TIMEOUT_S))
    schedule = backup_schedule.keep_backups(BackupPlan(directory), make, lambda: 1e10, board, paths)
    async with TaskGroup() as group:
        monitor = paths.monitor(board, "backup-dir", {directory: True})
        tasks = [group.create_task(monitor), group.create_task(schedule)]
        yield board
        for task in tasks:
            task.cancel()


async def wait_for_backup(directory: Path, board: FaultBoard) -> None:
    await wait_until(lambda: not problems(board) and any(directory.glob("*.backup")))


@requires(SECOND_DISK)
@pytest.mark.parametrize("kind", ["path-not-mounted", "storage-hung", "storage-full"])
def test_backup_is_written_to_its_disk_once_that_works_again(
    runner: asyncio.Runner, config: NodeConfig, disk: SecondDisk, kind: str
) -> None:
    faults = {
        "path-not-mounted": disk.missing,
        "storage-hung": disk.hung,
        "storage-full": disk.full,
    }
    declare(disk.path)

    async def back_up() -> None:
        with ExitStack() as fault:
            fault.enter_context(faults[kind]())
            async with backing_up(config, disk.path) as board:
                await wait_until(lambda: {kind, "backup-failed"} <= problems(board).keys())
                assert f" {disk.path}" in problems(board)[kind]
                fault.close()
                await wait_for_backup(disk.path, board)

    runner.run(back_up())
    assert not list(disk.path.glob("*.next"))
    disk.unmount()
    assert not list(disk.path.iterdir())


@requires(SECOND_DISK)
@pytest.mark.remedy("path-not-mounted")
def test_disk_that_has_held_backups_is_expected_until_it_is_given_up(
    runner: asyncio.Runner, config: NodeConfig, disk: SecondDisk
) -> None:
    async def back_up() -> None:
        async with backing_up(config, disk.path) as board:
            await wait_for_backup(disk.path, board)
            await wait_until((config.data_root / "mount-points.json").exists)
        disk.unmount()
        async with backing_up(config, disk.path) as board:
            await wait_until(lambda: len(problems(board)) == 2)
            assert not list(disk.path.iterdir())
            assert (
                "delete mount-points.json in the data root" in problems(board)["path-not-mounted"]
            )
            (config.data_root / "mount-points.json").unlink()
            await wait_for_backup(disk.path, board)

    runner.run(back_up())
    disk.mount()
    assert len(list(disk.path.glob("*.backup"))) == 1


@requires(SECOND_DISK)
def test_daemon_starts_with_the_same_paths_while_their_disk_is_late_or_hung(
    runner: asyncio.Runner, config: NodeConfig, disk: SecondDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    (disk.path / "hook").touch(0o755)
    (disk.path / "link").symlink_to("keys")
    config = replace(
        config,
        address_hook=disk.path / "hook",
        backups=BackupPlan(disk.path / "backups"),
        shared=(disk.path,),
        hidden=(disk.path / "link",),
    )
    declare(disk.path)
    checked = runner.run(check_paths(config))
    assert checked.hidden == (disk.path / "keys",)
    with disk.missing():
        assert runner.run(check_paths(config)) == checked
    guard = partial(StorageGuard, probe_timeout_s=PROBE_TIMEOUT_S)
    monkeypatch.setattr(configured_paths, "StorageGuard", guard)
    with disk.hung():
        assert runner.run(check_paths(config)) == checked


async def test_shared_directory_keeps_its_name_if_that_has_a_symlink(
    config: NodeConfig, tmp_path: Path
) -> None:
    plain, link, target = (tmp_path / name for name in ("plain", "link", "target"))
    link.symlink_to(target)
    checked = await check_paths(replace(config, shared=(plain, link)))
    assert checked.shared == (plain, target)
    assert checked.shared_links == ((link, target),)


async def test_wrong_path_on_an_available_disk_is_rejected(config: NodeConfig) -> None:
    file = config.data_root / "file"
    file.touch()
    for key, wrong in {
        "address-hook": replace(config, address_hook=file),
        "acme-dns-hook": replace(config, acme_dns_hook=config.data_root / "missing"),
        "share": replace(config, shared=(file,)),
        "backup-dir": replace(config, backups=BackupPlan(file)),
    }.items():
        with pytest.raises(InvalidArgumentError, match=f"invalid {key} "):
            await check_paths(wrong)


async def test_daemon_does_not_start_as_a_new_node_while_its_disk_is_late(
    config: NodeConfig,
) -> None:
    declare(config.data_root)
    with pytest.raises(NotMountedError, match=f"nothing is mounted at {config.data_root}"):
        await check_paths(config)
    (config.data_root / "version.json").touch()  # the entry in /etc/fstab is outdated
    await check_paths(config)


@requires(SECOND_DISK)
def test_hook_on_a_hung_disk_times_out(runner: asyncio.Runner, disk: SecondDisk) -> None:
    hook = disk.path / "hook"
    hook.write_text("#!/bin/sh\n")
    hook.chmod(0o755)
    with disk.hung():
        assert runner.run(run_hook(hook, timeout_s=0.2)) == "timed out after 0.2 s"
    assert runner.run(run_hook(hook, timeout_s=DEADLINE_S)) == ""
