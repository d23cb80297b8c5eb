"""Neither a daemon's start nor an operation's caller waits for an image store that hangs."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import cast

import pytest

from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.api.local_images.tags import read_local_names
from cluster.formats.images.image import Image, ImageError, Progress
from cluster.images.gc import GarbageCollector
from cluster.images.inventory import StoredImage
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.provider import ClusterImages
from cluster.images.store import ImageStore
from cluster.node import cleanup
from cluster.node.storage import configured_paths, directories
from cluster.node.storage.config import NodeConfig
from cluster.runtime.base import RunSpec, TaskRuntimeError
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.launcher import Launcher
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.supervised import SupervisedRuntime
from deploy.demo.registry.packing import Entry, layer, pack
from deploy.demo.registry.server import Registry
from tests.support.clusters.base import run
from tests.support.deadlines import DEADLINE_S
from tests.support.disks import SECOND_DISK, private_event_loop, private_mounts, second_disk
from tests.support.prerequisites import IMAGES, requires

pytestmark = requires(SECOND_DISK)
quick_guard = partial(StorageGuard, probe_timeout_s=0.5)


async def recovered(store: ImageStore) -> None:
    """Return once the probe that has found a hang has ended."""
    while not await store.disk.responds():
        await asyncio.sleep(0.05)


@pytest.mark.parametrize("layout", ["option", "link", "mount point"])
def test_daemon_starts_and_hides_an_image_store_that_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layout: str
) -> None:
    monkeypatch.setattr(configured_paths, "StorageGuard", quick_guard)
    root = tmp_path / "data"
    root.mkdir()
    mount_point = root / "images" if layout == "mount point" else tmp_path / "srv"
    images = mount_point if layout == "mount point" else mount_point / "images"
    if layout == "link":
        (root / "images").symlink_to(images)
    option = images if layout == "option" else None
    config = NodeConfig(data_root=root, run_root=tmp_path / "run", shared_images=option)
    with private_event_loop() as runner, second_disk(mount_point, is_remote=True) as disk:
        images.mkdir(exist_ok=True)
        with disk.hung(limit_s=60):
            config = runner.run(configured_paths.check_paths(config))
            directories.check(root, config.run_root, config.responsive_image_root)
            directories.make_replaceable(root, config.run_root, config.responsive_image_root)
            assert images in config.private
        assert config.image_root.is_dir()


def test_hung_store_fails_its_check_and_is_left_out_of_lookups(tmp_path: Path) -> None:
    with private_event_loop() as runner, second_disk(tmp_path / "srv", is_remote=True) as disk:
        store = ImageStore(disk.path / "images", storage=quick_guard(tmp_path))
        with disk.hung(limit_s=60):
            with pytest.raises(StorageTimeoutError, match=f"at {disk.path} does not respond"):
                runner.run(store.disk.check())
            assert runner.run(read_local_names(store)) == {}


@pytest.mark.promise("hung-disk")
@requires(IMAGES)
@pytest.mark.usefixtures("image_store")  # for its registry
@pytest.mark.parametrize("status", ["Pulling", "Extracting", "Pull complete"])
def test_pull_fails_alone_and_can_be_repeated_if_the_disk_hangs_during_it(
    tmp_path: Path, status: str
) -> None:
    hangs = ExitStack()
    pending = {status}

    def on_progress(progress: Progress) -> None:
        if progress.status in pending:
            pending.clear()
            hangs.enter_context(disk.hung(limit_s=DEADLINE_S))

    async def pull() -> Image:
        return await images.ensure("nginx:1.27", "", on_progress)

    async def scenario() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        with hangs:
            with pytest.raises(StorageTimeoutError, match=f"at {disk.path} does not respond"):
                await pull()
            await asyncio.to_thread(int)  # the shared pool is still free
        await recovered(store)
        image = await pull()
        assert [it.id for it in await store.disk.call(store.stored)] == [image.id]

    with private_event_loop() as runner, second_disk(tmp_path / "srv", size_bytes=1 << 30) as disk:
        store = ImageStore(disk.path / "images", storage=quick_guard(tmp_path))
        images = ClusterImages(store, cast("PeerFetcher", None))
        runner.run(scenario())


@requires(IMAGES)
@pytest.mark.usefixtures("image_store")  # for its registry
def test_collection_fails_alone_and_can_be_repeated_if_the_disk_hangs_during_it(
    tmp_path: Path,
) -> None:
    hangs = ExitStack()

    def hang_and_select(_: StoredImage) -> bool:
        hangs.enter_context(disk.hung(limit_s=DEADLINE_S))
        return True

    async def scenario() -> None:
        await store.ensure("nginx:1.27")
        with hangs, pytest.raises(StorageTimeoutError, match=f"at {disk.path} does not respond"):
            await store.disk.call(collector.prune, hang_and_select)
        await recovered(store)
        await store.disk.call(collector.prune, bool)
        assert await store.disk.call(store.stored) == []
        assert (await store.ensure("nginx:1.27")).layers

    with private_event_loop() as runner, second_disk(tmp_path / "srv", size_bytes=1 << 30) as disk:
        store = ImageStore(disk.path / "images", storage=quick_guard(tmp_path))
        collector = GarbageCollector(store)
        runner.run(scenario())


@requires(IMAGES)
@pytest.mark.usefixtures("image_store")  # for its registry
def test_start_of_a_container_fails_alone_if_the_disk_hangs_during_it(tmp_path: Path) -> None:
    hangs = ExitStack()
    first = RunSpec(f"hung{os.getpid()}", "web.1", "alpine", ("true",))
    second = replace(first, task_id=f"next{os.getpid()}")

    class HangingLauncher(Launcher):
        """Lets the disk hang after the last probe before the first task's shim is forked."""

        async def launch(self, launch: ShimConfig) -> None:
            if launch.directory.endswith(first.task_id):
                hangs.enter_context(disk.hung(limit_s=DEADLINE_S))
            await super().launch(launch)

    async def scenario() -> None:
        storage = quick_guard(tmp_path)
        store = ImageStore(disk.path / "images", storage=storage)
        runtime = SupervisedRuntime(
            tmp_path / "tasks",
            images=ClusterImages(store, cast("PeerFetcher", None)),
            cgroups=Cgroups(0),
            launcher=HangingLauncher(),
            storage=storage,
        )
        try:
            await runtime.prepare(first)
            with hangs, pytest.raises(TaskRuntimeError, match=f"at {disk.path} does not respond"):
                await runtime.start(first, None)
            await recovered(store)
            await runtime.prepare(second)
            await runtime.start(second, None)
            assert (await runtime.wait(second.task_id)).code == 0
        finally:
            for task in (first, second):
                await runtime.remove(task.task_id)
            await runtime.close()

    with (
        private_event_loop() as runner,
        second_disk(tmp_path / "srv", is_remote=True, size_bytes=1 << 30) as disk,
    ):
        runner.run(ImageStore(tmp_path / "images").ensure("alpine"))  # FUSE cannot unpack it
        run("cp", "--archive", str(tmp_path / "images"), str(disk.path))
        runner.run(scenario())


