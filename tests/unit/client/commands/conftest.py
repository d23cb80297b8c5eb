"""A manager and a worker with real volume stores."""

import asyncio
import socket
from collections.abc import AsyncGenerator
from pathlib import Path
from random import Random

import pytest

from cluster.aio.reconcile import reconcile
from cluster.api.server import serve
from cluster.control.volumes.moves import stop_users
from cluster.model.ids import NodeId
from cluster.model.node import Role
from cluster.model.volume import VolumeBinding
from cluster.state.changes import (
    PutNode,
    PutVolumeBinding,
)
from cluster.volumes.store import VolumeStore
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.client.conftest import Shell

WORKER = make_node(NodeId("w" * 25), "w1", Role.WORKER, 2)
CREATE_SERVICE = ("service", "create", "--detach", "--no-resolve-image")
"""Resolving an image would start a sandbox, which takes longer than most of these tests."""


@pytest.fixture
async def target(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncGenerator[VolumeStore]:
    """Bind the volume `data` of a stopped service to the manager; yield a worker's store."""
    manager, worker = shell.backend, MemoryBackend("w1")
    manager.volumes = VolumeStore(tmp_path / "n1", manager.now)
    worker.volumes = VolumeStore(tmp_path / "w1", worker.now)

    async def connect(node: NodeId) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(tmp_path / "w.sock" if node == WORKER.id else shell.socket))
        return connection

    monkeypatch.setattr(manager, "connect_node", connect)
    monkeypatch.setattr(worker, "request_removal", manager.request_removal)
    monkeypatch.setattr(worker, "agent", lambda: worker)
    (own,) = manager.snapshot().nodes
    await shell.run(*CREATE_SERVICE, "--name=db", "--replicas=0", "nginx")
    await manager.commit(
        [PutNode(WORKER), PutVolumeBinding(VolumeBinding("data", "db", 1, own, "n1"))]
    )
    await manager.volumes.create("data", {}, {})
    with manager.watch() as changed:
        async with serve(worker, tmp_path / "w.sock"), asyncio.TaskGroup() as group:
            loop = group.create_task(
                reconcile(
                    "moves",
                    changed,
                    manager.snapshot,
                    lambda it: stop_users(it, 0, Random(0)),
                    manager.commit,
                )
            )
            yield worker.volumes
            loop.cancel()
    manager.volumes.close()
    worker.volumes.close()
