"""No spec hides an anonymous volume that has no binding."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from cluster.api.admission.volume_settings import ListedVolume
from cluster.api.swarm import anonymous_volumes
from cluster.model.container import Mount, MountKind
from cluster.model.errors import FailedPreconditionError
from cluster.model.faults import Fault, FaultKind
from cluster.model.ids import NodeId, ServiceId
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.model.stack.image_volumes import SERVICE_LABEL, SLOT_LABEL, TARGET_LABEL
from cluster.model.task import TaskState, TaskStatus
from cluster.model.task_data import FOUND_DATA
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutService, PutVolumeBinding, ReportStatus
from tests.support.remedies import printed_commands
from tests.unit.control.world import World

NODE = NodeId("a")
NAME = "f" * 64
LABELS = {SERVICE_LABEL: "db", SLOT_LABEL: "1", TARGET_LABEL: "/db/data"}
NAMED = Mount(MountKind.VOLUME, "/db/data", "data")
PARENT = Mount(MountKind.VOLUME, "/db", "parent")


def spec(*mounts: Mount, image: str = "x") -> ServiceSpec:
    return ServiceSpec("db", TaskSpec(image, mounts=mounts))


class Cluster:
    """One node, which has retained a volume of the service `db`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.world = World()
        self.world.handle("cluster\nnode a")
        self.listing = AsyncMock(return_value={NAME: ListedVolume(NAME, labels=LABELS)})
        monkeypatch.setattr(anonymous_volumes, "volumes_of", self.listing)

    def deploy(self, stored: ServiceSpec) -> None:
        self.world.apply([PutService(Service(ServiceId("db"), stored))])
        self.world.run()

    async def refusal(self, changed: ServiceSpec, level: int = FOUND_DATA.level) -> str:
        snapshot = self.world.snapshot
        node = snapshot.nodes[NODE]
        faults = (Fault(FaultKind.ANONYMOUS_VOLUME, f"db:{NAME}"),)
        node = replace(node, description=replace(node.description, faults=faults))
        snapshot = replace(snapshot, nodes={NODE: node}, level=level)
        stored = snapshot.services.get(ServiceId("db"))
        try:
            await anonymous_volumes.check_anonymous_volumes(Mock(), stored, changed, snapshot)
        except FailedPreconditionError as error:
            return str(error)
        return ""


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    return Cluster(monkeypatch)


@pytest.mark.parametrize("is_deployed", [False, True])
async def test_copy_goes_to_the_volume_of_the_spec(cluster: Cluster, is_deployed: bool) -> None:
    if is_deployed:
        cluster.deploy(spec())
    *stop, copy, remove = printed_commands(await cluster.refusal(spec(NAMED)), "To keep it")
    assert stop == ["service scale db=0"] * is_deployed
    assert copy.endswith("volume restore --force --node a data")
    assert remove == f"volume rm --force --node a {NAME}"


async def test_copy_does_not_replace_a_bound_volume(cluster: Cluster) -> None:
    cluster.world.apply([PutVolumeBinding(VolumeBinding("data", "other", 1, NODE, "a"))])
    assert f"Then mount db-from-{NAME:.12} at /db/data" in await cluster.refusal(spec(NAMED))


async def test_next_task_does_not_hide_a_volume_below_a_named_one(cluster: Cluster) -> None:
    cluster.deploy(spec(PARENT))
    assert not await cluster.refusal(replace(spec(PARENT), replicas=0))
    assert "anonymous volume at /db/data" in await cluster.refusal(spec(PARENT, image="y"))


async def test_unrelated_change_is_accepted(cluster: Cluster) -> None:
    cluster.deploy(spec())
    assert not await cluster.refusal(spec(Mount(MountKind.VOLUME, "/logs", "logs")))
    assert not await cluster.refusal(spec(Mount(MountKind.TMPFS, "/db/data")))
    assert not await cluster.refusal(replace(spec(NAMED), name="other"))


async def test_silent_node_blocks_only_new_storage_of_its_service(cluster: Cluster) -> None:
    cluster.deploy(spec())
    cluster.listing.return_value = None
    assert "does not respond" in await cluster.refusal(spec(NAMED))
    assert not await cluster.refusal(spec(image="y"))
    assert not await cluster.refusal(replace(spec(NAMED), name="other"))


async def test_new_mount_waits_for_the_end_of_an_upgrade(cluster: Cluster) -> None:
    cluster.listing.return_value = {}
    cluster.deploy(spec())
    (task,) = cluster.world.snapshot.tasks.values()
    cluster.world.apply([ReportStatus(task.id, NODE, TaskStatus(TaskState.RUNNING))])
    assert "finish the upgrade" in await cluster.refusal(spec(NAMED), FOUND_DATA.level - 1)
    assert not await cluster.refusal(spec(image="y"), FOUND_DATA.level - 1)
    assert not await cluster.refusal(spec(NAMED))
