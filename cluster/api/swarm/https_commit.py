"""Commits changes to HTTPS services and their secrets one at a time, to prevent conflicts.

Two concurrent requests could give the same hostname to two different services. The usual version
check would miss this, because each request changes a different object. Each of these transactions
therefore also rewrites the cluster object, which increases its version. The second transaction then
fails its version check, and is validated again against the new state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cluster.api.admission.hostnames import check_hostnames, check_new_secret
from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.http.request import fresh_snapshot, require_cluster
from cluster.model.errors import OutOfSequenceError, UnavailableError
from cluster.model.secret_config import FileKind, SecretOrConfig
from cluster.state.changes import Change, PutCluster, PutService
from cluster.state.snapshot import Snapshot

ATTEMPTS_MAX = 100
"""Maximum number of attempts to commit a change to HTTPS settings.

An attempt is repeated only if a concurrent request committed its own change first.
"""


async def commit_service(backend: ClusterStore, snapshot: Snapshot, change: PutService) -> None:
    """Commit a service, rechecking its HTTPS settings if another change was committed first.

    Args:
        backend: The cluster store.
        snapshot: The state against which the service was validated.
        change: The change that creates or updates the service.

    Raises:
        ClusterError: If the service conflicts with a later change, or the commit fails.
    """
    service, known = change.service, snapshot.services.get(change.service.id)
    if service.spec.https is None or (known and known.spec.https == service.spec.https):
        await backend.propose([change])
        return

    def check(latest: Snapshot) -> None:
        check_hostnames(service.spec, service.id, latest, backend.now())

    await _serialize(backend, snapshot, [change], check)


async def commit_file(
    backend: ClusterStore, snapshot: Snapshot, file: SecretOrConfig, changes: Sequence[Change]
) -> None:
    """Commit a change that creates or replaces a secret or config.

    If the secret holds a TLS certificate and a concurrent change is committed first, the
    certificate is validated again against the HTTPS services in the new state.

    Args:
        backend: The cluster store.
        snapshot: The state against which `file` was validated.
        file: The secret or config that the changes install.
        changes: The transaction to commit.

    Raises:
        ClusterError: If the secret conflicts with a later change, or the commit fails.
    """
    if file.kind is not FileKind.SECRET or b"CERTIFICATE-----" not in file.data:
        await backend.propose(changes)
        return
    await _serialize(
        backend, snapshot, changes, lambda latest: check_new_secret(file, latest, backend.now())
    )


async def _serialize(
    backend: ClusterStore,
    snapshot: Snapshot,
    changes: Sequence[Change],
    check: Callable[[Snapshot], None],
) -> None:
    for _ in range(ATTEMPTS_MAX):
        cluster = require_cluster(snapshot)
        try:
            await backend.propose([*changes, PutCluster(cluster, expect=cluster.meta.version)])
        except OutOfSequenceError:
            snapshot = await fresh_snapshot(backend)
            if require_cluster(snapshot).meta.version == cluster.meta.version:
                raise  # one of `changes` is outdated
            check(snapshot)
        else:
            return
    raise UnavailableError(
        "failed to commit HTTPS settings: too many simultaneous changes; try again"
    )
