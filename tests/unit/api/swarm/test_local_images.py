"""Services whose images were loaded on a manager."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from cluster.api.admission.service_changes import update_change
from cluster.api.local_images.tags import publish_pull, tag_changes
from cluster.api.server import serve
from cluster.client.connection.api import Client
from cluster.client.provision import drain
from cluster.control.image_copies import decide
from cluster.formats.images.reference import parse_reference
from cluster.model.ids import NodeId
from cluster.model.local_image import RESERVED_TAGS_MAX, ImageCopies, ImageTag
from cluster.model.node import NodeState, Role
from cluster.model.service import Platform
from cluster.state.changes import PutNode, SetImageCopies, SetImageTag, SetNodeState
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.api.caller import Caller, container, update

NAME = "docker.io/library/web:1"
OLD, NEW = (f"sha256:{digit * 64}" for digit in "12")
LOADER = NodeId("m2")


def tag(digest: str) -> ImageTag:
    return ImageTag(digest, LOADER, Platform("linux", "arm64"))


async def deploy(api: Caller, image: str) -> dict[str, Any]:
    """Create or update the service `web`, and return it."""
    body = container(Image=image)
    if services := await api.get("/services"):
        await api.post("/services/web/update", body, version=str(services[0]["Version"]["Index"]))
    else:
        await api.post("/services/create", body, expect=201)
    return dict(await api.get("/services/web"))


def image_of(service: dict[str, Any]) -> str:
    return str(service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"])


async def test_tag_from_another_manager_is_pinned_for_every_client(
    api: Caller, backend: MemoryBackend
) -> None:
    await backend.propose([SetImageTag(NAME, tag(OLD))])
    assert (await api.get("/distribution/web:1/json"))["Descriptor"]["digest"] == OLD
    created = await deploy(api, "web:1")
    assert image_of(created) == f"web:1@{OLD}"
    platforms = created["Spec"]["TaskTemplate"]["Placement"]["Platforms"]
    assert platforms == [{"Architecture": "arm64", "OS": "linux"}]
    for image in ("web:1", NAME, f"web:1@{OLD}"):
        assert (await deploy(api, image))["Spec"] == created["Spec"]

    await backend.propose([SetImageTag(NAME, tag(NEW))])
    assert (await deploy(api, f"web:1@{OLD}"))["Spec"] == created["Spec"]
    copies = (await deploy(api, "web:1"))["ImageCopies"]
    assert [it["Image"] for it in copies] == [f"web:1@{NEW}", f"web:1@{OLD}"]


async def test_name_stays_local_while_in_use_unless_it_is_pulled(
    api: Caller, backend: MemoryBackend
) -> None:
    await backend.propose([SetImageTag(NAME, tag(OLD))])
    await deploy(api, "web:1")
    await api.post("/images/create", expect=409, fromImage="web", tag="1")
    assert list(tag_changes(backend.snapshot(), LOADER, {})) == []
    await backend.propose([SetImageTag(NAME, None)])
    assert image_of(await deploy(api, "web:1")) == f"web:1@{OLD}"

    await backend.propose([SetImageTag(NAME, tag(OLD))])
    await backend.propose(list(tag_changes(backend.snapshot(), LOADER, {NAME: tag("")})))
    assert image_of(await deploy(api, "web:1")) == "web:1"


async def test_older_tag_of_another_manager_does_not_replace_the_recorded_one(
    api: Caller, backend: MemoryBackend
) -> None:
    other = NodeId("m3")
    stale = list(tag_changes(backend.snapshot(), other, {NAME: ImageTag(OLD, other)}))
    await backend.propose([SetImageTag(NAME, tag(NEW)), *stale])
    assert list(tag_changes(backend.snapshot(), other, {NAME: ImageTag(OLD, other)})) == []
    assert image_of(await deploy(api, "web:1")) == f"web:1@{NEW}"


async def test_stale_tag_does_not_return_after_the_name_was_pulled(
    api: Caller, backend: MemoryBackend
) -> None:
    await backend.propose([SetImageTag(NAME, tag(""))])
    # The pulled image has expired on its manager, which has also left the cluster.
    assert list(tag_changes(backend.snapshot(), LOADER, {})) == []
    assert decide(backend.snapshot(), {}, ()) == []
    assert image_of(await deploy(api, "web:1")) == "web:1"


@pytest.mark.promise("pinned-image")
@pytest.mark.parametrize("cause", ["image-removed", "manager-removed"])
async def test_forgotten_tag_does_not_reach_a_registry(
    api: Caller, backend: MemoryBackend, cause: str
) -> None:
    await backend.propose([SetImageTag(NAME, tag(OLD))])
    before = backend.snapshot()
    is_removed = cause == "image-removed"
    changes = tag_changes(before, LOADER, {}) if is_removed else decide(before, {}, ())
    await backend.propose(list(changes))
    assert not [*tag_changes(backend.snapshot(), LOADER, {}), *decide(backend.snapshot(), {}, ())]
    assert "has been removed" in await api.refused("GET", "/distribution/web:1/json", 409)
    error = await api.refused("POST", "/services/create", 409, container(Image="web:1"))
    assert "`hivewire image pull web:1`" in error

    await publish_pull(backend, parse_reference(NAME))
    assert image_of(await deploy(api, "web:1")) == "web:1"


async def test_reserved_tag_is_loaded_again(api: Caller, backend: MemoryBackend) -> None:
    await backend.propose([SetImageTag(NAME, ImageTag("", LOADER, is_reserved=True))])
    await backend.propose(list(tag_changes(backend.snapshot(), LOADER, {NAME: tag(NEW)})))
    assert image_of(await deploy(api, "web:1")) == f"web:1@{NEW}"


@pytest.mark.usefixtures("api")
async def test_reserved_tags_are_limited(backend: MemoryBackend) -> None:
    reserved = ImageTag("", LOADER, is_reserved=True)
    await backend.propose([SetImageTag(f"web:{n}", reserved) for n in range(RESERVED_TAGS_MAX + 1)])
    assert decide(backend.snapshot(), {}, ()) == [SetImageTag("web:0", None, replaces="")]


async def keep_image_on(backend: MemoryBackend, *nodes: NodeId) -> None:
    copies = ImageCopies(f"web:1@{OLD}", tuple(backend.snapshot().nodes), nodes)
    await backend.commit([SetImageCopies(OLD, copies)])


async def deploy_with_one_copy(api: Caller, backend: MemoryBackend) -> None:
    await backend.propose([SetImageTag(NAME, tag(OLD))])
    await deploy(api, "web:1")
    await backend.commit([PutNode(make_node(LOADER, "loader", Role.WORKER, 2))])
    await keep_image_on(backend, LOADER)


async def test_node_with_the_only_copy_is_not_removed(api: Caller, backend: MemoryBackend) -> None:
    await deploy_with_one_copy(api, backend)
    await backend.commit([SetNodeState(LOADER, NodeState.DOWN, "", backend.now())])
    assert "only copy of the images web:1" in await api.refused("DELETE", "/nodes/loader", 400)
    await keep_image_on(backend, *backend.snapshot().nodes)
    await api.delete("/nodes/loader")


async def test_last_copy_is_kept_when_both_holders_are_removed_at_once(
    api: Caller, backend: MemoryBackend
) -> None:
    await deploy_with_one_copy(api, backend)
    other = make_node(NodeId("d" * 25), "other", Role.WORKER, 3)
    await backend.commit([PutNode(other)])
    await keep_image_on(backend, LOADER, other.id)
    await backend.commit([SetNodeState(it, NodeState.DOWN, "") for it in (LOADER, other.id)])
    await api.delete("/nodes/other")
    assert "only copy of the images web:1" in await api.refused("DELETE", "/nodes/loader", 400)


async def test_machine_rm_waits_for_another_copy(
    api: Caller, backend: MemoryBackend, tmp_path: Path
) -> None:
    await deploy_with_one_copy(api, backend)
    down = make_node(NodeId("d" * 25), "down", Role.WORKER, 3)
    await backend.commit([PutNode(down), SetNodeState(down.id, NodeState.DOWN, "", backend.now())])
    daemon = Client(f"unix://{tmp_path}/m.sock")
    async with serve(backend, tmp_path / "m.sock"):
        assert "image web:1" in await asyncio.to_thread(drain.obstacle, daemon, LOADER)
        await keep_image_on(backend, LOADER, down.id)
        assert "image web:1" in await asyncio.to_thread(drain.obstacle, daemon, LOADER)
        await keep_image_on(backend, *backend.snapshot().nodes)
        assert not await asyncio.to_thread(drain.obstacle, daemon, LOADER)


@pytest.mark.usefixtures("api")
async def test_machine_rm_waits_for_an_image_that_no_service_uses(
    backend: MemoryBackend, tmp_path: Path
) -> None:
    await backend.commit([PutNode(make_node(LOADER, "loader", Role.WORKER, 2))])
    await keep_image_on(backend, LOADER)  # as for a stack's earlier release
    daemon = Client(f"unix://{tmp_path}/m.sock")
    async with serve(backend, tmp_path / "m.sock"):
        assert "image web:1" in await asyncio.to_thread(drain.obstacle, daemon, LOADER)
        await keep_image_on(backend, *backend.snapshot().nodes)
        assert not await asyncio.to_thread(drain.obstacle, daemon, LOADER)


DATA = [{"Type": "volume", "Source": "data", "Target": "/data"}]
GLOBAL: dict[str, object] = {"Mode": {"Global": {}}}


@pytest.mark.parametrize(
    ("before", "is_switched"),
    [
        (container(Image="web:1", Mounts=DATA), False),
        (container(Image="web:0", Mounts=DATA), True),
        (container(Image="web:1", Mounts=DATA) | GLOBAL, True),
        (container(Image="web:1"), True),
    ],
)
async def test_update_switches_to_an_upload_unless_replicas_with_data_keep_their_tag(
    api: Caller, backend: MemoryBackend, before: dict[str, object], *, is_switched: bool
) -> None:
    await api.post("/services/create", before, 201)
    await backend.propose([SetImageTag(NAME, tag(OLD))])
    await update(api, before | container(Image="web:1", Mounts=DATA))
    assert image_of(await api.get("/services/web")) == (f"web:1@{OLD}" if is_switched else "web:1")


async def test_uploaded_image_of_a_service_with_data_stays_local_in_an_update(
    api: Caller, backend: MemoryBackend
) -> None:
    await backend.propose([SetImageTag(NAME, tag(OLD))])
    await api.post("/services/create", container(Image="web:1", Mounts=DATA), 201)
    await update(api, (await api.get("/services/web"))["Spec"])
    (service,) = backend.snapshot().services.values()
    assert service.spec.task.is_image_local


async def test_update_finds_an_upload_that_only_this_managers_store_knows(
    api: Caller, backend: MemoryBackend
) -> None:
    await deploy(api, "web:0")
    snapshot = backend.snapshot()
    (service,) = snapshot.services.values()
    for images, expected in ((None, "web:1"), ({parse_reference(NAME): tag(OLD)}, f"web:1@{OLD}")):
        change = update_change(service, container(Image="web:1"), snapshot, 0.0, images=images)
        assert change.service.spec.task.image == expected
