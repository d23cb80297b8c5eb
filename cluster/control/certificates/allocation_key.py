"""Generates the key pair that signs endpoint records if the cluster has none (pure).

An endpoint record tells the other nodes the address of a task. Nodes accept a record only if the
managers signed it with this key, called the allocation key. New clusters are created with a key, so
only clusters from older releases need one generated.
"""

from __future__ import annotations

from dataclasses import replace

from cluster.allocation.tokens import new_key
from cluster.state.changes import Change, PutCluster
from cluster.state.snapshot import Snapshot


def decide(snapshot: Snapshot, secret: bytes) -> list[Change]:
    """Return the change that gives the cluster a key for signing task address records.

    The result is empty if the cluster already has such a key (`Cluster.allocation_keys`).

    Args:
        snapshot: The cluster state.
        secret: The private key to use: `cluster.allocation.tokens.SECRET_BYTES` random bytes.
    """
    cluster = snapshot.cluster
    if cluster is None or cluster.allocation_keys:
        return []
    changed = replace(cluster, allocation_keys=(new_key(secret),))
    return [PutCluster(changed, expect=cluster.meta.version)]
