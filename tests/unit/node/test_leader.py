"""The leader's loops."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from cluster.control.liveness import Evidence
from cluster.model.cluster import Cluster, ClusterSpec, JoinTokens
from cluster.model.ids import ClusterId, NodeId
from cluster.model.meta import Meta
from cluster.model.node import Node, NodeDescription, NodeSpec, NodeState, Role
from cluster.node.leader import Leader
from cluster.state.changes import PutCluster, PutNode
from cluster.store.local import LocalConsensus
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica
from tests.unit.virtual_time import virtual


async def test_a_cluster_of_an_older_version_gets_a_key_for_its_allocations() -> None:
    replica = Replica()
    proposer = Proposer(LocalConsensus(replica))
    cluster = Cluster(ClusterId("c"), ClusterSpec(), b"", b"", JoinTokens("", ""))
    spec = NodeSpec(Role.MANAGER)
    node = Node(NodeId("a"), spec, NodeDescription("a"), 1, state=NodeState.READY)
    await proposer.propose([PutCluster(cluster), PutNode(node)])
    leader = Leader(
        replica=replica,
        proposer=proposer,
        evidence=lambda at: Evidence(at, {}, frozenset()),
        clock=lambda: 1_800_000_000.0,
        rng=Random(1),
    )
    async with asyncio.timeout(10), asyncio.TaskGroup() as group:
        leading = group.create_task(leader.run())
        with replica.watch() as changed:
            while not (made := replica.snapshot().cluster) or not made.allocation_keys:
                await changed.wait()
                changed.clear()
        leading.cancel()


@pytest.mark.parametrize("step_s", [-3000, 3000])
@virtual
async def test_a_silent_node_gets_its_grace_however_the_clock_is_set(step_s: int) -> None:
    replica, epoch = Replica(), 1_800_000_000.0
    proposer = Proposer(LocalConsensus(replica))
    spec, meta = NodeSpec(Role.WORKER), Meta(created_at=epoch)
    node = Node(NodeId("a"), spec, NodeDescription("a"), 1, state=NodeState.READY, meta=meta)
    await proposer.propose([PutNode(node)])
    leader = Leader(
        replica=replica,
        proposer=proposer,
        evidence=lambda at: Evidence(at, {}, frozenset()),
        clock=lambda: epoch + asyncio.get_running_loop().time(),
        rng=Random(1),
    )
    async with asyncio.TaskGroup() as group:
        leading = group.create_task(leader.run())
        await asyncio.sleep(1)
        epoch += step_s
        await asyncio.sleep(13)
        assert replica.snapshot().nodes[node.id].state is NodeState.READY
        await asyncio.sleep(2)
        assert replica.snapshot().nodes[node.id].state is NodeState.DOWN
        leading.cancel()
