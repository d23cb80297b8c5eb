"""Generates the key pair that signs endpoint records if the cluster has none (pure).

Without a key, nodes reject all endpoint records. New clusters are created with a key.
"""

from __future__ import annotations

from dataclasses import replace

from cluster.allocation.tokens import new_key
from cluster.state.changes import Change, PutCluster
from cluster.state.snapshot import Snapshot


def decide(snapshot: Snapshot, secret: bytes) -> list[Change]:
    """Return the change that adds an allocation key, or no change if the cluster already has one.

    Args:
        snapshot: The cluster state.
        secret: The private key to use: `cluster.allocation.tokens.SECRET_BYTES` random bytes.
    """
    cluster = snapshot.cluster
    if cluster is None or cluster.allocation_keys:
        return []
    changed = replace(cluster, allocation_keys=(new_key(secret),))
    return [PutCluster(changed, expect=cluster.meta.version)]
