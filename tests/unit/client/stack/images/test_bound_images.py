"""The image of a replica with data changes only on request."""

import asyncio
import os
import re
from pathlib import Path

import pytest

from cluster.client.stack.images.builders import Builder
from cluster.images.store import ImageStore
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutVolumeBinding
from deploy.demo.registry.packing import archive
from tests.support.image_archives import docker_entries, text_layer
from tests.support.prerequisites import IMAGES, requires
from tests.unit.client.conftest import Shell
from tests.unit.client.stack.images.shop import DIGEST, FAILURES, IMAGE, Shop, named_option, upload
from tests.unit.client.stack.staged_deployments import end, running

pytestmark = pytest.mark.promise("pinned-image")
DB: dict[str, object] = {"image": IMAGE, "volumes": ["data:/data"]}
MENTION = "pull_policy"
KEPT = "Kept the image of shop_db"
OTHER = f"{IMAGE}-other"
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
    assert MENTION not in await shop.deploy()
    shop.version = "2"
    shop.services["web"] = {"image": IMAGE, "command": "changed"}
    error = await shop.refusal()
    assert "service shop_db: it runs" in error
    assert "shop_web must run the same image" in error
    assert "service shop_web" not in error
    old = shop.image("db")
    await shop.deploy(named_option(error))
    assert shop.image("db") == shop.image("web") == old


async def test_moved_tag_blocks_no_unrelated_change(shop: Shop) -> None:
    shop.services["web"] = {"image": OTHER}
    await shop.deploy()
    old = shop.image("db"), shop.image("web")
    tasks = running(shop.shell, "shop_db")
    shop.version = "2"
    assert KEPT in await shop.deploy("--dry-run")
    output = await shop.deploy()
    assert output.count(KEPT) == 1
    assert shop.image("db") == old[0]
    assert shop.image("web") != old[1]
    assert running(shop.shell, "shop_db") == tasks

    assert "nothing else would change" in await shop.refusal()
    (command,) = re.findall("`hivewire (.*)`", output)
    await shop.shell.run(*command.split(), "-d")
    assert shop.image("db") != old[0]
    assert KEPT not in await shop.deploy()


async def test_bound_volume_of_the_image_keeps_it(shop: Shop) -> None:
    shop.services = {"db": {"image": IMAGE}, "web": {"image": OTHER}}
    await shop.deploy()
    old = shop.image("db")
    (node,) = shop.shell.backend.snapshot().nodes
    binding = VolumeBinding("a" * 64, "shop_db", 1, node, "n1", image=old)
    await shop.shell.backend.commit([PutVolumeBinding(binding)])
    shop.version = "2"
    assert KEPT in await shop.deploy()
    assert shop.image("db") == old


async def test_new_service_gets_the_digest_that_its_tag_keeps(shop: Shop) -> None:
    shop.services = {"db": DB}
    await shop.deploy()
    old = shop.image("db")
    shop.version = "2"
    shop.services["second"] = {"image": IMAGE}
    await shop.deploy("--resolve-image changed")
    assert shop.image("second") == shop.image("db") == old


async def test_policies_that_disagree_fail_once_the_tag_moves(shop: Shop) -> None:
    shop.services["db"] = DB | {"pull_policy": "missing"}
    shop.services["web"] = {"image": IMAGE, "pull_policy": "always"}
    await shop.deploy()
    await shop.deploy()
    shop.version = "2"
    error = await shop.refusal()
    assert "keeps it for shop_db and follows it for shop_web" in error
    await shop.deploy(named_option(error))
    assert shop.image("web") == shop.image("db")


async def test_policy_of_a_service_without_data_upgrades_no_database(shop: Shop) -> None:
    shop.services["web"] = {"image": IMAGE, "pull_policy": "always"}
    await shop.deploy()
    shop.version = "2"
    assert "service shop_db" in await shop.refusal()


