"""An image's volumes in `hivewire stack deploy`, against the real API and a registry."""

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.client.stack.storage.volume_survey import plain_paths
from cluster.images.store import ImageStore
from cluster.model.ids import NodeId
from cluster.model.node import Role
from cluster.model.stack.image_volumes import SERVICE_LABEL, SLOT_LABEL, TARGET_LABEL
from cluster.model.volume import RESTORED, VolumeBinding
from cluster.state.changes import PutNode, PutVolumeBinding
from cluster.volumes.catalog import VolumeRequest
from cluster.volumes.store import VolumeStore
from deploy.demo.registry.server import Registry
from tests.fakes.backend import make_node
from tests.support.prerequisites import IMAGES, requires
from tests.support.remedies import printed_commands
from tests.unit.client.conftest import Shell
from tests.unit.client.stack.project_directory import Client
from tests.unit.client.stack.staged_deployments import end, running, specs

pytestmark = [pytest.mark.promise("data-stays-mounted"), requires(IMAGES)]
VOLUME = "s_db-data-5e7d950e76"
"""A change of this name would hide the data of existing stacks."""
KEPT = {"/data": f"volume {VOLUME}.{{{{.Task.Slot}}}}"}
LABELS = {SERVICE_LABEL: "s_db", SLOT_LABEL: "1", TARGET_LABEL: "/data"}
SILENT = make_node(NodeId("w" * 25), "w1", Role.WORKER, 2)


@pytest.fixture
def client(shell: Shell, image_store: ImageStore, tmp_path: Path) -> Iterator[Client]:
    shell.backend.images = image_store
    shell.backend.volumes = VolumeStore(tmp_path / "node", lambda: 1.0)
    with closing(shell.backend.volumes), pytest.MonkeyPatch.context() as patch:
        made = Client(shell, tmp_path / "laptop", patch)
        made.move("laptop")
        yield made


async def deploy(client: Client, *options: str, code: int = 0, **keys: object) -> str:
    """Deploy the service `db`, whose default image declares the volume /data."""
    services = {"db": {"image": "test/volume", **keys}}
    client.write(
        {"compose.yaml": json.dumps({"services": services, "volumes": {"db-data": None}}).encode()}
    )
    return await client.shell.run("stack", "deploy", "--detach", *options, "s", code=code)


async def test_volume_stays_until_the_file_mounts_something_else(client: Client) -> None:
    output = await deploy(client)
    assert f"{VOLUME}.1, so each replica stays on its node" in output
    assert "hivewire.node-bound: 'false'" in output
    assert await client.mounts("db") == KEPT
    assert "update" not in await deploy(client, "--dry-run")
    for image, resolve in (("nginx", "always"), ("missing/image", "never")):
        await deploy(client, f"--resolve-image={resolve}", image=image, deploy={"replicas": 1})
        assert await client.mounts("db") == KEPT
    assert "cannot find its data" in await deploy(client, deploy={"mode": "global"}, code=1)
    tmpfs = json.loads(re.findall("`tmpfs: (.*?)`", output)[0])
    await client.bind("db", "/data")
    await deploy(client, tmpfs=tmpfs)
    assert await client.mounts("db") == {"/data": "tmpfs"}


async def test_volume_is_found_again_after_removal_without_a_lookup(client: Client) -> None:
    backend = client.shell.backend
    (node,) = backend.snapshot().nodes
    await backend.volumes.create(f"{VOLUME}.1", LABELS, {})
    await backend.commit([PutVolumeBinding(VolumeBinding(f"{VOLUME}.1", "s_db", 1, node, "n1"))])
    await deploy(client, "--resolve-image=never", deploy={"replicas": 1}, volumes=["./new:/new"])
    assert (await client.mounts("db"))["/data"] == KEPT["/data"]


async def test_volume_on_a_silent_node_is_not_left_out(client: Client) -> None:
    binding = VolumeBinding(f"{VOLUME}.1", "s_db", 1, SILENT.id, "w1")
    await client.shell.backend.commit([PutNode(SILENT), PutVolumeBinding(binding)])
    refusal = await deploy(client, "--resolve-image=never", code=1)
    assert f"{VOLUME}.1 on node w1, which does not respond" in refusal
    assert f"is the volume {VOLUME}.1" in await deploy(client, "--dry-run")
    listed = await deploy(client, "--dry-run", "--resolve-image=never", volumes=["/data"])
    assert f"is the volume {VOLUME}.1" in listed
    replaced = await deploy(client, "--dry-run", "--resolve-image=never", tmpfs=["/data"], code=1)
    assert "would start without its data" in replaced
    await client.shell.run(*re.findall("`hivewire (volume .*?)`", refusal)[0].split(), "--force")
    await deploy(client, "--resolve-image=never")


