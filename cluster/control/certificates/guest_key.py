"""Derives the private keys of the cluster's ends of guests' WireGuard tunnels (pure).

A laptop's configuration names the public key, so the key must last as long as the guest. The
leader generates one secret when the first tunnel is attached, and all keys are derived from it.

Source: decision 0034.
"""

from __future__ import annotations

import hmac
from dataclasses import replace

from cluster.model.cluster import Cluster
from cluster.model.standalone import GuestKind
from cluster.model.task import Task
from cluster.state.changes import Change, PutCluster
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import Group


def decide(snapshot: Snapshot, secret: bytes) -> list[Change]:
    """Return the change that makes `secret` the `Cluster.guest_key`, if one is needed."""
    cluster = snapshot.cluster
    if cluster is None or cluster.guest_key:
        return []
    if not any(tasks.derive(_has_tunnel) for tasks in snapshot.tasks.by_node.values()):
        return []
    return [PutCluster(replace(cluster, guest_key=secret), expect=cluster.meta.version)]


def private_key(cluster: Cluster | None, task: Task) -> bytes:
    """Return the 32-byte key of a task's tunnel, or empty bytes if it has none yet.

    Nodes choose the IDs of their guests. The node and the creation time are inputs too, so
    that no node obtains the key of an earlier guest by reusing its ID.
    """
    if cluster is None or not cluster.guest_key or not _is_tunnel(task):
        return b""
    identity = f"{task.node} {task.id} {task.meta.created_at!r}"
    return hmac.digest(cluster.guest_key, identity.encode(), "sha256")


def _is_tunnel(task: Task) -> bool:
    return task.guest is not None and task.guest.kind is GuestKind.WIREGUARD


def _has_tunnel(tasks: Group) -> bool:
    return any(map(_is_tunnel, tasks.values()))
