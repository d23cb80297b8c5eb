"""Neither the start of a daemon nor a new operation waits for an image store that hangs."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.api.local_images.pinning import resolve_local
from cluster.images.reference import parse_reference
from cluster.images.store import ImageStore
from cluster.node.storage import configured_paths, directories
from cluster.node.storage.config import NodeConfig
from cluster.state.snapshot import Snapshot
from tests.support.disks import SECOND_DISK, private_event_loop, second_disk
from tests.support.prerequisites import requires

pytestmark = requires(SECOND_DISK)
quick_guard = partial(StorageGuard, probe_timeout_s=0.5)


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
            assert resolve_local(parse_reference("web"), Snapshot(), store) is None
