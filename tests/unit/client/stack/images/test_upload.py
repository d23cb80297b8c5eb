"""The incremental upload, and `hivewire image load`, `save` and `push`."""

import asyncio
import gzip
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.api.local_images.tags import sync_tags
from cluster.client.connection.api import Client
from cluster.client.stack.images import upload as upload_module
from cluster.client.stack.images.upload import Uploaded, upload_images
from cluster.images.store import ImageStore
from cluster.model.local_image import ImageCopies
from cluster.state.changes import SetImageCopies, SetImageTag
from deploy.demo.registry.images import base
from deploy.demo.registry.packing import Entry, archive
from deploy.demo.registry.server import Registry
from tests.support.archive_variants import NAME, TEXT, variants
from tests.support.image_archives import docker_entries, leftovers, oci_entries, text_layer
from tests.support.prerequisites import IMAGES, requires
from tests.unit.client.conftest import Shell

pytestmark = requires(IMAGES)

BASE, TOP = text_layer("base"), text_layer("top")


@pytest.fixture(autouse=True)
def _use_registry(outside: Shell, image_store: ImageStore) -> None:
    outside.backend.images = image_store


async def upload(shell: Shell, source: Path) -> Uploaded:
    daemon = Client(f"unix://{shell.socket}")
    (uploaded,) = await asyncio.to_thread(upload_images, daemon, source, ["shop-web"])
    return uploaded


def write_layout(directory: Path, entries: Sequence[Entry]) -> Path:
    (directory / "blobs/sha256").mkdir(parents=True)
    for entry in entries:
        (directory / entry.name).write_bytes(entry.content)
    return directory


async def test_only_missing_layers_are_sent_however_they_are_compressed(
    outside: Shell, image_store: ImageStore, tmp_path: Path
) -> None:
    await image_store.ensure("nginx:1.27")  # its base layer is compressed with gzip
    plain = tmp_path / "plain.tar"
    plain.write_bytes(archive(docker_entries(([], [base(), TOP]))))
    first = await upload(outside, plain)
    assert (first.names, first.sent) == (("shop-web:latest",), (TOP.diff_id,))

    again = await upload(outside, plain)
    assert (again.sent, again.sent_bytes, again.digest) == ((), 0, first.digest)

    changed = text_layer("changed")
    second = await upload(outside, write_layout(tmp_path / "gzip", oci_entries("", [TOP, changed])))
    assert second.sent == (changed.diff_id,)
    image = await image_store.ensure(f"shop-web:latest@{second.digest}")
    assert (Path(image.layers[0]) / "file").read_text() == "changed"
    assert image_store.staging.count() == 0


async def test_image_that_other_nodes_keep_is_not_given_a_new_digest(
    outside: Shell, tmp_path: Path
) -> None:
    await outside.run("swarm", "init")
    backend, source = outside.backend, tmp_path / "web.tar"
    source.write_bytes(archive(docker_entries(([], [BASE]))))
    own = (await upload(outside, source)).digest
    ((name, tag),) = backend.snapshot().image_tags.items()
    other = replace(tag, digest=BASE.diff_id)  # the same image, compressed differently
    copies = ImageCopies(f"{name}@{other.digest}", (tag.node,), (tag.node,))
    await backend.propose([SetImageTag(name, other), SetImageCopies(other.digest, copies)])
    assert (await upload(outside, source)).digest == other.digest
    await sync_tags(backend)
    assert backend.snapshot().image_tags[name] == other

    await backend.propose([SetImageCopies(other.digest, replace(copies, confirmed=()))])
    assert (await upload(outside, source)).digest == own


async def test_image_commands_load_save_tag_and_push(
    outside: Shell, registry: Registry, tmp_path: Path
) -> None:
    layout = write_layout(tmp_path / "layout", oci_entries("shop/web:1", [BASE, TOP]))
    loaded = await outside.run("image", "load", "-i", str(layout))
    assert loaded.startswith(f"{BASE.diff_id[7:19]}: Uploaded ")
    assert loaded.endswith("Loaded image: shop/web:1\n")

    saved = tmp_path / "saved.tar"
    await outside.run("image", "save", "shop/web", "-o", str(saved))
    await outside.run("image", "save", "missing", "-o", str(saved), code=1)
    saved.write_bytes(gzip.compress(saved.read_bytes()))
    again = await outside.run("image", "load", "-i", str(saved), "-t", "copy")
    assert again.count("Layer already exists") == 2
    assert again.endswith("Loaded image: copy:latest\n")

    await outside.run("image", "tag", "copy", f"{registry.address}/copy")
    pushed = await outside.run("image", "push", f"{registry.address}/copy")
    assert f"latest: digest: {registry.pushed['copy:latest'].digest} size: " in pushed


