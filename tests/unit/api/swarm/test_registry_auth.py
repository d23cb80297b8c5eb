"""Handling of `X-Registry-Auth` credentials in `service create` and `service update`."""

import json
from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request

from cluster.api.swarm.registries import registry_auth
from cluster.formats.images.reference import parse_reference
from cluster.images.registry import AUTH_CHARS_MAX
from cluster.images.store import ImageStore
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import ServiceId
from cluster.model.label_names import JOB_OF_LABEL
from deploy.demo.registry import server
from deploy.demo.registry.server import PASSWORD, USER
from tests.fakes.backend import MemoryBackend
from tests.support.overtaking import overtaken
from tests.support.prerequisites import IMAGES, requires
from tests.unit.api.caller import (
    ALICE,
    SERIAL_JOB,
    Caller,
    auth,
    call_with,
    container,
    service_spec,
)


async def create(api: Caller, headers: dict[str, str]) -> str:
    status, answer = await call_with(api, "POST", "/services/create", headers, service_spec())
    assert status == 201
    return str(answer["ID"])


async def update(
    api: Caller, service: str, headers: dict[str, str], query: str = ""
) -> tuple[int, Any]:
    version = (await api.get(f"/services/{service}"))["Version"]["Index"]
    path = f"/services/{service}/update?version={version}{query}"
    return await call_with(api, "POST", path, headers, service_spec())


async def test_credentials_are_stored_hidden_and_kept_across_updates(
    api: Caller, backend: MemoryBackend
) -> None:
    def kept() -> str:
        return backend.snapshot().services[ServiceId(service)].spec.task.registry_auth

    service = await create(api, ALICE)
    assert kept() == ALICE["X-Registry-Auth"]
    tasks = {task["ID"] for task in await api.get("/tasks")}
    shown = json.dumps([await api.get(f"/services/{service}"), await api.get("/tasks")])
    assert ALICE["X-Registry-Auth"] not in shown
    assert PASSWORD not in shown

    assert (await update(api, service, {}))[0] == 200
    assert kept() == ALICE["X-Registry-Auth"], "an update without credentials keeps them"
    bob = auth(username="bob", password=USER)
    assert (await update(api, service, bob))[0] == 200
    assert kept() == bob["X-Registry-Auth"]
    assert (await update(api, service, {}, "&registryAuthFrom=previous-spec"))[0] == 200
    assert kept() == ALICE["X-Registry-Auth"]
    assert {task["ID"] for task in await api.get("/tasks")} == tasks, (
        "new credentials restart no task"
    )

    assert (await update(api, service, {}, "&registryAuthFrom=x"))[0] == 400
    assert (await update(api, service, {"X-Registry-Auth": "bm8="}))[0] == 400


async def test_anonymous_credentials_are_not_stored(api: Caller, backend: MemoryBackend) -> None:
    for nobody in (auth(), {"X-Registry-Auth": "bnVsbA=="}):
        service = await create(api, nobody)
        assert not backend.snapshot().services[ServiceId(service)].spec.task.registry_auth
        await api.delete(f"/services/{service}")


async def test_login_is_dropped_when_image_moves_to_another_registry(
    api: Caller, backend: MemoryBackend
) -> None:
    service = await create(api, {})

    async def login_after(image: str, headers: dict[str, str]) -> str:
        version = (await api.get(f"/services/{service}"))["Version"]["Index"]
        path = f"/services/{service}/update?version={version}"
        assert (await call_with(api, "POST", path, headers, container(Image=image)))[0] == 200
        return backend.snapshot().services[ServiceId(service)].spec.task.registry_auth

    assert await login_after("one.example/a", ALICE)
    assert await login_after("one.example/b", {})
    assert not await login_after("other.example/b", {})


async def test_tag_with_a_login_gets_a_warning(api: Caller) -> None:
    body = container(Image="one.example/a")
    _, answer = await call_with(api, "POST", "/services/create", ALICE, body)
    assert "has no digest" in str(answer["Warnings"])


def test_only_headers_with_credentials_must_be_short() -> None:
    """Without a login, dockerode sends a service's whole spec in the header."""
    spec = {"Name": "web", "Env": "x" * AUTH_CHARS_MAX}
    assert registry_auth(make_mocked_request("POST", "/", auth(**spec))) == ""
    with pytest.raises(InvalidArgumentError, match="too long"):
        registry_auth(make_mocked_request("POST", "/", auth(username=USER, **spec)))


