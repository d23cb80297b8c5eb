"""Podman loads the archives that a node saves, and a node loads those of Podman."""

import subprocess
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cluster.images.store import ImageStore
from cluster.images.transfer import export
from cluster.images.transfer.archive import stage_archive
from cluster.images.transfer.load import StagedImage, load
from deploy.demo.registry.packing import archive
from tests.support.image_archives import docker_entries, text_layer
from tests.support.prerequisites import IMAGES, program, requires

pytestmark = requires(IMAGES, program("podman"))

LAYERS = [text_layer("base"), text_layer("top")]


async def load_archive(store: ImageStore, content: bytes) -> list[StagedImage]:
    async def chunks() -> AsyncIterator[bytes]:
        yield content

    async with store.staging.temporary() as staging:
        images, layers = await stage_archive(store, staging, chunks())
        await load(store, staging, images, layers)
    return images


@pytest.mark.smoke
async def test_archives_are_exchanged_with_podman(tmp_path: Path) -> None:
    def podman(*arguments: str, content: bytes = b"") -> bytes:
        storage = [f"--root={tmp_path}/podman", f"--runroot={run}", f"--tmpdir={run}/t"]
        command = ["podman", *storage, "--storage-driver=vfs", "--events-backend=none", *arguments]
        return subprocess.run(command, input=content, stdout=subprocess.PIPE, check=True).stdout

    policy = tmp_path / "policy.json"
    policy.write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
    image_store = ImageStore(tmp_path / "images")
    tags = ["example.com/my__app:1", "example.com/my__app:2", "example.com/base:1"]
    entries = docker_entries((tags[:2], LAYERS), (tags[2:], LAYERS[:1]))
    images = await load_archive(image_store, archive(entries))
    async with image_store.staging.temporary() as staging:
        selected = export.select(image_store.stored(), tags)
        files = await export.archive_files(image_store, staging, selected)
        saved = b"".join([it async for it in export.tar_stream(files)])
    with tempfile.TemporaryDirectory() as run:  # Podman limits the length of this path
        podman("load", "--quiet", f"--signature-policy={policy}", content=saved)
        several = podman("save", "--multi-image-archive", *tags)
        oci = podman("save", "--format=oci-archive", tags[2])
    assert await load_archive(image_store, several) == images
    # The conversion gives the image another ID, which may not take the tag in the first store.
    assert (await load_archive(ImageStore(tmp_path / "other"), oci))[0].names == images[1].names
