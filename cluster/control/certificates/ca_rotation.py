"""Replaces the cluster's root certificate (pure).

Three steps, each when all nodes have taken the one before: they trust both roots; the new one signs
their certificates; they trust the new one only. Every step is in the replicated state, so whoever
leads goes on with it. A node that is down holds it up: it would be shut out. Remove it, or wait.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256

from cluster.model.cluster import JoinTokens
from cluster.state.changes import Change, PutCluster
from cluster.state.snapshot import Snapshot


def decide(snapshot: Snapshot, new_tokens: Callable[[bytes], JoinTokens]) -> list[Change]:
    """Return the next step, if it is time for one.

    new_tokens: makes join tokens for a root (PEM): they name it, so they change with the second
    step.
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
            backup_key=cluster.effective_backup_key,
            next_ca=None,
        )
    return [PutCluster(changed, expect=cluster.meta.version)]