async def test_label_for_dockers_client_is_a_policy(shop: Shop) -> None:
    shop.services["db"] = DB | {"deploy": {"labels": {"com.docker.stack.pull-policy": "always"}}}
    await shop.deploy()
    old = shop.image("db")
    shop.version = "2"
    await shop.deploy()
    assert old != shop.image("db") == shop.image("web")


async def test_migration_runs_again_but_an_independent_task_does_not(shop: Shop) -> None:
    once = {"image": IMAGE, "restart": "on-failure"}
    shop.services = {"migrate": once, "seed": once}
    await shop.deploy()
    for name in ("shop_migrate", "shop_seed"):
        await end(shop.shell, name)
    shop.services["web"] = {"image": IMAGE, "depends_on": ["migrate"], "restart": "always"}
    await shop.deploy()
    old = shop.image("seed")
    shop.version = "2"
    output = await shop.deploy()
    assert "runs again, although it has completed" in output
    assert shop.image("migrate") == shop.image("web") != old
    assert shop.image("seed") == old


@pytest.mark.parametrize("policy", ["missing", "always"])
async def test_each_printed_line_decides(shop: Shop, policy: str) -> None:
    await shop.deploy()
    old = shop.image("db")
    tasks = running(shop.shell, "shop_db")
    shop.version = "2"
    add_printed_line(shop, await shop.refusal(), policy)
    await shop.deploy()
    assert shop.image("db") == shop.image("web")
    assert (shop.image("db") == old) is (policy == "missing")
    if policy == "missing":
        assert running(shop.shell, "shop_db") == tasks


@pytest.mark.parametrize("keys", [{}, {"pull_policy": "missing"}], ids=["undecided", "missing"])
async def test_explicit_option_or_another_image_is_a_request(
    shop: Shop, keys: dict[str, object]
) -> None:
    shop.services["db"] = DB | keys
    await shop.deploy()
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
    shop.services = {"web": {"image": IMAGE}}
    await shop.deploy()
    shop.services = {"web": {"image": IMAGE, "pull_policy": policy}}
    shop.version = "2"
    assert "unchanged service" in await shop.deploy()
    shop.failure = FAILURES[0]
    assert "unchanged service" in await shop.deploy()


async def test_policy_never_accepts_only_a_loaded_image(shop: Shop) -> None:
    shop.services = {"web": {"image": "own:1", "pull_policy": "never"}}
    assert "forbids to pull own:1" in await shop.refusal()
    await upload(shop.shell)
    await shop.deploy()
    assert shop.image() == f"own:1@{DIGEST}"


async def test_image_without_a_digest_is_not_pinned_to_a_tag_that_may_have_moved(
    shop: Shop,
) -> None:
    await shop.deploy("--resolve-image never")
    error = await shop.refusal()
    assert "without a digest" in error
    await shop.deploy(named_option(error))
    assert shop.image("db") == IMAGE
    (command,) = re.findall("`hivewire (.*)`", error)
    await shop.shell.run(*command.split(), "-d")
    await shop.deploy()
    assert "@" in shop.image("db")
    assert shop.image("web") == shop.image("db")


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


@pytest.mark.parametrize("keys", [{}, {"pull_policy": "missing"}], ids=["undecided", "missing"])
@pytest.mark.parametrize("name", ["db", "renamed"])
async def test_data_keeps_its_image_after_the_stack_is_removed(
    shop: Shop, name: str, keys: dict[str, object]
) -> None:
    await shop.deploy()
    old = shop.service("db").spec.task
    (node,) = shop.shell.backend.snapshot().nodes
    binding = VolumeBinding("shop_data", "shop_db", 1, node, "n1", image=old.image)
    await shop.shell.backend.commit([PutVolumeBinding(binding)])  # as the scheduler does
    await shop.shell.run("stack", "rm", "shop")
    shop.version = "2"
    shop.services = {name: DB | keys}
    assert ("Kept the image" in await shop.deploy()) is not bool(keys)
    assert shop.image(name) == old.image
    if keys:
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
    assert "service update" not in error  # it would skip the job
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
    monkeypatch.setenv("HIVEWIRE_BUILDER", "buildah")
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
