"""Takes votes back, on the leader: those of managers that were demoted or removed.

A manager is what its node object says. It asks for its vote itself when it becomes one
(`manager`); one that is not wished any more may be dead, so the leader acts.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Set as AbstractSet

from cluster.consensus.node import RaftNode
from cluster.model.errors import ClusterError
from cluster.model.ids import NodeId
from cluster.model.node import Role
from cluster.state.snapshot import Snapshot
from cluster.store.replica import Replica

logger = logging.getLogger(__name__)

RETRY_S = 1.0
"""After a vote could not be taken back: the others may have no majority without it."""


def stale_voters(snapshot: Snapshot, members: AbstractSet[str]) -> list[NodeId]:
    """Return the members of Raft that are to be managers no more (pure)."""
    if snapshot.cluster is None:  # it is being founded
        return []
    managers = {n.id for n in snapshot.nodes.values() if n.spec.role is Role.MANAGER}
    return sorted(map(NodeId, members - managers))


async def remove_stale_voters(replica: Replica, raft: RaftNode) -> None:
    """Keep Raft's members to the managers of the replicated state, until cancelled."""
    with replica.watch() as changed:
        while True:
            changed.clear()
            retry_s = None
            for node in stale_voters(replica.snapshot(), raft.members().keys()):
                try:
                    await raft.remove_member(node)
                    logger.info("no manager any more: node=%s", node)
                except ClusterError as error:
                    logger.warning("vote not taken back, will retry: node=%s error=%s", node, error)
                    retry_s = RETRY_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(retry_s):
                    await changed.wait()
