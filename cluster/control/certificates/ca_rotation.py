"""Rotates the cluster's root CA (pure).

A rotation has three steps, and each begins when all nodes have completed the previous one:

1. Nodes trust both the old and the new root.
2. The new root signs the node certificates.
3. Nodes trust only the new root.

The current step is replicated, so a new leader continues the rotation. A node that is down blocks
the rotation until it returns or is removed, because it would otherwise be locked out.
"""

from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256

from cluster.model.cluster import JoinTokens
from cluster.model.node import NodeState
from cluster.state.changes import Change, PutCluster
from cluster.state.snapshot import Snapshot


def decide(snapshot: Snapshot, new_tokens: Callable[[bytes], JoinTokens]) -> list[Change]:
    """Return the change for the next step of a CA rotation, once all nodes have completed the last.

    Args:
        snapshot: The cluster state.
        new_tokens: Generates join tokens for a PEM root certificate. Tokens identify the signing
            root, so they change when the new root starts signing.
    """
    cluster = snapshot.cluster
    if cluster is None or cluster.next_ca is None:
        return []
    following = cluster.next_ca
    descriptions = [node.description for node in snapshot.nodes.values()]
    if not following.is_signing:
        trusted = sha256(cluster.trusted_roots).digest()
        if any(description.trusted != trusted for description in descriptions):
            return []
        changed = replace(
            cluster,
            next_ca=replace(following, is_signing=True),
            join_tokens=new_tokens(following.root.certificate),
        )
    else:
        issuer = sha256(following.root.certificate).digest()
        if any(description.issuer != issuer for description in descriptions):
            return []
        changed = replace(
            cluster,
            ca_certificate=following.root.certificate,
            ca_key=following.root.key,
            next_ca=None,
        )
    return [PutCluster(changed, expect=cluster.meta.version)]


def is_advancing(snapshot: Snapshot) -> bool:
    """Return whether nodes are about to reconnect for a rotation that no down node blocks."""
    cluster = snapshot.cluster
    if cluster is None:
        return False
    live = [it.description for it in snapshot.nodes.values() if it.state is not NodeState.DOWN]
    if cluster.next_ca is not None:
        return len(live) == len(snapshot.nodes)
    trusted = sha256(cluster.trusted_roots).digest()
    return any(it.trusted not in (b"", trusted) for it in live)