@pytest.mark.parametrize(
    "keys", [{}, {"image": "nginx", "volumes": ["/srv/db:/data"]}], ids=["image", "host-path"]
)
async def test_plan_names_the_label_that_lets_a_replica_fail_over(
    client: Client, keys: dict[str, Any]
) -> None:
    output = await deploy(client, "--dry-run", deploy={"replicas": 1}, **keys)
    (label,) = re.findall("without failover.* add `(.*): 'false'` to deploy.labels", output)
    unbound = {"labels": {label: "false"}}
    assert "failover" not in await deploy(client, "--dry-run", deploy=unbound, **keys)


async def test_listed_volume_gets_a_name_without_a_lookup(client: Client) -> None:
    await deploy(client, "--resolve-image=never", volumes=["/data"])
    assert await client.mounts("db") == KEPT


@pytest.mark.parametrize("is_removed", [False, True])
async def test_anonymous_volume_is_not_replaced_by_a_generated_one(
    client: Client, *, is_removed: bool
) -> None:
    await deploy(client, "--resolve-image=never")
    if is_removed:
        (node,) = client.shell.backend.snapshot().nodes
        binding = VolumeBinding("a" * 64, "s_db", 1, node, "n1", target="/data")
        await client.shell.backend.commit([PutVolumeBinding(binding)])
        await client.shell.run("stack", "rm", "s")
    assert "/data (s_db) is an anonymous volume" in await deploy(client)
    assert not await client.mounts("db")


async def test_volumes_of_an_uploaded_image_are_read_on_the_manager(client: Client) -> None:
    await client.shell.run("image", "pull", "test/volume")
    await client.shell.run("image", "tag", "test/volume", "missing/own:1")
    await deploy(client, "--resolve-image=never", image="missing/own:1")
    assert await client.mounts("db") == KEPT


async def test_completed_service_gets_its_volume_only_with_another_change(client: Client) -> None:
    await deploy(client, "--resolve-image=never", restart="on-failure")
    await end(client.shell, "s_db")
    (node,) = client.shell.backend.snapshot().nodes
    restored = VolumeBinding(f"{VOLUME}.1", RESTORED, 1, node, "n1")
    await client.shell.backend.commit([PutVolumeBinding(restored)])
    before = specs(client.shell)
    assert "warning" not in await deploy(client, restart="on-failure")
    assert specs(client.shell) == before
    assert "runs again" in await deploy(client, "--dry-run", command="new", restart="on-failure")
    await deploy(client, command="new", restart="on-failure")
    assert await client.mounts("db") == KEPT


async def test_retained_volume_can_be_removed_once_its_task_has_ended(client: Client) -> None:
    shell = client.shell
    await deploy(client, "--resolve-image=never")
    (task,) = running(shell, "s_db")
    await shell.backend.volumes.create("b" * 64, LABELS, {})
    await shell.backend.volumes.attach(task.id, [VolumeRequest("/data", "b" * 64)])
    assert "in use" in await shell.run("volume", "rm", "b" * 64, code=1)
    await end(shell, "s_db")
    await shell.run("volume", "prune", "--all", "--force")
    await shell.run("volume", "rm", "b" * 64)


@pytest.fixture
def move_tag(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], str]:
    """Return a function that moves the default tag to another image, and returns its digest."""

    def move(repository: str) -> str:
        moved = registry.manifest(repository, "latest")
        assert moved
        for name in ("test/volume:latest", "docker.io/test/volume:latest"):
            monkeypatch.setitem(registry.pushed, name, moved)
        return moved.digest

    return move


def running_digests(client: Client, name: str = "s_db") -> list[str]:
    return [it.spec.image.partition("@")[2] for it in running(client.shell, name)]


@pytest.mark.promise("completed-once")
@pytest.mark.parametrize(
    "keys",
    [
        {"restart": "on-failure"},
        {"deploy": {"restart_policy": {"condition": "none"}}},
        {"deploy": {"mode": "replicated-job"}},
    ],
    ids=["restart", "restart-policy", "job"],
)
async def test_completed_service_keeps_its_image_when_the_tag_moves(
    client: Client, move_tag: Callable[[str], str], keys: dict[str, Any]
) -> None:
    await deploy(client, **keys)
    await end(client.shell, "s_db")
    before = specs(client.shell)
    digest = move_tag("library/nginx")
    output = await deploy(client, **keys)
    assert specs(client.shell) == before
    await client.shell.run(*re.findall("`hivewire (service .*?)`", output)[0].split(), "--detach")
    assert digest in await client.shell.run("service", "inspect", "s_db")


