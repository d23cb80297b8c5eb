"""Derives the private keys of the cluster's ends of guests' WireGuard tunnels (pure).

A laptop's configuration names the public key, so the key must last as long as the guest. The
leader generates one secret when the first tunnel is attached, and all keys are derived from it.

Source: `docs/design/data-plane.md`.
"""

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
    """Return the 32-byte key of a task's tunnel, or empty bytes if it has none or is suspended.

    Nodes choose the IDs of their guests. The node and the creation time are inputs too, so
    that no node obtains the key of an earlier guest by reusing its ID.
    """
    if cluster is None or not cluster.guest_key or not is_tunnel(task):
        return b""
    if is_suspended(cluster, task):
        return b""
    identity = f"{task.node} {task.id} {task.meta.created_at!r}"
    return hmac.digest(cluster.guest_key, identity.encode(), "sha256")


def is_suspended(cluster: Cluster, guest: Task) -> bool:
    """Return whether a restore has suspended a guest, which has not been attached again since."""
    recovery = cluster.recovery
    is_restored = recovery is not None and guest.allocation < recovery.resumed_index
    return is_restored and guest.id in cluster.suspended


def is_tunnel(task: Task) -> bool:
    """Return whether a task is a guest that connects through WireGuard, such as a laptop."""
    return task.guest is not None and task.guest.kind is GuestKind.WIREGUARD


def _has_tunnel(tasks: Group) -> bool:
    return any(map(is_tunnel, tasks.values()))
