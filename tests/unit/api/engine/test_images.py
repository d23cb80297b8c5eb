"""Tests of `/images` and `/system/df`, against a registry on the loopback interface."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.images.store import ImageStore
from deploy.demo.registry.images import image_of
from deploy.demo.registry.server import Registry
from tests.fakes.backend import MemoryBackend
from tests.support.prerequisites import IMAGES, requires
from tests.unit.api.caller import ALICE, Caller, filters

pytestmark = requires(IMAGES)


@pytest.fixture(autouse=True)
def _use_registry(backend: MemoryBackend, image_store: ImageStore) -> None:
    backend.images = image_store


async def pull(api: Caller, headers: dict[str, str] | None = None, **query: str) -> list[Any]:
    """Pull an image and return the decoded progress messages."""
    async with api.client.post("/images/create", params=query, headers=headers) as response:
        text = await response.text()
        assert response.status == 200, text
        assert response.content_type == "application/json"
        return [json.loads(line) for line in text.splitlines()]


async def tags(api: Caller, **given: list[str]) -> list[str]:
    images = await api.get("/images/json", filters=filters(**given))
    return sorted(tag for image in images for tag in image["RepoTags"])


async def test_image_is_pulled_tagged_and_removed(outside: Caller) -> None:
    lines = await pull(outside, fromImage="nginx", tag="1.27")
    assert lines[0] == {"status": "Pulling from library/nginx", "id": "1.27"}
    assert len([it for it in lines if it["status"] == "Pull complete"]) == 2
    assert lines[-1] == {"status": "Status: Downloaded newer image for nginx:1.27"}
    again = await pull(outside, fromImage="nginx", tag="1.27")
    assert again[-1] == {"status": "Status: Image is up to date for nginx:1.27"}

    (listed,) = await outside.get("/images/json")
    shown = await outside.get("/images/nginx:1.27/json")
    assert listed["RepoTags"] == shown["RepoTags"] == ["nginx:1.27"]
    assert lines[-2] == {"status": f"Digest: {listed['RepoDigests'][0].partition('@')[2]}"}
    assert listed["Size"] == shown["Size"] > 100_000
    assert shown["Config"]["Cmd"] == ["serve", "80"]
    assert shown["Config"]["ExposedPorts"] == {"80/tcp": {}}
    assert shown["Architecture"] == "amd64"
    assert await outside.get(f"/images/{listed['Id'][7:19]}/json") == shown

    await outside.post("/images/nginx:1.27/tag", expect=201, repo="shop/web", tag="v1")
    assert await tags(outside) == ["nginx:1.27", "shop/web:v1"]
    assert await tags(outside, reference=["shop/*"]) == ["nginx:1.27", "shop/web:v1"]
    assert await tags(outside, reference=["redis"]) == []
    assert await outside.delete("/images/shop/web:v1") == [{"Untagged": "shop/web:v1"}]
    removed = await outside.delete("/images/nginx:1.27")
    assert removed[-1] == {"Deleted": listed["Id"]}
    assert await outside.get("/images/json") == []
    assert await outside.refused("GET", "/images/nginx/json", 404) == "No such image: nginx:latest"
    await outside.refused("DELETE", "/images/nginx", 404)


async def test_pull_is_rejected_for_missing_denied_or_unsupported_images(
    outside: Caller, registry: Registry
) -> None:
    async def refusal(status: int, **query: str) -> str:
        return await outside.refused("POST", "/images/create", status, **query)

    assert "manifest unknown" in await refusal(404, fromImage="missing/x", tag="latest")
    private = f"{registry.address}/private/x"
    assert "pull access denied" in await refusal(404, fromImage=private, tag="latest")
    assert "specify a tag" in await refusal(501, fromImage="nginx")
    assert "linux/amd64" in await refusal(501, fromImage="nginx:1", platform="linux/s390x")
    assert "not supported" in await refusal(501, fromSrc="-")
    await refusal(400, fromImage="Nginx", tag="1")
    assert (await pull(outside, ALICE, fromImage=private, tag="latest"))[-1]["status"]


async def test_pull_reports_error_in_stream_when_layer_is_missing(
    outside: Caller, registry: Registry
) -> None:
    image = image_of("broken", "half")
    assert image is not None
    registry.images["library/broken:half"] = replace(image, blobs=image.blobs[:-1])
    lines = await pull(outside, fromImage="broken", tag="half")
    assert "blob unknown" in lines[-1]["error"]
    assert lines[-1]["errorDetail"]["message"] == lines[-1]["error"]


async def test_prune_and_disk_usage_respect_images_in_use(
    outside: Caller, backend: MemoryBackend, tmp_path: Path
) -> None:
    for name in ("nginx", "redis"):
        await pull(outside, fromImage=name, tag="1")
    used = backend.images.find("nginx:1")
    assert used is not None
    (tmp_path / "task1").write_bytes(msgspec.json.encode(used))
    await backend.images.hold("task1", used, tmp_path / "task1")

    usage = await outside.get("/system/df")
    assert {it["RepoTags"][0]: it["Containers"] for it in usage["Images"]} == {
        "nginx:1": 1, "redis:1": 0,
    }  # fmt: skip
    assert usage["LayersSize"] < sum(it["Size"] for it in usage["Images"]), "the base is shared"
    assert "is using its referenced image" in await outside.refused(
        "DELETE", "/images/nginx:1", 409
    )
    assert "cannot be forced" in await outside.refused("DELETE", f"/images/{used.id}", 409)

    assert (await outside.post("/images/prune"))["ImagesDeleted"] is None, "both have a tag"
    recent = filters(dangling=["false"], until=["1h30m"])
    assert (await outside.post("/images/prune", filters=recent))["SpaceReclaimed"] == 0
    given = filters(dangling=["false"], until=["2024-02-01T00:00:00Z"])
    pruned = await outside.post("/images/prune", filters=given)
    assert {"Untagged": "redis:1"} in pruned["ImagesDeleted"]
    assert pruned["SpaceReclaimed"] > 0
    assert await tags(outside) == ["nginx:1"]


async def test_history_lists_layers_newest_first(outside: Caller) -> None:
    await pull(outside, fromImage="nginx", tag="1")
    last, first = await outside.get("/images/nginx:1/history")
    assert (first["Id"], last["Tags"]) == ("<missing>", ["nginx:1"])
    assert last["CreatedBy"] == "layer 1"
    assert first["Size"] > last["Size"] > 0