@requires(IMAGES)
@pytest.mark.usefixtures("image_store")  # for its registry
def test_failure_to_unpack_onto_fuse_names_the_file_system(
    tmp_path: Path, registry: Registry
) -> None:
    layers = [layer([Entry("etc/a"), Entry("etc/b")]), layer([Entry("etc/.wh.a")])]
    registry.images["library/layered:latest"] = pack(layers, {}, is_docker=False)
    with (
        private_event_loop() as runner,
        second_disk(tmp_path / "srv", is_remote=True, size_bytes=1 << 30) as disk,
        pytest.raises(ImageError, match=f"at {disk.path}: put `image-root` on a local one"),
    ):
        runner.run(ImageStore(disk.path / "images").ensure("layered"))


@pytest.mark.parametrize("name", ["images", "tasks"])
def test_package_removal_does_not_wait_for_a_linked_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    config = NodeConfig(data_root=tmp_path / "data", run_root=tmp_path)
    config.data_root.mkdir()
    (config.data_root / name).symlink_to(tmp_path / "srv")
    cleaned: list[NodeConfig] = []

    async def clean(config: NodeConfig) -> None:  # the real one would change this host's network
        cleaned.append(config)

    monkeypatch.setattr(cleanup, "configured_directories", lambda: config)
    monkeypatch.setattr(cleanup, "clean", clean)
    monkeypatch.setattr(cleanup, "StorageGuard", quick_guard)
    with (
        private_mounts(),
        second_disk(tmp_path / "srv", is_remote=True) as disk,
        disk.hung(limit_s=20),
    ):
        cleanup.main()
    if name == "images":
        assert cleaned == [config]
    else:
        assert not cleaned
        assert f"at {disk.path} does not respond" in capsys.readouterr().err
