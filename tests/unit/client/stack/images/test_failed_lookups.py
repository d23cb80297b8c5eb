"""A deployment that cannot look up a tag fails, instead of keeping the old image."""

import asyncio
import json
import re
from base64 import b64encode
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.client.connection.api import Client
from cluster.client.errors import ApiError
from cluster.formats.images.reference import parse_reference
from cluster.images.registry import read_auth_untrusted
from cluster.images.spares import SpareStore
from cluster.images.store import ImageStore
from cluster.model.errors import UnavailableError
from cluster.model.service import UpdateState, UpdateStatus
from cluster.state.changes import PutService
from cluster.state.snapshot import Snapshot
from deploy.demo.registry import server
from tests.support.prerequisites import IMAGES, requires
from tests.unit.client.conftest import Shell
from tests.unit.client.stack.images.shop import (
    DIGEST,
    FAILURES,
    IMAGE,
    REGISTRY,
    Shop,
    named_option,
    upload,
)

pytestmark = pytest.mark.promise("checked-deployment")


def log_in(password: str, registry: str = REGISTRY) -> None:
    login = {"auth": b64encode(f"{server.USER}:{password}".encode()).decode()}
    Path("config.json").write_text(json.dumps({"auths": {registry: login}}))


@pytest.fixture
def shop(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    return Shop.create(shell, tmp_path, monkeypatch)


@pytest.mark.parametrize("failure", FAILURES)
async def test_failed_lookup_of_a_deployed_tag_fails_the_deployment(
    shop: Shop, failure: str
) -> None:
    await shop.deploy()
    running = shop.image()
    shop.version = "2"
    shop.failure = failure
    error = await shop.refusal()
    assert f"service shop_web: failed to look up {IMAGE}" in error
    assert failure in error

    shop.services["web"] = {"image": IMAGE, "command": "changed"}
    await shop.deploy(named_option(error))
    assert (shop.image(), shop.service().spec.task.command) == (running, ("changed",))

    shop.failure = ""
    await shop.deploy()
    assert shop.image() != running


async def test_stored_login_looks_up_the_tag_of_its_service(shop: Shop) -> None:
    shop.is_private = True
    log_in("first")
    await shop.deploy("--with-registry-auth")
    first = shop.image()
    shop.version = "2"
    await shop.deploy()
    second = shop.image()
    shop.version = "3"
    await shop.shell.run("service", "update", "-d", "--image", IMAGE, "shop_web")
    assert len({first, second, shop.image()}) == 3
    error = await shop.shell.run(
        "service", "update", "-d", "--image", f"{IMAGE}2", "shop_web", code=1
    )
    assert "--with-registry-auth" in error


async def test_omitted_login_fails_the_deployment(shop: Shop) -> None:
    shop.is_private = True
    log_in("first")
    await shop.deploy("--with-registry-auth")
    running = shop.image()
    shop.version = "2"
    shop.services["new"] = {"image": IMAGE}
    assert "--with-registry-auth" in await shop.refusal()
    await shop.deploy("--with-registry-auth")
    assert shop.image() != running


async def test_new_login_reaches_an_unchanged_service(shop: Shop) -> None:
    def password() -> str:
        return read_auth_untrusted(shop.service().spec.task.registry_auth).password

    await shop.deploy()
    shop.version = "2"
    await shop.deploy()
    before = shop.service()
    for new in ("first", "second"):
        log_in(new)
        assert "unchanged service" in await shop.deploy("--with-registry-auth")
        assert password() == new
    after = shop.service()
    assert (after.spec.task, after.previous_spec) == (before.spec.task, before.previous_spec)

    paused = replace(after, update_status=UpdateStatus(UpdateState.PAUSED, 0.0, "paused"))
    await shop.shell.backend.commit([PutService(paused, expect=after.meta.version)])
    log_in("third")
    output = await shop.deploy("--with-registry-auth")
    assert shop.service().update_status == paused.update_status
    (command,) = re.findall("`hivewire (service update .*)`", output)
    await shop.shell.run(*command.split(), "--detach")
    assert password() == "third"


async def test_dry_run_does_not_call_a_service_unchanged_without_building_its_image(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "buildah").touch(0o755)
    (tmp_path / "Dockerfile").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    await upload(shop.shell)
    shop.services["app"] = {"image": "own:1", "build": "."}
    await shop.deploy("--no-build")
    lines = (await shop.deploy("--dry-run")).splitlines()
    assert "? unknown   service shop_app" in lines
    assert "  unchanged service shop_web" in lines


@pytest.mark.parametrize("options", ["", "--resolve-image changed"])
async def test_one_remedy_covers_deployed_and_new_tags(shop: Shop, options: str) -> None:
    await shop.deploy()
    running = shop.image()
    shop.failure = FAILURES[0]
    shop.services["api"] = {"image": f"{REGISTRY}/api:2"}
    option = named_option(await shop.refusal(options))
    assert option == "--resolve-image never"
    await shop.deploy(option)
    assert (shop.image(), shop.image("api")) == (running, f"{REGISTRY}/api:2")


async def test_digests_uploads_and_host_programs_need_no_registry(shop: Shop) -> None:
    await upload(shop.shell)
    shop.failure = FAILURES[0]
    shop.services = {
        "pinned": {"image": f"{IMAGE}@sha256:{'b' * 64}"},
        "uploaded": {"image": "own:1"},
        "program": {"image": "host", "command": "serve"},
    }
    await shop.deploy()
    assert (await shop.deploy()).count("unchanged service") == 3
    assert shop.image("uploaded") == f"own:1@{DIGEST}"


async def test_manager_without_a_leader_does_not_resolve_an_upload_from_its_old_state(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_leader() -> Snapshot:
        raise UnavailableError("no leader")

    await upload(shop.shell)
    monkeypatch.setattr(shop.shell.backend, "fresh_snapshot", no_leader)
    daemon = Client(f"unix://{shop.shell.socket}")
    with pytest.raises(ApiError):
        await asyncio.to_thread(daemon.get, "/distribution/own:1/json")


@requires(IMAGES)
async def test_rollback_uses_the_spare_of_a_manager_after_the_login_has_expired(
    shop: Shop, image_store: ImageStore, registry: server.Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.shell.backend.images = image_store
    log_in(server.PASSWORD, registry.address)
    shop.services["web"] = {"image": f"{registry.address}/private/web:1"}
    await shop.deploy("--with-registry-auth")
    first = shop.service().spec.task
    shop.services["web"] = {"image": f"{registry.address}/private/web:2"}
    await shop.deploy("--with-registry-auth")

    rollback = ("stack", "rollback", "--detach", "shop")
    assert "missing image" in await shop.shell.run(*rollback, code=1)
    await SpareStore(image_store).pull(parse_reference(first.image), first.registry_auth)
    monkeypatch.setattr(server, "PASSWORD", "changed")
    assert "failed to look up" in await shop.deploy("--with-registry-auth", code=1)
    await shop.shell.run(*rollback)
    assert shop.image() == first.image


async def test_service_update_fails_if_it_cannot_look_up_its_tag(shop: Shop) -> None:
    await shop.deploy()
    running = shop.service()
    shop.failure = FAILURES[0]
    update = ("service", "update", "-d", "shop_web", "--image", IMAGE)
    error = await shop.shell.run(*update, code=1)
    assert FAILURES[0] in error
    assert shop.service() == running
    await shop.shell.run(*update, error.split("`")[1])
    assert shop.image() == IMAGE


async def test_service_create_warns_if_it_cannot_look_up_its_tag(shop: Shop) -> None:
    shop.failure = FAILURES[0]
    output = await shop.shell.run("service", "create", "-d", IMAGE)
    assert f"warning: failed to look up {IMAGE}: {FAILURES[0]}" in output
