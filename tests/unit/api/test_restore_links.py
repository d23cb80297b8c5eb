"""Tests that a restore finds the other users of a directory, however they spell its path."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
from aiohttp.test_utils import make_mocked_request

from cluster.api.admin import restore_copies, restore_driver, stack_restores
from cluster.control.restores.steps import NodeWork
from cluster.control.standalone import containers
from cluster.linux.mount_table import mount_of, read_mountinfo, read_mounts
from cluster.model.container import Mount, MountKind
from cluster.model.errors import ConflictError
from cluster.model.restore import Restore
from cluster.model.task import TaskState
from cluster.state.changes import PutService, ReportStatus, RestoreStep
from cluster.volumes import restore_staging
from cluster.volumes.catalog import data_directory
from cluster.volumes.store import VolumeStore
from tests.unit.control.container_requests import make
from tests.unit.control.placements import run
from tests.unit.control.restore_world import IN_SHOP, archive, three_nodes, volume

REFUSAL = "shop_db uses .*/data/db through .*, and is not part of staging"


class Site:
    """A manager that restores `staging` to data/db, and a node with real files."""

    def __init__(self, root):
        self.root = root
        self.world = three_nodes()
        self.volumes = VolumeStore(root / "node", float)
        self.images = None
        (root / "data/db/sub").mkdir(parents=True)

    def now(self):
        return self.world.now

    def link(self, target):
        (self.root / "current").symlink_to(target)
        return str(self.root / "current")

    def container(self, source, *, is_running):
        create = make(mounts=(Mount(MountKind.BIND, "/0", source),))
        for request in (create, containers.RunContainer(create.id, 0)):
            self.world.apply(containers.decide(self.world.snapshot, "a", request, self.now()))
            self.world.run()
        if not is_running:
            self.end_container()

    def end_container(self):
        task = self.world.snapshot.tasks[make().id]
        exited = replace(task.status, state=TaskState.COMPLETE)
        self.world.apply([ReportStatus(task.id, "a", exited)])

    def deploy(self, source, replicas=0, name="shop_db"):
        labels = IN_SHOP.replace("shop", name.partition("_")[0])
        self.world.handle(f"service {name} {labels} replicas={replicas}")
        (service,) = (it for it in self.world.snapshot.services.values() if it.spec.name == name)
        kind = MountKind.BIND if source.startswith("/") else MountKind.VOLUME
        task = replace(service.spec.task, mounts=(Mount(kind, "/0", source),))
        changed = replace(service, spec=replace(service.spec, task=task))
        self.world.apply([PutService(changed, expect=service.meta.version)])
        run(self.world, "run")

    async def call(self, path, value, kind):
        request = request_with(path, value)
        return msgspec.json.decode((await restore_copies.check(self, request)).body, type=kind)

    async def transact(self, decide):
        return decide(self.world.snapshot)

    async def survey(self, source=None, stack="staging"):
        manifest = archive(volume(source or str(self.root / "data/db"), "shop_db.1"))
        request = SimpleNamespace(query={"stack": stack})
        return await stack_restores._survey(self, request, manifest)


@pytest.fixture
def site(tmp_path, monkeypatch):
    async def fresh_snapshot(_):
        return made.world.snapshot

    made = Site(tmp_path)
    monkeypatch.setattr(stack_restores, "fresh_snapshot", fresh_snapshot)
    monkeypatch.setattr(stack_restores, "check_features", lambda *_: None)
    monkeypatch.setattr(stack_restores, "read_local_names", AsyncMock())
    monkeypatch.setattr(stack_restores, "NodeApi", lambda *_: made)
    yield made
    made.volumes.close()


@pytest.mark.parametrize("replicas", [0, 1])
@pytest.mark.parametrize("target", ["data/db", "data/db/sub", "data"])
async def test_restore_is_refused_if_a_link_of_another_stack_overlaps(site, target, replicas):
    site.deploy(site.link(target), replicas)
    with pytest.raises(ConflictError, match=REFUSAL):
        await site.survey()


async def test_restore_is_refused_if_the_device_of_a_removed_service_is_a_link(site):
    options = {"type": "none", "o": "bind", "device": site.link("data/db")}
    await site.volumes.create("shop_data", {}, options)
    site.deploy("shop_data", replicas=1)
    run(site.world, "delete service shop_db")
    with pytest.raises(ConflictError, match=REFUSAL):
        await site.survey()


async def test_restore_is_refused_if_another_stack_uses_a_bind_mount_of_it(site, monkeypatch):
    own = mount_of(str(site.root), read_mounts())
    inside = f"{own.root.rstrip('/')}/{site.root.relative_to(own.point)}/data/db/sub"
    line = f"99999 {own.id} {own.device} {inside} {site.root}/bound rw - ext4 /dev/x rw\n"
    monkeypatch.setattr(restore_copies, "read_mountinfo", lambda: read_mountinfo() + line)
    site.deploy(f"{site.root}/bound")
    with pytest.raises(ConflictError, match=REFUSAL):
        await site.survey()


@pytest.mark.parametrize("target", ["data/db2", "current", "/"])
async def test_link_to_other_data_or_a_view_of_the_host_does_not_prevent_it(site, target):
    site.deploy(site.link(target))
    survey = await site.survey()
    assert [it.resolved_path for it in survey.copies] == [str(site.root / "data/db")]
    await stack_restores._commit(site, survey, record(survey))


async def test_commit_is_refused_if_the_link_appears_during_the_upload(site):
    site.deploy(str(site.root / "current"))
    survey = await site.survey()
    site.link("data/db")
    with pytest.raises(ConflictError, match=REFUSAL):
        await stack_restores._commit(site, survey, record(survey))


def spelling(site, kind, name):
    """Return a host path that leads into a volume."""
    data = data_directory(site.root / "node", name)
    if kind == "link":
        return site.link(data)
    return f"/var/lib/docker/volumes/{name}/_data/sub" if kind == "docker" else str(data)


@pytest.mark.parametrize("kind", ["real", "docker", "link"])
async def test_restore_is_refused_if_another_stack_binds_the_directory_of_a_volume(site, kind):
    site.deploy(spelling(site, kind, "staging_data"), name="blog_web")
    with pytest.raises(ConflictError, match="blog_web uses staging_data through /"):
        await site.survey("shop_data")


@pytest.mark.parametrize("is_running", [False, True])
async def test_restore_is_refused_if_a_container_has_a_link_to_it(site, is_running):
    site.container(site.link("data/db"), is_running=is_running)
    with pytest.raises(ConflictError, match=r"box uses .*/data/db through .*/current"):
        await site.survey()


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("kind", ["real", "docker", "link"])
async def test_own_volume_is_replaced_only_while_other_users_are_stopped(site, kind, is_running):
    site.deploy("shop_data", replicas=1)
    site.container(spelling(site, kind, "shop_data"), is_running=is_running)
    if is_running:
        with pytest.raises(ConflictError, match=r"box uses shop_data through .* Stop it first"):
            await site.survey("shop_data", "shop")
    else:
        assert (await site.survey("shop_data", "shop")).copies


@pytest.mark.parametrize("source", ["shop_data", "/var/lib/docker/volumes/shop_data/_data"])
async def test_container_that_has_never_run_must_be_removed(site, source):
    site.deploy("shop_data", replicas=1)
    kind = MountKind.BIND if source.startswith("/") else MountKind.VOLUME
    create = make(mounts=(Mount(kind, "/0", source),))
    site.world.apply(containers.decide(site.world.snapshot, "a", create, site.now()))
    site.world.run()
    with pytest.raises(ConflictError, match=r"not part of shop\. Remove it first"):
        await site.survey("shop_data", "shop")


@pytest.mark.parametrize("source", ["/", "/var/lib/docker", "/var/lib/docker/volumes", "node"])
async def test_view_of_all_volumes_does_not_prevent_it(site, source):
    site.container(str(site.root / source), is_running=True)
    assert (await site.survey("shop_data")).copies


async def test_commit_is_refused_if_a_container_starts_during_the_upload(site):
    survey = await site.survey("shop_data")
    site.container(spelling(site, "docker", "staging_data"), is_running=True)
    with pytest.raises(ConflictError, match="box uses staging_data"):
        await stack_restores._commit(site, survey, record(survey))


async def test_installation_waits_for_a_container_that_starts_after_the_commit(site, monkeypatch):
    async def post(path, value):
        await restore_copies.install(site, request_with(path, value))

    async def install():
        return await restore_driver._perform(site, NodeWork(restore, copy, RestoreStep.INSTALL))

    monkeypatch.setattr(restore_driver, "NodeApi", lambda *_: SimpleNamespace(post=post))
    site.snapshot = lambda: site.world.snapshot
    site.request_removal = AsyncMock()
    (copy,) = (await site.survey()).copies
    restore = Restore("r", "staging", (copy,), (), "old", 0)
    place = (site.root / "data/db", ".restore-r-0")
    (restore_staging.create(*place, "") / "restored").touch()
    restore_staging.seal(*place, "")
    site.container(site.link("data/db"), is_running=True)
    assert f"using it through {site.root}/current" in await install()
    assert (site.root / "data/db/sub").exists()

    site.end_container()
    assert await install() == ""
    assert (site.root / "data/db/restored").exists()


def request_with(path, value):
    request = make_mocked_request("POST", path, {"Content-Type": "application/json"})
    request.read = AsyncMock(return_value=msgspec.json.encode(value))
    return request


def record(survey):
    return SimpleNamespace(id="r", stack="staging", copies=survey.copies)
