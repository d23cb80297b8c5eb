"""The image of a replica with data changes only on request."""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path

import pytest

from cluster.images.store import ImageStore
from cluster.model.volume import VolumeBinding
from cluster.stack.images.builders import Builder
from cluster.state.changes import PutVolumeBinding
from deploy.demo.registry.packing import archive
from tests.support.image_archives import docker_entries, text_layer
from tests.support.prerequisites import IMAGES, requires
from tests.unit.cli.conftest import Shell
from tests.unit.stack.images.shop import DIGEST, FAILURES, IMAGE, Shop, named_option, upload
from tests.unit.stack.staged_deployments import end, running

DB: dict[str, object] = {"image": IMAGE, "volumes": ["data:/data"]}
MENTION = "`pull_policy: missing`"
SHARED = {"hivewire.shared-volumes": "true"}


@pytest.fixture
def shop(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    made = Shop.create(shell, tmp_path, monkeypatch)
    made.services["db"] = DB
    return made


def add_printed_line(shop: Shop, error: str, policy: str, name: str = "db") -> None:
    assert re.findall(r"^ +pull_policy: (\w+)", error, re.MULTILINE) == ["missing", "always"]
    shop.services[name] = DB | {"pull_policy": policy}


@pytest.mark.parametrize("keys", [{}, {"deploy": {"replicas": 2}}], ids=["compose", "deploy"])
async def test_moved_tag_fails_before_the_first_change(shop: Shop, keys: dict[str, object]) -> None:
    shop.services["db"] = DB | keys
    assert MENTION in await shop.deploy()
    assert MENTION not in await shop.deploy()
    shop.version = "2"
    shop.services["web"] = {"image": IMAGE, "command": "changed"}
    error = await shop.refusal()
    assert "service shop_db: its image is" in error
    assert "service shop_web" not in error


@pytest.mark.parametrize("policy", ["missing", "always"])
async def test_each_printed_line_decides(shop: Shop, policy: str) -> None:
    await shop.deploy()
    old = shop.image("db")
    tasks = running(shop.shell, "shop_db")
    shop.version = "2"
    add_printed_line(shop, await shop.refusal(), policy)
    await shop.deploy()
    assert shop.image("web") != old
    if policy == "missing":
        assert shop.image("db") == old
        assert running(shop.shell, "shop_db") == tasks
    else:
        assert shop.image("db") == shop.image("web")


@pytest.mark.parametrize("keys", [{}, {"pull_policy": "missing"}], ids=["undecided", "missing"])
async def test_explicit_option_or_another_image_is_a_request(
    shop: Shop, keys: dict[str, object]
) -> None:
    shop.services["db"] = DB | keys
    assert (MENTION in await shop.deploy()) is not bool(keys)
    old = shop.image("db")
    shop.version = "2"
    await shop.deploy("--resolve-image changed")
    assert shop.image("db") == old
    await shop.deploy("--resolve-image always")
    assert old != shop.image("db") == shop.image("web")
    shop.version = "3"
    shop.services["db"] = DB | keys | {"image": f"{IMAGE}-next"}
    await shop.deploy()
    assert shop.image("db") == shop.image("web").replace(IMAGE, f"{IMAGE}-next")


@pytest.mark.parametrize(
    "keys",
    [
        {"deploy": {"mode": "global"}},
        {"deploy": {"replicas": 2, "labels": SHARED}},
        {"deploy": {"labels": {"hivewire.node-bound": "false"}}},
        {"volumes": ["data:/data:ro"]},
        {"volumes": ["/tmp:/data"]},  # noqa: S108
    ],
    ids=["global", "shared", "unbound", "read-only", "host-path"],
)
async def test_other_replicas_follow_their_tags(shop: Shop, keys: dict[str, object]) -> None:
    shop.services["db"] = DB | keys
    assert MENTION not in await shop.deploy()
    old = shop.image("db")
    shop.version = "2"
    await shop.deploy()
    assert shop.image("db") != old


@pytest.mark.parametrize("policy", ["missing", "if_not_present", "never"])
async def test_kept_image_needs_neither_data_nor_a_registry(shop: Shop, policy: str) -> None:
    shop.services = {"web": {"image": IMAGE, "pull_policy": policy}}
    await shop.deploy()
    shop.version = "2"
    assert "unchanged service" in await shop.deploy()
    shop.failure = FAILURES[0]
    assert "unchanged service" in await shop.deploy()


async def test_image_without_a_digest_is_not_pinned_to_a_tag_that_may_have_moved(
    shop: Shop,
) -> None:
    await shop.deploy("--resolve-image never")
    error = await shop.refusal()
    assert "without a digest" in error
    await shop.deploy(named_option(error))
    assert "@" in shop.image("db")


async def test_upload_under_the_same_tag_is_no_request(shop: Shop) -> None:
    shop.services = {"db": DB | {"image": "own:1"}}
    await upload(shop.shell)
    await shop.deploy()
    await upload(shop.shell, f"sha256:{'b' * 64}")
    assert "pull_policy" in await shop.refusal()


async def test_unrelated_update_does_not_switch_to_an_upload(shop: Shop) -> None:
    shop.services = {"db": DB | {"image": "own:1"}}
    await shop.deploy("--resolve-image never")
    await upload(shop.shell)
    await shop.shell.run("service", "update", "-d", "--env-add", "A=1", "shop_db")
    assert shop.image("db") == "own:1"
    await shop.shell.run("service", "update", "-d", "--image", "own:1", "shop_db")
    assert shop.image("db") == f"own:1@{DIGEST}"


async def test_policy_warns_if_it_keeps_an_image_that_the_file_does_not_name(shop: Shop) -> None:
    shop.services["db"] = DB | {"pull_policy": "missing"}
    await shop.deploy()
    assert "keeps" not in await shop.deploy()
    await shop.shell.run("service", "update", "-d", "--image", f"{IMAGE}-next", "shop_db")
    assert f"keeps {IMAGE}-next" in await shop.deploy()
    assert shop.image("db").startswith(f"{IMAGE}-next@")


@pytest.mark.parametrize("name", ["db", "renamed"])
async def test_data_keeps_its_image_after_the_stack_is_removed(shop: Shop, name: str) -> None:
    await shop.deploy()
    old = shop.service("db").spec.task
    (node,) = shop.shell.backend.snapshot().nodes
    binding = VolumeBinding("shop_data", "shop_db", 1, node, "n1", image=old.image)
    await shop.shell.backend.commit([PutVolumeBinding(binding)])  # as the scheduler does
    await shop.shell.run("stack", "rm", "shop")
    shop.version = "2"
    shop.services = {name: DB}
    add_printed_line(shop, await shop.refusal(), "missing", name)
    await shop.deploy()
    assert shop.image(name) == old.image
    assert shop.service(name).spec.task.placement == old.placement


async def test_pre_start_job_has_the_image_of_its_parent(shop: Shop) -> None:
    job = "db-pre-start-1"
    db = DB | {"pre_start": [{"command": ["migrate"]}]}
    shop.services = {"db": db}
    await asyncio.gather(shop.deploy(), end(shop.shell, f"shop_{job}"))
    old = shop.image("db")
    shop.version = "2"
    error = await shop.refusal()
    assert error.count("pull_policy: missing") == 1
    assert job not in error
    shop.services["db"] = db | {"pull_policy": "missing"}
    await shop.deploy()
    assert shop.image(job) == shop.image("db") == old


async def test_migration_gets_the_version_of_the_service_that_waits_for_it(shop: Shop) -> None:
    db = DB | {"pull_policy": "missing"}
    shop.services = {"db": db}
    await shop.deploy()
    old = shop.image("db")
    shop.version = "2"
    db["depends_on"] = {"migrate": {"condition": "service_completed_successfully"}}
    shop.services["migrate"] = {"image": IMAGE}
    await asyncio.gather(shop.deploy(), end(shop.shell, "shop_migrate"))
    await shop.deploy()
    assert shop.image("migrate") == shop.image("db") == old

    db["pull_policy"] = "always"
    await asyncio.gather(shop.deploy(), end(shop.shell, "shop_migrate"))
    assert shop.image("migrate") == shop.image("db") != old


@requires(IMAGES)
async def test_build_is_a_request(
    shop: Shop, image_store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build(*_: object, **__: object) -> Path:
        path = tmp_path / "image.tar"
        path.write_bytes(archive(docker_entries(([], [text_layer(shop.version)]))))
        return path

    shop.shell.backend.images = image_store
    (tmp_path / "buildah").touch(0o755)
    (tmp_path / "Dockerfile").touch()
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(Builder, "build", build)
    shop.services = {"db": {"build": ".", "volumes": DB["volumes"]}}
    output = await shop.deploy()
    assert MENTION not in output
    assert "warning" not in output
    first = shop.image("db")
    assert "unchanged service" in await shop.deploy()
    shop.version = "2"
    await shop.deploy()
    assert first != shop.image("db")
    assert shop.image("db").startswith("shop_db:latest@")
