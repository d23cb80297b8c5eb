"""Hostile images, pulled from a real registry inside a throwaway root.

docs/security/defenses.md maps published advisories to these tests.
"""

import encodings
import errno
import os
import tarfile
import traceback
from collections.abc import Awaitable, Callable
from compression import zstd
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from cluster.formats.images.image import Image, ImageError
from cluster.images.store import ImageStore
from cluster.linux import syscalls
from deploy.demo.registry.packing import (
    Blob,
    Entry,
    Layer,
    archive,
    directory,
    layer,
    pack,
    symlink,
)
from deploy.demo.registry.server import Registry
from tests.support.prerequisites import IMAGES, requires
from tests.unit.images.layers import HONEST, TAR, compressed, hard_link, top_file

pytestmark = [requires(IMAGES), pytest.mark.usefixtures("canary")]

type Pull = Callable[..., Awaitable[Image]]


def names(top: str) -> set[str]:
    return {str(it.relative_to(top)) for it in Path(top).rglob("*")}


@pytest.fixture
def pull(image_store: ImageStore, registry: Registry) -> Pull:
    async def publish_and_pull(*layers: Layer) -> Image:
        registry.images["hostile/image:latest"] = image = pack(layers, {}, is_docker=False)
        registry.manifest("hostile/image", "latest")
        return await image_store.ensure(f"hostile/image@{image.index.digest}")

    return publish_and_pull


async def test_devices_and_links_to_them_are_not_created(pull: Pull) -> None:
    devices = [Entry("disk", kind=tarfile.BLKTYPE), Entry("whiteout", kind=tarfile.CHRTYPE)]
    links = [hard_link("link", "disk"), hard_link("second", "./link")]
    image = await pull(layer([*devices, *links, Entry("file")]))
    assert names(image.layers[0]) == {"file"}


@pytest.mark.promise("file-helpers")
async def test_unpacker_runs_no_code_from_the_image(pull: Pull) -> None:
    code = b"import os; os.write(1, b'0'); os._exit(0)\n"
    entries = [
        Entry(tarfile.__file__, b"# coding: x\n"),
        Entry(f"{encodings.__path__[0]}/x.py", code),
        Entry(traceback.__file__, code),
        Entry("overflow", pax={"mtime": str(10**30)}),
    ]
    with pytest.raises(ImageError, match="OverflowError"):
        await pull(layer(entries))


@pytest.mark.promise("file-helpers")
async def test_paths_and_links_stay_inside_the_layer(pull: Pull, canary: Path) -> None:
    lower = [symlink("absolute", "/"), symlink("relative", "../" * 20), symlink("s", str(canary))]
    upper = [
        hard_link("chmod", "s"),
        Entry("absolute/canary/.wh.file"),
        Entry("relative/canary/.wh..wh..opq"),
        *(Entry(f"{it}{canary}", b"inside") for it in ("", "../" * 20, "absolute", "relative")),
    ]
    image = await pull(layer(lower), layer(upper))
    assert top_file(image, "canary/file").read_text() == "inside"


@pytest.mark.promise("file-helpers")
async def test_upper_layer_cannot_modify_a_shared_layer(pull: Pull) -> None:
    image = await pull(compressed(HONEST), layer([hard_link("link", "file"), Entry("file", b"x")]))
    shared = Path(image.layers[1]) / "file"
    assert (shared.read_text(), shared.stat().st_mode & 0o777) == ("honest", 0o644)


async def test_overlay_and_security_attributes_are_dropped(pull: Pull) -> None:
    keys = ("trusted.overlay.redirect", "user.overlay.opaque", "security.ima")
    image = await pull(layer([replace(directory("file"), attributes=dict.fromkeys(keys, "y"))]))
    assert not {*keys} & {*os.listxattr(top_file(image))}


async def test_opaque_directory_keeps_only_its_own_layers_files(pull: Pull) -> None:
    upper = [Entry("a/b/new"), Entry("a/.wh..wh..opq")]
    image = await pull(layer([Entry("a/b/old")]), layer(upper))
    assert top_file(image, "a/b/new").is_file()
    assert top_file(image, "a/b/old").is_char_device()


@pytest.mark.promise("private-data-root")
async def test_store_is_closed_to_other_users(pull: Pull, image_store: ImageStore) -> None:
    await pull(layer([directory("..", 0o777), Entry("setuid", mode=0o4755)]))
    modes = {it.stat().st_mode & 0o077 for it in image_store.directory.iterdir()}
    assert modes == {0}


INVALID: dict[str, Callable[[], bytes]] = {
    "header is too large": lambda: archive([Entry("f", pax={"comment": "x" * 2**20})]),
    "trailer is too large": lambda: HONEST + bytes(17 * 2**20),
    "invalid tar header": lambda: HONEST[:1024] + b"x" * 512,
    "unexpected end of data": lambda: archive([Entry("f", pax={"size": "100000"})]),
    "invalid (size|offset|tar header)": lambda: archive([Entry("f", pax={"size": "-512"})]),
    "no space left": lambda: archive([Entry("f", pax={"size": str(2**30)})]),
    "invalid owner": lambda: archive([Entry("f", uid=2**32 - 1, mode=0o4755)]),
    "expected a UID and GID": lambda: archive([Entry("f", gid=2**32 - 1, mode=0o2755)]),
    "invalid tar type": lambda: archive([Entry("f", kind=b"Z")]),
    "expected a directory": lambda: archive([symlink(".", "/canary")]),
    "No such file": lambda: archive([hard_link("f", "/canary/file")]),
    "invalid path": lambda: archive([Entry("d/" * 50_000)]),
    "invalid whiteout": lambda: archive([Entry(".wh...")]),
}


