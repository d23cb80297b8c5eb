"""`stack history` and `stack rollback` against the real API with an in-memory backend."""

import asyncio
import json
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.client.connection.api import Client
from cluster.client.stack import progress
from cluster.client.stack.releases import rollback
from cluster.client.stack.releases.history import History
from cluster.client.terminal import service_watch
from cluster.client.terminal.target import find_task
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.releases.release import RELEASES_MAX, Release, Result, expired
from cluster.images.store import ImageStore
from cluster.model.service import Service, ServiceSpec, UpdateState, UpdateStatus
from cluster.model.task import TaskState, TaskStatus
from cluster.model.volume import RESTORED, VolumeBinding
from cluster.state.changes import (
    Change,
    PutService,
    PutVolumeBinding,
    ReportStatus,
    RollBackService,
)
from deploy.demo.registry.images import image_of
from deploy.demo.registry.packing import archive
from deploy.demo.registry.server import Registry
from tests.support.image_archives import docker_entries, text_layer
from tests.support.prerequisites import IMAGES, program, requires
from tests.unit.client.conftest import Shell

VOLUME = {"volumes": ["data:/data"]}
JOB = {"deploy": {"mode": "replicated-job"}}
NIGHTLY = {"deploy": {"mode": "replicated-job", "labels": {"hivewire.schedule": "0 3 * * *"}}}


def app(version: object, **keys: object) -> dict[str, object]:
    return {"image": "host", "command": [str(version)], **keys}


def write(name: str, content: str | bytes) -> None:
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_bytes(content.encode() if isinstance(content, str) else content)


@dataclass
class Shop:
    """The stack `shop`, whose services have their version as their command."""

    shell: Shell

    async def run(self, command: str, code: int = 0, stdin: str = "") -> str:
        return await self.shell.run(*command.split(), code=code, stdin=stdin)

    async def deploy(self, options: str = "--detach", code: int = 0, **services: object) -> str:
        files = {name: {"file": name} for name in ("key", "key2") if name in str(services)}
        project: dict[str, object] = {
            "services": services,
            "volumes": {"data": {}, "other": {}},
            "secrets": files,
        }
        project["networks"] = {"other": {}}
        project["configs"] = {"conf": {"external": True}} if "conf" in str(services) else {}
        write("compose.yaml", json.dumps(project))
        return await self.run(f"stack deploy {options} shop", code)

    async def history(self) -> list[str]:
        style = "--format={{.Release}} {{.Result}}"
        return (await self.shell.run("stack", "history", "shop", style)).splitlines()

    def service(self, name: str) -> Service:
        services = self.shell.backend.snapshot().services.values()
        return next(it for it in services if it.spec.name == f"shop_{name}")

    def spec(self, name: str) -> ServiceSpec:
        return self.service(name).spec

    def versions(self, *names: str) -> str:
        return " ".join(self.spec(name).task.command[0] for name in names)


