"""Tests that a restore under another name finds the links in the paths of other stacks."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
from yarl import URL

from cluster.api.admin import restore_copies, stack_restores
from cluster.linux.mount_table import mount_of, read_mountinfo, read_mounts
from cluster.model.container import Mount, MountKind
from cluster.model.errors import ConflictError
from cluster.state.changes import PutService
from cluster.volumes.store import VolumeStore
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

    def deploy(self, source, replicas=0):
        self.world.handle(f"service shop_db {IN_SHOP} replicas={replicas}")
        (service,) = self.world.snapshot.services.values()
        kind = MountKind.BIND if source.startswith("/") else MountKind.VOLUME
        task = replace(service.spec.task, mounts=(Mount(kind, "/0", source),))
        changed = replace(service, spec=replace(service.spec, task=task))
        self.world.apply([PutService(changed, expect=service.meta.version)])
        run(self.world, "run")

    async def call(self, path, value, kind):
        body = AsyncMock(return_value=msgspec.json.encode(value))
        request = SimpleNamespace(query=URL(path).query, read=body)
        return msgspec.json.decode((await restore_copies.check(self, request)).body, type=kind)

    async def transact(self, decide):
        return decide(self.world.snapshot)

    async def survey(self):
        manifest = archive(volume(str(self.root / "data/db"), "shop_db.1"))
        request = SimpleNamespace(query={"stack": "staging"})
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


def record(survey):
    return SimpleNamespace(id="r", stack="staging", copies=survey.copies)