@pytest.mark.promise("image-access")
@requires(IMAGES)
async def test_private_image_is_granted_only_with_an_accepted_login(
    api: Caller,
    backend: MemoryBackend,
    image_store: ImageStore,
    registry: server.Registry,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def deploy(name: str, image: str, headers: dict[str, str]) -> int:
        body = {**container(Image=image), "Name": name}
        return (await call_with(api, "POST", "/services/create", headers, body))[0]

    async def pinned(path: str) -> str:
        name = parse_reference(f"{registry.address}/{path}")
        digest = await image_store.registry.digest(name, ALICE["X-Registry-Auth"])
        return f"{name.repository}@{digest}"

    backend.images = image_store
    private, public = await pinned("private/api:1"), await pinned("shop/web:2")
    wrong = auth(username="bob", password=USER)
    assert await deploy("early", private, wrong) == 201
    assert await deploy("web", private, ALICE) == 201
    assert await deploy("public", public, ALICE) == 201
    monkeypatch.setattr(server, "PASSWORD", "changed")

    assert await deploy("thief", private, {}) == 403
    assert await deploy("thief", private, wrong) == 403
    assert await deploy("thief", private.replace(registry.address, "127.0.0.1:1"), ALICE) == 403
    assert await deploy("job", private, ALICE) == 201
    services = {it.spec.name: it for it in backend.snapshot().services.values()}
    assert {name for name, it in services.items() if it.granted_images} == {"web", "job"}

    assert (await update(api, services["web"].id, {}))[0] == 200
    assert backend.snapshot().services[services["web"].id].granted_images == (private,)


@requires(IMAGES)
async def test_another_registry_vouches_for_a_private_image_only_with_its_manifest(
    api: Caller, backend: MemoryBackend, image_store: ImageStore, registry: server.Registry
) -> None:
    backend.images = image_store
    name = parse_reference(f"{registry.address}/private/api:1")
    digest = (await image_store.registry.describe(name, ALICE["X-Registry-Auth"])).digest
    owner = container(Image=f"{name.repository}@{digest}")
    assert (await call_with(api, "POST", "/services/create", ALICE, owner))[0] == 201
    with server.running_registry() as other:
        other.faults = [server.Fault("HEAD .*manifests", 200, count=9)]
        body = container(Image=f"{other.address}/copy@{digest}") | {"Name": "copy"}
        await api.refused("POST", "/services/create", 403, body)
        other.blobs[digest] = registry.blobs[digest]
        assert (await call_with(api, "POST", "/services/create", {}, body))[0] == 201


@requires(IMAGES)
async def test_service_without_a_login_cannot_follow_a_concurrent_grant(
    api: Caller, backend: MemoryBackend, image_store: ImageStore, registry: server.Registry
) -> None:
    backend.images = image_store
    name = parse_reference(f"{registry.address}/private/api:1")
    digest = await image_store.registry.digest(name, ALICE["X-Registry-Auth"])
    body = container(Image=f"{name.repository}@{digest}")

    async def create_owner() -> None:
        assert (await call_with(api, "POST", "/services/create", ALICE, body))[0] == 201

    with overtaken(backend, "propose", create_owner):
        await api.refused("POST", "/services/create", 403, body | {"Name": "thief"})


@pytest.mark.parametrize(
    ("parent", "image", "is_inherited"),
    [
        ("web", "one.example/b", True),
        ("web", "two.example/b", False),
        ("db", "one.example/b", False),
    ],
)
async def test_derived_job_gets_only_its_parents_login_for_the_same_registry(
    api: Caller, backend: MemoryBackend, parent: str, image: str, *, is_inherited: bool
) -> None:
    await call_with(api, "POST", "/services/create", ALICE, container(Image="one.example/a"))
    job = container(Image=image) | {
        "Name": "job",
        "Labels": {JOB_OF_LABEL: parent},
        "Mode": SERIAL_JOB,
    }
    job_id = ServiceId((await api.post("/services/create", job, 201))["ID"])
    login = backend.snapshot().services[job_id].spec.task.registry_auth
    assert login == (ALICE["X-Registry-Auth"] if is_inherited else "")


@pytest.mark.parametrize(
    ("headers", "last", "target"), [(ALICE, "2", "1"), (ALICE, "3", "2"), ({}, "2", "2")]
)
async def test_rollback_target_is_kept_only_if_nothing_but_the_login_changes(
    api: Caller, headers: dict[str, str], last: str, target: str
) -> None:
    await api.post("/services/create", service_spec(Labels={"release": "1"}), 201)
    for release, sent in (("2", {}), (last, headers)):
        version = (await api.get("/services/web"))["Version"]["Index"]
        path = f"/services/web/update?version={version}"
        body = service_spec(Labels={"release": release})
        assert (await call_with(api, "POST", path, sent, body))[0] == 200
    assert (await api.get("/services/web"))["PreviousSpec"]["Labels"] == {"release": target}