@pytest.mark.parametrize("restart", ["on-failure", "no"])
async def test_declaring_a_seed_runs_nothing_although_its_tag_has_moved(
    client: Client, move_tag: Callable[[str], str], restart: str
) -> None:
    await deploy(client)
    await end(client.shell, "s_db")
    digest = move_tag("library/nginx")
    plan = await deploy(client, "--dry-run", restart=restart)
    assert "`pull_policy: always`" in plan
    assert "runs again" not in plan
    await deploy(client, restart="on-failure")
    assert not running(client.shell, "s_db")
    assert "runs again" in await deploy(client, restart=restart, pull_policy="always")
    assert running_digests(client) == [digest]


async def test_awaited_migration_follows_its_tag(
    client: Client, move_tag: Callable[[str], str]
) -> None:
    awaited = {"db": {"condition": "service_completed_successfully"}}
    services = {"db": {"image": "test/volume"}, "web": {"image": "nginx", "depends_on": awaited}}
    client.write({"compose.yaml": json.dumps({"services": services}).encode()})
    command = ("stack", "deploy", "--detach", "s")
    await asyncio.gather(client.shell.run(*command), end(client.shell, "s_db"))
    digest = move_tag("library/nginx")
    await asyncio.gather(client.shell.run(*command), end(client.shell, "s_db"))
    assert specs(client.shell)["s_db"].task.image.endswith(digest)


async def test_server_that_has_exited_with_status_0_follows_its_tag_to_the_fix(
    client: Client, move_tag: Callable[[str], str]
) -> None:
    await deploy(client, pull_policy="always")
    good = running_digests(client)
    move_tag("library/busybox")
    await deploy(client, pull_policy="always")
    await end(client.shell, "s_db")
    assert "`restart: always`" in await client.shell.run("stack", "deploy", "s", code=1)
    await client.shell.run("stack", "rollback", "--detach", "--yes", "s", "1")
    assert running_digests(client) == good

    await end(client.shell, "s_db")
    fixed = move_tag("library/nginx")
    await deploy(client, pull_policy="always")
    assert running_digests(client) == [fixed]


async def test_writable_file_in_an_image_volume_is_not_shipped(client: Client) -> None:
    client.write({"cookie": b"text"})
    mount = "./cookie:/data/cookie"
    assert "the image stores data in /data" in await deploy(client, volumes=[mount], code=1)
    await deploy(client, volumes=[f"{mount}:ro"])
    assert await client.files("db")


async def deploy_services(client: Client, code: int = 0, **services: object) -> str:
    document = {"services": services, "volumes": {"data": None}}
    client.write({"compose.yaml": json.dumps(document).encode()})
    return await client.shell.run("stack", "deploy", "--detach", "s", code=code)


@pytest.mark.parametrize("keys", [{}, {"deploy": {"replicas": 1}}])
async def test_volumes_from_omits_no_path_of_the_image(
    client: Client, keys: dict[str, object]
) -> None:
    db = {"image": "test/nested-volume", **keys}
    backup = {"image": "nginx", "volumes_from": ["db:ro"]}
    partial = db | {"volumes": ["data:/db/conf"]}
    assert "would omit /db/data" in await deploy_services(client, 1, db=partial, backup=backup)
    for mount in ("data:/db/data", "data:/db"):
        await deploy_services(client, db=db | {"volumes": [mount]}, backup=backup)
        assert list((await client.mounts("backup")).values()) == ["volume s_data"]
        await client.shell.run("stack", "rm", "s")


async def test_generated_volume_does_not_cover_a_read_only_view(client: Client) -> None:
    backup = {"image": "test/nested-volume"}
    await deploy_services(client, backup=backup)
    await client.bind("backup", "/db/data")
    reader = backup | {"volumes": ["data:/db:ro"]}
    refusal = await deploy_services(client, 1, backup=reader)
    for command in printed_commands(refusal, "To give up the data"):
        await client.shell.run(*command.split())
    await deploy_services(client, backup=reader)
    assert await client.mounts("backup") == {"/db": "volume s_data"}


@given(st.lists(st.sampled_from(["/", "..", "dev", "proc", "{{", "\x1b", "a"]) | st.text()))
@example(["//a/../proc/self"])
@example(["/{{.Service.Name}}"])
def test_hostile_volume_path_reaches_no_spec(parts: list[str]) -> None:
    for path in plain_paths(["".join(parts)]):
        assert path.split("/")[1] not in ("", "..", "dev", "proc", "sys")
        assert "{{" not in path
        assert path.isprintable()