@pytest.fixture
def shop(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    """Return a stack in a cluster that rolls back every update to the version `broken`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(progress, "MONITOR_S", 0.0)
    monkeypatch.setattr(service_watch, "FAILURES_MAX", 1)
    backend, propose = shell.backend, shell.backend.propose

    async def roll_back_broken(changes: Sequence[Change]) -> int:
        index = await propose(changes)
        for it in changes:
            if isinstance(it, PutService) and it.service.spec.task.command == ("broken",):
                status = UpdateStatus(UpdateState.ROLLBACK_COMPLETED, index, "rollback completed")
                await propose([RollBackService(it.service.id, status, None)])
        return index

    monkeypatch.setattr(backend, "propose", roll_back_broken)
    return Shop(shell)


async def test_rollback_goes_further_back_each_time_and_skips_rolled_back_releases(
    shop: Shop,
) -> None:
    for version in (1, 2, 3, 3):
        await shop.deploy("", web=app(version), worker=app(version))
    assert await shop.history() == ["1 succeeded", "2 succeeded", "3 (current) succeeded"]
    for versions in ("2 2", "1 1"):
        await shop.run("stack rollback shop")
        assert shop.versions("web", "worker") == versions
    assert "no earlier good release" in await shop.run("stack rollback shop", 1)
    assert "no successful release 9" in await shop.run("stack rollback shop 9", 1)

    await shop.deploy(web=app(4), worker=app(4))
    await shop.run("stack rollback shop")
    assert shop.versions("web", "worker") == "1 1"
    await shop.run("stack rollback shop 3")
    assert (await shop.history())[1:] == [
        "2 succeeded, rolled back",
        "3 (current) succeeded",
        "4 detached, rolled back",
    ]


async def test_releases_stay_out_of_config_ls_and_are_removed_with_the_stack(shop: Shop) -> None:
    await shop.deploy(web=app(1, environment={"PASSWORD": "hunter2"}))
    assert await shop.run("config ls -q") == ""
    assert "shop.release.1" in await shop.run("config ls --filter name=shop")
    (config,) = shop.shell.backend.snapshot().files.values()
    assert "hunter2" not in str(config.labels)
    await shop.run("stack rm shop")
    assert "has no releases" in await shop.run("stack history shop", 1)


@requires(program("git"))
async def test_history_names_the_user_and_the_commit(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LOGNAME", "ana")
    write("compose.yaml", json.dumps({"services": {"web": app(1)}}))
    script = "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a"
    command = ["sh", "-c", f"{script} && git rev-parse --short HEAD"]
    commit = (await asyncio.to_thread(subprocess.check_output, command, text=True)).strip()
    await shop.run("stack deploy --detach shop")
    await shop.deploy(web=app(2))
    listed = await shop.run("stack history shop --format {{.User}},{{.Commit}}")
    assert listed.split() == [f"ana,{commit}", f"ana,{commit}-dirty"]


@pytest.mark.promise("rollback")
async def test_failed_deployments_do_not_displace_the_rollback_target(shop: Shop) -> None:
    await shop.deploy(web=app(1))
    for _ in range(RELEASES_MAX):
        await shop.deploy("", 1, web=app("broken"))
    assert "no successful release 6" in await shop.run("stack rollback shop 6", 1)
    await shop.deploy(web=app(2))
    assert [line.split()[0] for line in await shop.history()] == ["1", "4", "5", "6", "7"]
    assert "only 5 of 7 releases are kept" in await shop.run("stack history shop")
    await shop.run("stack rollback shop")
    assert shop.versions("web") == "1"


@given(st.lists(st.sampled_from(Result), max_size=20))
def test_five_releases_are_kept_with_the_newest_and_the_last_good_ones(
    results: list[Result],
) -> None:
    made: list[Release] = []
    kept: list[Release] = []
    for number, result in enumerate(results):
        made.append(Release(number, result, False, (), {}, "", "", JsonObject(None)))
        kept.append(made[-1])
        kept = [it for it in kept if it not in expired(kept)]
        assert len(kept) == min(len(made), RELEASES_MAX)
        assert all(it in kept for it in (made[-1], *[it for it in made if it.is_good][-2:]))


async def test_detached_deployment_that_was_rolled_back_is_not_good(shop: Shop) -> None:
    await shop.deploy(web=app(1), worker=app(1))
    await shop.deploy(web=app("broken"), worker=app(2))
    assert (await shop.history())[-1].endswith("failed")
    await shop.deploy(web=app(3), worker=app(3))
    await shop.run("stack rollback shop")
    assert shop.versions("web", "worker") == "1 1"


async def test_failed_release_succeeds_when_its_services_recover(shop: Shop) -> None:
    shop.shell.backend.rejection = "no such directory"
    await shop.deploy("", 1, web=app(1))
    assert await shop.history() == ["1 (current) failed"]
    shop.shell.backend.rejection = ""
    await shop.run("service scale --detach shop_web=0 shop_web=1")
    await shop.deploy("", web=app(1))
    assert await shop.history() == ["1 (current) succeeded"]


async def test_concurrent_clients_get_different_numbers(shop: Shop) -> None:
    await shop.deploy(web=app(1))

    def add_twice() -> None:
        for history in [History(Client(f"unix://{shop.shell.socket}"), "shop") for _ in "ab"]:
            history.add(Result.SUCCEEDED, [], "", "", is_rolled_back=False)

    await asyncio.to_thread(add_twice)
    assert [line.split()[0] for line in await shop.history()] == ["1", "2", "3"]


async def test_invalid_release_is_ignored(shop: Shop) -> None:
    labels = "-l com.docker.stack.namespace=shop -l com.docker.stack.release=1"
    await shop.run(f"config create {labels} shop.release.1 -", stdin="garbage")
    await shop.deploy(web=app(1))
    assert await shop.history() == ["2 (current) detached"]


@pytest.mark.promise("stored-formats")
async def test_release_of_a_newer_client_prevents_a_deployment(shop: Shop) -> None:
    labels = "-l com.docker.stack.namespace=shop -l com.docker.stack.release=1"
    newer = "-l com.docker.stack.release.format=2"
    await shop.run(f"config create {labels} {newer} shop.release.1 -", stdin="another encoding")
    assert "Upgrade the client" in await shop.deploy(code=1, web=app(1))
    assert "shop_web" not in await shop.run("service ls")


async def test_rolled_back_service_takes_the_others_along_except_those_with_volumes(
    shop: Shop,
) -> None:
    await shop.deploy(web=app(1), worker=app(1), db=app(1, **VOLUME))
    output = await shop.deploy("", 1, web=app("broken"), worker=app(2), db=app(2, **VOLUME))
    assert shop.versions("web", "worker", "db") == "1 1 2"
    assert "Rolled back: shop_web, shop_worker\nNot rolled back: shop_db: it writes to" in output
    assert await shop.history() == ["1 detached", "2 (current) failed, rolled back"]
    await shop.run(f"{output.split('To do so: hivewire ')[1]} --yes")
    assert shop.versions("web", "worker", "db") == "1 1 1"


async def test_rollback_asks_before_it_changes_a_service_with_a_volume(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    for version in (1, 2):
        await shop.deploy(api=app(version), db=app(version, **VOLUME))
    assert "pass --yes to roll back shop_db" in await shop.run("stack rollback shop", 1)
    assert shop.versions("api", "db") == "2 2"
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(rollback, "sys", terminal)
    for answer, versions in (("n", "1 2"), ("y", "1 1")):
        output = await shop.run("stack rollback shop", stdin=f"{answer}\n")
        assert shop.versions("api", "db") == versions
        assert output.endswith("release 1, except for shop_db\n") == (answer == "n")


@pytest.mark.promise("rollback")
@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ({}, {"deploy": {"labels": {"hivewire.allow": "api"}}}, "access policy"),
        ({"ports": ["80:80"]}, {"ports": ["127.0.0.1:80:80"]}, "port 80/tcp now allows"),
        ({"ports": ["80:80"]}, {}, "port 80 would be published again"),
    ],
)
async def test_rollback_admits_more_clients_only_with_consent(
    shop: Shop, old: dict[str, object], new: dict[str, object], reason: str
) -> None:
    await shop.deploy(web=app(1), db=app(1, **old))
    assert reason in await shop.deploy("", 1, web=app("broken"), db=app(2, **new))
    assert reason in await shop.run("stack rollback shop", 1)
    assert shop.versions("db") == "2"


async def test_rollback_needs_consent_if_the_manager_reports_no_risks(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.deploy(db=app(1))
    await shop.deploy(db=app(2))
    monkeypatch.setattr("cluster.api.swarm.services.consent_fields", Mock(return_value={}))
    assert "pass --yes" in await shop.run("stack rollback shop", 1)
    assert shop.versions("db") == "2"
    await shop.run("stack rollback --yes shop")
    assert shop.versions("db") == "1"


@pytest.mark.promise("rollback")
async def test_rollback_keeps_mounts_secrets_placement_and_replicas(shop: Shop) -> None:
    write("key", "leaked")
    write("key2", "new")
    await shop.deploy(db=app(1, secrets=["key"], **VOLUME), api=app(1, secrets=["key"]))
    settings = {"replicas": 2, "placement": {"constraints": ["node.role==manager"]}}
    db = app(2, secrets=[{"source": "key2", "target": "key"}], volumes=["other:/data"])
    (node,) = shop.shell.backend.snapshot().nodes
    await shop.run("service scale --detach shop_db=0")
    restored = VolumeBinding("shop_other", RESTORED, 1, node, "n1")
    await shop.shell.backend.commit([PutVolumeBinding(restored)])
    await shop.deploy(db=db, api=app(2, deploy=settings))
    rotated = (await shop.run("secret update --detach shop_key -", stdin="rotated")).strip()
    before = shop.spec("db").task

    assert "shop_db keeps its current mounts" in await shop.run("stack rollback --yes shop")
    assert shop.spec("db").task == replace(before, command=("1",))
    api = shop.spec("api")
    assert [it.id for it in api.task.secrets] == [rotated]
    assert (api.replicas, api.task.placement.constraints) == (2, ("node.role==manager",))
    assert (await shop.history())[0] == "1 (current) detached"


@pytest.mark.promise("rollback")
async def test_rollback_runs_no_migration(shop: Shop) -> None:
    once = {"deploy": {"restart_policy": {"condition": "none"}}}
    for version in (1, 2):
        await shop.deploy(web=app(version), job=app(version, **JOB), once=app(version, **once))
    backend = shop.shell.backend
    (task,) = backend.snapshot().tasks.by_service[shop.service("once").id].values()
    assert task.node
    await backend.propose([ReportStatus(task.id, task.node, TaskStatus(TaskState.COMPLETE, 2e9))])
    assert "shop_once has run to completion" in await shop.run("stack rollback --detach shop")
    assert shop.versions("web", "job", "once") == "1 2 2"


@pytest.mark.promise("rollback")
async def test_secret_update_runs_no_migration_again(shop: Shop) -> None:
    write("key", "one")
    await shop.deploy(job=app(1, secrets=["key"], **JOB), daily=app(1, secrets=["key"], **NIGHTLY))
    options = "--detach --mode replicated-job --secret shop_key"
    await shop.run(f"service create {options} --name shop_run --label hivewire.job-of=a host 1")
    before = shop.spec("job"), shop.spec("run")
    for value in ("two", "three"):
        rotated = (await shop.run("secret update --detach shop_key -", stdin=value)).strip()
        assert [it.id for it in shop.spec("daily").task.secrets] == [rotated]
    assert (shop.spec("job"), shop.spec("run")) == before
    assert "shop_key@1" in await shop.run("secret ls")


@pytest.mark.promise("rollback")
async def test_secret_update_reaches_a_rolled_back_service(shop: Shop) -> None:
    write("key", "leaked")
    await shop.deploy(web=app(1, secrets=["key"]))
    write("key", "new")
    output = await shop.deploy("", 1, web=app("broken", secrets=["key"]))
    assert "shop_web is back on the old value of secret shop_key" in output
    rotated = (await shop.run("secret update --detach shop_key -", stdin="new")).strip()
    assert [it.id for it in shop.spec("web").task.secrets] == [rotated]


async def test_service_that_became_a_scheduled_job_does_not_block_a_rollback(shop: Shop) -> None:
    await shop.deploy(web=app(1), backup=app(1))
    await shop.run("service rm shop_backup")
    await shop.deploy(web=app(2), backup=app(2, **NIGHTLY))
    assert "shop_backup was a service and is not" in await shop.run("stack rollback shop")
    assert shop.versions("web", "backup") == "1 2"


async def test_tasks_of_a_job_are_named_by_their_slot(shop: Shop) -> None:
    await shop.deploy(job=app(1, **JOB))
    assert await shop.run("stack ps shop --format {{.Name}}") == "shop_job.1\n"
    client = Client(f"unix://{shop.shell.socket}")
    assert await asyncio.to_thread(find_task, client, "shop_job.1")


async def test_scheduled_job_is_rolled_back(shop: Shop) -> None:
    for version in (1, 2):
        await shop.deploy(backup=app(version, **NIGHTLY))
    assert "(1 of 1 services)" in await shop.run("stack rollback shop")
    assert shop.versions("backup") == "1"


async def test_rollback_ends_with_its_release(shop: Shop) -> None:
    for version in (1, 2, 3):
        await shop.deploy(web=app(version))
    output = await shop.run("stack rollback shop")
    assert output.endswith("\nRolled back shop to release 2\n")
    output = await shop.run("stack rollback --detach shop")
    assert output.endswith("\nSubmitted the rollback of shop to release 1\n")
    assert "Rolled back" not in await shop.run("stack rollback --quiet shop 3")


async def test_rollback_creates_and_removes_no_service(shop: Shop) -> None:
    await shop.deploy(web=app(1), old=app(1))
    await shop.deploy("--detach --prune", web=app(2), new=app(2))
    output = await shop.run("stack rollback shop")
    assert "shop_new was added later" in output
    assert "shop_old was removed" in output
    assert shop.versions("web", "new") == "1 2"


async def test_rollback_restores_a_config_after_several_updates(shop: Shop) -> None:
    first = (await shop.run("config create conf -", stdin="one")).strip()
    await shop.deploy(web=app(1, configs=["conf"]))
    for content in ("two", "three"):
        await shop.run("config update --detach conf -", stdin=content)
    assert await shop.history() == ["1 detached"]
    await shop.run("stack rollback shop")
    assert [it.id for it in shop.spec("web").task.configs] == [first]


@pytest.mark.promise("rollback")
@pytest.mark.parametrize(
    ("keys", "removal", "message"),
    [
        ({"secrets": ["key"]}, "secret rm shop_key", "missing secret shop_key"),
        ({"configs": ["conf"]}, "config rm conf", "missing config conf"),
        ({"networks": ["default"]}, "network rm shop_default", "not found"),
    ],
)
async def test_rollback_changes_nothing_if_an_object_is_missing(
    shop: Shop, keys: dict[str, object], removal: str, message: str
) -> None:
    write("key", "one")
    await shop.run("config create conf -", stdin="one")
    alone = {"networks": ["other"]}
    await shop.deploy(api=app(1, **alone), web=app(1, **keys))
    await shop.deploy(api=app(2, **alone), web=app(2, **alone))
    await shop.run(removal)
    assert message in await shop.run("stack rollback shop", 1)
    assert shop.versions("api", "web") == "2 2"


async def test_shipped_files_roll_back_and_are_deleted_with_their_last_release(shop: Shop) -> None:
    files = shop.shell.backend.snapshot

    async def deploy(version: int) -> None:
        write("site/index.html", str(version))
        await shop.deploy(web=app(1, volumes=["./site:/site:ro"]))

    for version in range(RELEASES_MAX + 2):
        await deploy(version)
    shipped = (it for it in files().files.values() if "com.docker.stack.source" in it.labels)
    assert sorted(int(it.data) for it in shipped) == [2, 3, 4, 5, 6]
    await shop.run("stack rollback shop 3")
    assert [files().files[it.id].data for it in shop.spec("web").task.configs] == [b"2"]


async def test_shipped_file_of_a_concurrent_deployment_is_kept(shop: Shop) -> None:
    labels = "-l com.docker.stack.namespace=shop -l com.docker.stack.source=./a"
    for version in range(RELEASES_MAX + 1):
        await shop.run(f"config create {labels} theirs{version} -", stdin="a")
        await shop.deploy("--detach", web=app(version))
        await shop.run(f"config inspect theirs{version}")
    assert "theirs0" not in await shop.run("config ls")


@requires(IMAGES)
async def test_deployment_refuses_the_registry_image_that_was_rolled_back(
    shop: Shop, image_store: ImageStore, registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.shell.backend.images = image_store
    web = {"image": "docker.io/shop/moving:latest"}
    images = list[str]()
    for version in "12":
        monkeypatch.setitem(registry.images, "shop/moving:latest", image_of("nginx", version))
        await shop.deploy(web=web)
        images.append(shop.spec("web").task.image)
    await shop.run("stack rollback --detach shop")

    web["command"] = "changed"
    _, option, _, setting, _ = (await shop.deploy(code=1, web=web)).split("`")
    await shop.deploy(f"--detach {option}", web=web)
    assert (shop.spec("web").task.image, shop.versions("web")) == (images[0], "changed")
    await shop.deploy(web={"image": setting.removeprefix("image: ")})
    assert shop.spec("web").task.image == images[1]


@requires(IMAGES)
async def test_rollback_needs_its_image_and_no_build_refuses_the_broken_one(
    shop: Shop, image_store: ImageStore
) -> None:
    shop.shell.backend.images = image_store
    web = {"image": "app", "build": "."}
    images, plan = list[str](), ""
    for version in "123":
        write("image.tar", archive(docker_entries(([], [text_layer(version)]))))
        await shop.run("image load --input image.tar --tag app")
        plan = await shop.deploy("--detach --no-build", web=web)
        images.append(shop.spec("web").task.image)
    shown = [f"app:latest@{it.partition('sha256:')[2][:12]}" for it in images]
    assert f"Image: {shown[1]} -> {shown[2]}" in plan
    await shop.run("stack rollback shop")
    for listing in ("service ls", "stack services shop", "service ps shop_web", "stack ps shop"):
        assert shown[1] in await shop.run(listing)

    refusal = await shop.deploy("--detach --no-build", 1, web=web)
    assert f"{shown[2]} was rolled back" in refusal
    await shop.run(refusal.split("`")[1].removeprefix("hivewire "))
    await shop.deploy("--detach --no-build", web=web)
    assert shop.spec("web").task.image == images[1]

    await shop.run("image prune --all --force")
    assert f"missing image {images[0]}" in await shop.run("stack rollback shop 1", 1)


@pytest.mark.parametrize("reference", ["$DB_KEY", "db://${DB_KEY}@db"])
async def test_variable_of_the_last_release_is_not_emptied_by_omission(
    shop: Shop, reference: str
) -> None:
    write(".env", "DB_KEY=secret\nOTHER=unused\n")
    web = app(1, environment={"KEY": reference, "OPTIONAL": "$NEVER_SET"})
    await shop.deploy(web=web)
    write(".env", "")
    before = shop.shell.backend.snapshot()
    for options in ("--dry-run", "--detach"):
        error = await shop.deploy(options, 1, web=web)
        assert "release 1 had a value for DB_KEY, which is not set" in error
    shop.shell.assert_unchanged(before)

    assert "`${DB_KEY:-}`" in error
    await shop.deploy(web=app(1, environment={"KEY": "${DB_KEY:-}", "B": "$OTHER"}))
    await shop.deploy(web=web)
