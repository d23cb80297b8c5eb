"""Tests of load, save, push and the upload routes, with a real store and skopeo."""

import asyncio
import base64
import gzip
import json
import tarfile
from collections.abc import AsyncIterator
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from cluster.aio.task_group import TaskGroup
from cluster.api.engine.image_transfers import TRANSFERS_MAX, UPLOADS
from cluster.api.http.access import ROLE_HEADER
from cluster.formats.images.image import ImageError
from cluster.formats.images.layout import read_names_untrusted
from cluster.images.store import ImageStore
from deploy.demo.registry.packing import Blob, Entry, Layer, archive, symlink
from deploy.demo.registry.server import Registry
from tests.fakes.backend import MemoryBackend
from tests.support import live_files
from tests.support.image_archives import (
    config_of,
    docker_entries,
    leftovers,
    oci_entries,
    text_layer,
)
from tests.support.prerequisites import IMAGES, program, requires
from tests.unit.api.caller import ALICE, Caller
from tests.unit.polling import wait_until

pytestmark = requires(IMAGES)

BASE, TOP = text_layer("base"), text_layer("top")
WEB = docker_entries((["web:1"], [BASE]))


@pytest.fixture(autouse=True)
def _use_registry(backend: MemoryBackend, image_store: ImageStore) -> None:
    backend.images = image_store


async def messages(
    api: Caller, path: str, body: bytes = b"", headers: dict[str, str] | None = None
) -> list[Any]:
    async with api.client.post(path, data=BytesIO(body), headers=headers) as response:
        return [json.loads(line) for line in (await response.text()).splitlines()]


async def save(api: Caller, path: str) -> bytes:
    async with api.client.get(path) as response:
        assert response.status == 200
        return await response.read()


async def start_upload(api: Caller, *layers: Layer) -> str:
    configs = [base64.b64encode(config_of(layers).content).decode()]
    return f"{UPLOADS}/{(await api.post(UPLOADS, {'Configs': configs}, 201))['ID']}"


@requires(program("skopeo"))
async def test_images_are_loaded_saved_and_loaded_again(
    outside: Caller, image_store: ImageStore, tmp_path: Path
) -> None:
    entries = docker_entries((["web:1", "web:2"], [BASE, TOP]), ([], [BASE]))
    web, unnamed = config_of([BASE, TOP]).digest, config_of([BASE]).digest
    expected = ["Loaded image: web:1\n", "Loaded image: web:2\n", f"Loaded image ID: {unnamed}\n"]
    lines = await messages(outside, "/images/load", gzip.compress(archive(entries)))
    assert [it.get("status") or it["stream"] for it in lines] == ["Loading layer"] * 2 + expected
    assert (await outside.get(f"/images/{unnamed}/json"))["RepoDigests"] == []
    assert sorted((await outside.get(f"/images/{web}/json"))["LocalTags"]) == ["web:1", "web:2"]
    digests = (await outside.get("/images/web:1/json"))["RepoDigests"]
    assert "from an archive" in await outside.refused("GET", "/distribution/web:1/json", 409)
    await outside.post("/images/web:1/tag", expect=201, repo="web:1")
    pinned = (await outside.get("/distribution/web:1/json"))["Descriptor"]["digest"]
    assert digests == [f"web@{pinned}"]

    saved = await save(outside, f"/images/get?names=web&names={unnamed[7:19]}")
    (tmp_path / "one.tar").write_bytes(await save(outside, "/images/web:2/get"))
    for transport in ("docker-archive", "oci-archive"):
        source, target = f"{transport}:{tmp_path}/one.tar", f"dir:{tmp_path}/{transport}"
        skopeo = await asyncio.create_subprocess_exec(
            "skopeo", "--insecure-policy", "copy", "-q", source, target
        )
        assert await skopeo.wait() == 0
    assert await outside.delete(f"/images/{unnamed}") == [{"Deleted": unnamed}]
    await outside.delete(f"/images/{web}", force="1")
    assert leftovers(image_store) == []

    lines = await messages(outside, "/images/load?quiet=1", saved)
    assert sorted(it["stream"] for it in lines) == sorted(expected)
    assert (await outside.get("/images/web:1/json"))["RepoDigests"] == digests
    assert await outside.refused("GET", "/images/db/get", 404) == "No such image: db:latest"
    actions = [it.action for _, it in outside.events.after(0) if it.id == web]
    assert actions == ["load", "tag", "save", "save", "untag", "delete", "load"]


async def test_image_is_found_by_id_without_a_registry(
    outside: Caller, image_store: ImageStore, registry: Registry
) -> None:
    await messages(outside, "/images/load", archive(WEB))
    image = config_of([BASE]).digest
    registry.requests.clear()
    for name in (image, image[7:], image[7:19]):
        assert (await image_store.ensure(name)).id == image
    assert await image_store.restore(image[7:10])
    with pytest.raises(ImageError, match="No such image: 0123456789ab"):
        await image_store.ensure("0123456789ab")
    await outside.post("/swarm/init", {})
    created = await outside.post("/containers/create", {"Image": image[7:10], "Cmd": ["x"]}, 201)
    assert (await outside.get(f"/containers/{created['Id']}/json"))["Config"]["Image"] == image
    assert registry.requests == []
    assert (await image_store.ensure(image[7:10], is_restart=True)).id != image
    for name in (image, image[7:19]):
        assert "ambiguous" in await outside.refused("POST", "/images/web:1/tag", 400, repo=name)
        with pytest.raises(ImageError, match="ambiguous"):
            read_names_untrusted([name])