async def test_load_reports_damaged_source_and_leaves_nothing_behind(
    outside: Shell, image_store: ImageStore, tmp_path: Path
) -> None:
    *entries, top, index = oci_entries("web:1", [BASE, TOP])
    layout = write_layout(tmp_path / "layout", [*entries, Entry(top.name, BASE.blob), index])
    assert "is corrupt" in await outside.run("image", "load", "-i", str(layout), code=1)
    assert "invalid image archive" in await outside.run("image", "load", code=1, stdin="text")
    (tmp_path / "cut.tar").write_bytes(archive(entries)[:700])
    assert "truncated" in await outside.run("image", "load", "-i", f"{tmp_path}/cut.tar", code=1)
    assert leftovers(image_store) == []


async def load_with(client: str, shell: Shell, source: Path) -> None:
    """Load an archive as `hivewire` does, or as `docker` does, which leaves it to the node."""
    if client == "hivewire":
        await shell.run("image", "load", "-i", str(source))
    else:
        daemon = Client(f"unix://{shell.socket}")
        content = await asyncio.to_thread(source.read_bytes)
        length = {"Content-Length": str(len(content))}
        await asyncio.to_thread(
            daemon.request, "POST", "/images/load?quiet=1", body=iter([content]), headers=length
        )


@pytest.mark.parametrize("client", ["hivewire", "docker"])
@pytest.mark.parametrize("variant", ["OCI archive in zstd", "layer in xz"])
async def test_archive_that_docker_loads_is_loaded(
    client: str, variant: str, outside: Shell, image_store: ImageStore, tmp_path: Path
) -> None:
    (tmp_path / "archive").write_bytes(variants()[variant])
    await load_with(client, outside, tmp_path / "archive")
    (stored,) = image_store.stored()
    assert [it.familiar() for it in stored.tags] == [NAME]
    assert (Path(image_store.find(NAME).layers[0]) / "file").read_text() == TEXT
    # A node of the previous release, or a registry, takes neither xz nor bzip2.
    manifest = image_store.read_blob(stored.names[0].manifest)
    assert b".tar+zstd" in manifest


@pytest.mark.parametrize(
    ("client", "is_by_digest"), [("hivewire", True), ("hivewire", False), ("docker", True)]
)
async def test_saved_image_keeps_its_digest_on_a_node_with_other_blobs(
    client: str, outside: Shell, image_store: ImageStore, tmp_path: Path, *, is_by_digest: bool
) -> None:
    await outside.run("swarm", "init")
    source, saved = tmp_path / "source.tar", tmp_path / "saved.tar"
    source.write_bytes(archive(oci_entries("", [BASE, TOP])))
    first = await upload(outside, source)
    pinned = f"shop-web@{first.digest}"
    await outside.run("image", "save", pinned if is_by_digest else "shop-web", "-o", str(saved))
    await outside.run("image", "rm", "--force", first.id)

    layers = [replace(it, blob=gzip.decompress(it.blob)) for it in (BASE, TOP)]
    source.write_bytes(archive(oci_entries("", layers)))
    other = await upload(outside, source)
    assert (other.id, other.digest != first.digest) == (first.id, True)

    await load_with(client, outside, saved)
    assert (await image_store.restore(pinned)).digest == first.digest
    assert image_store.find("shop-web").digest == (other if is_by_digest else first).digest
    resolved = await asyncio.to_thread(
        Client(f"unix://{outside.socket}").get, f"/distribution/{pinned}/json"
    )
    assert resolved.text("Descriptor.digest") == first.digest


async def test_every_step_of_an_upload_is_shown_on_a_terminal(
    outside: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    frames = []
    monkeypatch.setattr(upload_module, "progress_display", lambda **_: nullcontext(frames.append))
    monkeypatch.setattr(upload_module, "REDRAW_S", -1)
    (tmp_path / "web.tgz").write_bytes(gzip.compress(archive(docker_entries(([], [BASE])))))
    await upload(outside, tmp_path / "web.tgz")
    steps = dict.fromkeys(bar[3].split()[0] for frame in frames for bar in frame)
    assert " ".join(steps) == (
        "Reading Sending Waiting Compressing Uploading Uploaded Verifying Stored"
    )