@pytest.mark.promise("image-limits")
@pytest.mark.parametrize("reason", INVALID)
async def test_invalid_layer_is_rejected(pull: Pull, image_store: ImageStore, reason: str) -> None:
    with pytest.raises(ImageError, match=reason):
        await pull(compressed(INVALID[reason]()))
    assert not list(filter(Path.is_dir, (image_store.directory / "layers").iterdir()))
    assert image_store.drafts.count() == 0


async def test_empty_and_unterminated_archives_are_accepted(pull: Pull) -> None:
    image = await pull(compressed(b""), compressed(HONEST.rstrip(b"\0")))
    assert top_file(image).read_text() == "honest"


@pytest.mark.promise("image-limits")
async def test_layer_cannot_use_the_last_inodes(pull: Pull) -> None:
    syscalls.mount("none", "/", "", syscalls.MS_REMOUNT, "nr_inodes=4400")
    with pytest.raises(ImageError, match="no inodes left"):
        await pull(layer([Entry("d/" * 400 + "f")]))


@pytest.mark.promise("image-limits")
async def test_zstd_bomb_is_stopped_before_it_fills_the_disk(pull: Pull) -> None:
    syscalls.mount("none", "/", "", syscalls.MS_REMOUNT, "size=264m")
    content = archive([Entry("zeros", bytes(2**25))])
    with pytest.raises(ImageError, match=r"failed to store image .*no space left"):
        await pull(Layer(zstd.compress(content), Blob(content).digest, f"{TAR}+zstd"))


@pytest.mark.promise("image-digests")
@pytest.mark.parametrize("kind", ["", "+gzip", "+zstd"])
async def test_false_diff_id_is_rejected(pull: Pull, kind: str) -> None:
    honest = compressed(HONEST, kind)
    forged = replace(compressed(archive([Entry("file", b"forged")]), kind), diff_id=honest.diff_id)
    with pytest.raises(ImageError):
        await pull(forged)
    assert top_file(await pull(honest)).read_text() == "honest"
    with pytest.raises(ImageError, match="invalid diff ID"):
        await pull(forged)  # now it would get the files of the other image


async def test_layer_is_shared_between_compressions(pull: Pull) -> None:
    assert (await pull(compressed(HONEST))).layers == (await pull(compressed(HONEST, ""))).layers


@pytest.mark.promise("image-digests")
async def test_blob_that_differs_from_its_digest_is_rejected(
    image_store: ImageStore, registry: Registry
) -> None:
    registry.images["swapped/blob:1"] = image = pack([compressed(HONEST, "")], {}, is_docker=False)
    registry.manifest("swapped/blob", "1")
    registry.blobs[Blob(HONEST).digest] = Blob(HONEST.replace(b"honest", b"forged"))
    with pytest.raises(ImageError, match=r"(?i)digest"):
        await image_store.ensure(f"swapped/blob@{image.index.digest}")
    assert not image_store.blob(Blob(HONEST).digest).exists()


@pytest.mark.promise("image-limits")
async def test_repeated_opaque_markers_keep_the_layers_files(pull: Pull) -> None:
    files = [Entry(f"a/{number}") for number in range(100)]
    image = await pull(layer([*files, *[Entry("a/.wh..wh..opq")] * 100]))
    assert len(names(image.layers[0])) == 101


@pytest.mark.promise("image-limits")
async def test_download_is_stopped_when_disk_runs_low(pull: Pull) -> None:
    syscalls.mount("none", "/", "", syscalls.MS_REMOUNT, "size=258m")
    with pytest.raises(ImageError, match=r"failed to store image .*no space left"):
        await pull(compressed(bytes(4 * 2**20), ""))


@pytest.mark.promise("image-digests")
async def test_path_as_digest_is_rejected(
    image_store: ImageStore, registry: Registry, canary: Path
) -> None:
    image = pack([compressed(HONEST, "+zstd")], {}, is_docker=False)
    document = msgspec.json.decode(image.manifests[0].content)
    document["layers"][0]["digest"] = f"sha256:{'../' * 20}{canary}"
    forged = replace(image.manifests[0], content=msgspec.json.encode(document))
    registry.images["hostile/descriptor:1"] = replace(image, index=forged)
    with pytest.raises(ImageError, match="expected only sha256 digests"):
        await image_store.ensure("hostile/descriptor:1")


@pytest.mark.parametrize("failing", ["drafts/*/*", "layers/*.new", "images"])
async def test_image_is_not_used_unless_it_reaches_the_disk(
    pull: Pull, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    def sync(directory: str) -> None:
        if Path(directory).match(failing):
            raise OSError(errno.EIO, "failed to sync")

    monkeypatch.setattr(syscalls, "sync_file_system", sync)
    with pytest.raises(ImageError, match="failed to sync"):
        await pull(compressed(HONEST))