@pytest.mark.promise("image-limits")
async def test_rejected_archive_leaves_nothing_behind(
    canary: Path, outside: Caller, image_store: ImageStore
) -> None:
    forged = Layer(TOP.blob, text_layer("other").diff_id)
    oci = oci_entries("web:1", [BASE])
    cases = [
        ("truncated", archive(WEB)[:3000]),
        ("not a tar archive", b""),
        ("invalid path", archive([*WEB, Entry(f"../../../../../..{canary}", b"x")])),
        ("invalid path", archive([WEB[0], symlink(WEB[2].name, str(canary)), WEB[3]])),
        ("invalid path", archive([Entry("x", kind=tarfile.LNKTYPE, link=str(canary))])),
        ("is corrupt", archive([*oci[:-2], Entry(oci[-2].name, TOP.blob), oci[-1]])),
        ("is missing", archive([WEB[0], WEB[3]])),
        ("truncated", archive([Entry("x", pax={"size": str(2**30)})])),
        ("'linux/s390x'", archive(docker_entries((["web:1"], [BASE]), architecture="s390x"))),
        ("invalid diff ID", archive(docker_entries((["good:1"], [BASE]), (["bad:1"], [forged])))),
    ]
    for expected, content in cases:
        (error,) = await messages(outside, "/images/load?quiet=1", content)
        assert expected in error["message"]
        assert leftovers(image_store) == []


@pytest.mark.promise("image-limits")
@pytest.mark.parametrize("is_upload", [False, True])
async def test_interrupted_client_leaves_nothing_behind(
    outside: Caller, image_store: ImageStore, *, is_upload: bool
) -> None:
    async def body() -> AsyncIterator[bytes]:
        yield archive([Entry("big", bytes(2**21))])[: 2**20]
        await asyncio.Event().wait()

    # Starting an upload also writes a partial file, which must not trigger the interruption.
    upload = await start_upload(outside, BASE) if is_upload else None

    async def send() -> None:
        if upload:
            await outside.client.put(f"{upload}/blobs/{BASE.diff_id}", data=body())
        else:
            await outside.client.post("/images/load", data=body())

    async with asyncio.timeout(30), TaskGroup() as group:
        sending = group.create_task(send())
        await wait_until(lambda: live_files.matching(image_store.directory, "staging/*/*.part"))
        sending.cancel()
        await wait_until(lambda: not leftovers(image_store))


async def test_upload_is_deleted_after_an_invalid_request(
    outside: Caller, image_store: ImageStore
) -> None:
    path = await start_upload(outside, BASE)
    blob = f"{path}/blobs/{Blob(BASE.blob).digest}"
    assert "its content has digest" in await outside.refused("PUT", blob, 400, "other")
    await outside.refused("PUT", blob, 404, "other")
    await outside.refused("DELETE", f"{UPLOADS}/..%2Fblobs", 404)
    for digest, message in (("", "is missing"), ("sha256:../../lock", "invalid digest")):
        body = {"Images": [{"ID": config_of([BASE]).digest}], "Layers": {BASE.diff_id: digest}}
        commit = f"{await start_upload(outside, BASE)}/commit"
        assert message in await outside.refused("POST", commit, 400, body)
    assert leftovers(image_store) == []

    for _ in range(TRANSFERS_MAX):
        image_store.staging.create()
    assert "too many" in await outside.refused("POST", "/images/load", 503)


async def test_image_is_pushed_with_its_digest_only_with_credentials(
    outside: Caller, image_store: ImageStore, registry: Registry
) -> None:
    name = f"{registry.address}/private/pushed"
    await messages(outside, "/images/load", archive(docker_entries(([f"{name}:1"], [BASE, TOP]))))
    path = f"/images/{name}/push"
    assert "push access denied" in (await messages(outside, f"{path}?tag=1"))[-1]["error"]
    assert "does not exist locally" in await outside.refused("POST", path, 404, tag="2")

    lines = await messages(outside, path, headers=ALICE)
    manifest = registry.pushed["private/pushed:1"]
    assert lines[0] == {"status": f"The push refers to repository [{name}]"}
    assert {"Preparing", "Pushing", "Pushed"} <= {it.get("status") for it in lines}
    assert lines[-2] == {"status": f"1: digest: {manifest.digest} size: {len(manifest.content)}"}
    shown = await outside.get(f"/images/{name}:1/json")
    assert shown["RepoDigests"] == [f"{name}@{lines[-1]['aux']['Digest']}"]
    assert image_store.staging.count() == 0

    await outside.delete(f"/images/{name}:1")
    pulled = await image_store.ensure(f"{name}:1", ALICE["X-Registry-Auth"])
    assert pulled.id == shown["Id"]


async def test_read_only_user_cannot_transfer_images(outside: Caller) -> None:
    saves = ("GET /images/get", "GET /images/a/get", "GET /images/a/json/get")
    for request in (*saves, "POST /images/load", "POST /images/a/push", f"POST {UPLOADS}"):
        method, path = request.split()
        async with outside.client.request(method, path, headers={ROLE_HEADER: "read-only"}) as it:
            assert it.status == 403
