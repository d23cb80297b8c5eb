"""New data for a secret or config that services use, and the way back (pure).

Data never changes, so an update makes a new object. It takes the old one's name and labels, and the
old one's place in every service, whose tasks are then replaced as after any update. The old one is
kept as `NAME@1`, `NAME@2`, …: a name that nobody can give. A rollback lets the two change places.

Invariant: one transaction does all of it, or nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from cluster.api.docker_json.file_reference import with_file
from cluster.model.errors import FailedPreconditionError
from cluster.model.secret_config import FileKind, SecretOrConfig
from cluster.model.service import Service
from cluster.state.changes import Change, DeleteFile, PutFile, PutService, RelabelFile
from cluster.state.secrets_configs import references
from cluster.state.snapshot import Snapshot


def next_revision(snapshot: Snapshot, kind: FileKind, name: str) -> int:
    """Return the number of the next version of a name."""
    return 1 + max((file.revision for file in _versions(snapshot, kind, name)), default=0)


def users(snapshot: Snapshot, file: SecretOrConfig) -> list[Service]:
    """Return the services that use a secret or config."""
    return [it for it in snapshot.services.values() if file.id in references(it.spec.task)]


def update(
    snapshot: Snapshot, old: SecretOrConfig, new: SecretOrConfig, now: float
) -> list[Change]:
    """Return the changes that put `new` in the place of `old`; of earlier ones only `old` stays.

    now: Unix time, seconds.
    """
    unused = [
        DeleteFile(file.id)
        for file in _versions(snapshot, old.kind, old.name)
        if file.replaced and not users(snapshot, file)
    ]
    return [*unused, _retire(old, now), PutFile(new), *_switch(snapshot, old, new, now)]


def rollback(
    snapshot: Snapshot, current: SecretOrConfig, now: float
) -> tuple[SecretOrConfig, list[Change]]:
    """Return the version that `current` replaced, and the changes that bring it back.

    Raises:
        FailedPrecondition: there is none.
    """
    kept = [it for it in _versions(snapshot, current.kind, current.name) if it.replaced]
    if not kept:
        raise FailedPreconditionError(f"{current.kind} {current.name} has no version to go back to")
    last = max(kept, key=lambda file: file.meta.version)
    restored = RelabelFile(last.id, current.name, last.labels, now, expect=last.meta.version)
    return last, [_retire(current, now), restored, *_switch(snapshot, current, last, now)]


def _versions(snapshot: Snapshot, kind: FileKind, name: str) -> list[SecretOrConfig]:
    return [
        file
        for file in snapshot.files.values()
        if file.kind is kind and name in (file.name, file.replaced)
    ]


def _retire(file: SecretOrConfig, now: float) -> RelabelFile:
    kept_as = f"{file.name}@{file.revision}"
    return RelabelFile(
        file.id, kept_as, file.labels, now, replaced=file.name, expect=file.meta.version
    )


def _switch(
    snapshot: Snapshot, old: SecretOrConfig, new: SecretOrConfig, now: float
) -> Iterator[PutService]:
    """Yield the services that use `old` as they are with `new`."""
    for service in users(snapshot, old):
        changed = replace(
            service,
            spec=with_file(service.spec, old.id, new.id),
            previous_spec=service.spec,
            meta=replace(service.meta, updated_at=now),
        )
        yield PutService(changed, expect=service.meta.version)
