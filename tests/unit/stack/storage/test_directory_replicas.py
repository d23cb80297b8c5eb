"""Replicas share a relative directory that has their image's data only if the file says so."""

from __future__ import annotations

import pytest

from cluster.model.labels import SHARED_VOLUMES_LABEL
from tests.support.prerequisites import IMAGES, requires
from tests.unit.stack.project_directory import Client
from tests.unit.stack.staged_deployments import specs
from tests.unit.stack.storage.test_image_volumes import client, deploy

__all__ = ["client"]
pytestmark = requires(IMAGES)


@pytest.mark.parametrize("target", ["/data", "/data/pg"])
async def test_second_replica_of_a_database_is_refused(client: Client, target: str) -> None:
    volumes = ["./d:/data"] if target == "/data" else [f"./d:{target}", "./e:/data"]
    await deploy(client, volumes=volumes)
    output = await deploy(client, volumes=volumes, deploy={"replicas": 2}, code=1)
    assert f"`{SHARED_VOLUMES_LABEL}: 'true'`" in output
    assert "`max_replicas_per_node: 1`" in output
    assert specs(client.shell)["s_db"].replicas == 1


async def test_replicas_that_share_go_on_sharing_without_the_label(client: Client) -> None:
    declared = {"replicas": 2, "labels": {SHARED_VOLUMES_LABEL: "true"}}
    await deploy(client, volumes=["./d:/data"], deploy=declared)
    await deploy(client, volumes=["./d:/data"], deploy={"replicas": 3})
    assert specs(client.shell)["s_db"].settings.shares_volumes


async def test_replicas_can_ask_for_a_copy_per_node(client: Client) -> None:
    apart = {"replicas": 2, "placement": {"max_replicas_per_node": 1}}
    await deploy(client, volumes=["./d:/data"], deploy=apart)
    assert not specs(client.shell)["s_db"].settings.shares_volumes
