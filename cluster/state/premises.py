"""Checks the facts on which a delayed transaction depends (pure, deterministic).

Source: `docs/decisions/0094-transactions-state-their-premises.md`.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.model.errors import ConflictError, ForbiddenError
from cluster.state import changes as c
from cluster.state.snapshot import Snapshot


def check_premises(snapshot: Snapshot, changes: Iterable[c.Change]) -> None:
    """Raise ClusterError if a `Premise` among the changes does not hold."""
    for change in changes:
        if isinstance(change, c.ExpectUser):
            users = snapshot.cluster.users if snapshot.cluster else ()
            if all(user.fingerprint.hex() != change.fingerprint for user in users):
                raise ForbiddenError("the client certificate was revoked")
        elif isinstance(change, c.ExpectVolume):
            version = snapshot.volume_versions.get(change.volume, 0)
            if version != change.version:
                raise ConflictError(
                    f"a move or restore of volume {change.volume} has begun meanwhile: check "
                    "`hivewire volume ls` before you try again"
                )
