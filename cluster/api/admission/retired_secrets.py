"""Remembers the retired values of secrets, and keeps deployments from restoring them (pure).

Invariant: a retired value returns only if a command asks for that value: `secret update` or
`service update`. It may have leaked, so neither an old checkout nor a rollback brings it back. A
value is retired when its secret gets another one, or when a service gets another secret at the same
path.

Example: `key` is rotated from A to B. A rollback would give `web` A again, so it is refused::

    $ echo A | hivewire secret create key -
    $ hivewire service create -d --name web --secret key host true
    $ echo B | hivewire secret update -d key -
    $ hivewire service rollback -d web
    ...the rollback would restore a retired value of secret key...
    $ hivewire secret update -d --rollback key

The last command asks for A, and so retires B::

    $ hivewire service rollback -d web
    ...the rollback would restore a retired value of secret key...

A stack file with a retired value is refused too, even under a new name. For that, the current
version of a secret keeps the digests of all values that it succeeds. They stay on the managers,
because a reader could test guesses of a password with them.

Source: `docs/design/deployments.md`.
"""

import hashlib
import posixpath
import shlex
from collections.abc import Container, Iterable, Iterator

from cluster.model.container import FileReference
from cluster.model.errors import FailedPreconditionError
from cluster.model.label_names import STACK_LABEL
from cluster.model.secret_config import (
    EMPTY_TEMPLATE,
    RETIRED_VALUES_MAX,
    FileKind,
    SecretOrConfig,
)
from cluster.model.service import Service, ServiceSpec
from cluster.state.changes import RelabelFile
from cluster.state.secrets_configs import versions_of
from cluster.state.snapshot import Snapshot


def retired_by(snapshot: Snapshot, new: SecretOrConfig) -> tuple[bytes, ...]:
    """Return the digests that `new` must keep when it becomes the current version of its name."""
    if new.kind is not FileKind.SECRET:
        return ()
    return _newest(_values(snapshot, new.replaced or new.name))


def retire_by_path(snapshot: Snapshot, service: Service, now: float) -> list[RelabelFile]:
    """Return the changes that let the secrets of an updated service succeed those at their paths.

    Args:
        snapshot: The state before the update.
        service: The service with its new spec.
        now: Current Unix time in seconds.
    """
    old = snapshot.services.get(service.id)
    old_names = {_path(it): it.base_name for it in old.spec.task.secrets} if old else {}
    changes: dict[str, RelabelFile] = {}
    for reference in service.spec.task.secrets:
        predecessor = old_names.get(_path(reference), reference.base_name)
        secret = snapshot.files.get(reference.id)
        if predecessor == reference.base_name or secret is None:
            continue
        known = changes[secret.id].retired if secret.id in changes else secret.retired
        if retired := _newest([*known, *_values(snapshot, predecessor)]):
            changes[secret.id] = RelabelFile(
                secret.id, secret.name, secret.labels, now, secret.replaced, retired=retired
            )
    return list(changes.values())


def check_content(snapshot: Snapshot, new: SecretOrConfig) -> None:
    """Check that a deployment does not give a secret a value that it has retired.

    Raises:
        FailedPreconditionError: If it does.
    """
    if new.kind is not FileKind.SECRET or not _is_retired(snapshot, new.name, new.data):
        return
    command = _restore_command(snapshot, new.name, new.data)
    raise FailedPreconditionError(
        "its source has a retired value. To keep the current value, update the source or, if it is "
        f"a file, delete it. To restore the retired value, run `hivewire {command}`"
    )


def check_switch(snapshot: Snapshot, service: Service, committed: Snapshot) -> None:
    """Check that a stack's deployment does not restore a retired value under another name.

    Args:
        snapshot: The state before the update.
        service: The service with its new spec.
        committed: `snapshot` without the earlier steps of a trial, on which the remedy must work.

    Raises:
        FailedPreconditionError: If it does.
    """
    stored = snapshot.services.get(service.id)
    if stored is None or STACK_LABEL not in stored.spec.labels:
        return
    for dropped, added in _restored(snapshot, stored.spec, service.spec):
        commands = [_switch_command(stored.spec.name, dropped, added)]
        if added.id not in committed.files:
            verb = "update" if _current(committed, added.name) else "create"
            commands.insert(0, f"secret {verb} {added.name} FILE")
        remedy = " and ".join(f"`hivewire {it}`" for it in commands)
        raise FailedPreconditionError(
            f"secret {added.name} has a retired value, which {dropped.name} has replaced. "
            f"Update the Compose file or, to restore the retired value, run {remedy}"
        )


def check_rollback(snapshot: Snapshot, current: ServiceSpec, previous: ServiceSpec) -> None:
    """Check that a service's previous spec has no value that was retired since.

    Raises:
        FailedPreconditionError: If it has.
    """
    name = current.name
    keep = (
        "To undo only the other changes, use `service update` or, for a stack, "
        "`hivewire stack rollback`. To restore the retired value, run"
    )
    for dropped, added in _restored(snapshot, current, previous):
        raise FailedPreconditionError(
            f"the rollback would restore a retired value: secret {dropped.name} has replaced "
            f"{added.name}. {keep} `hivewire {_switch_command(name, dropped, added)}`"
        )
    for reference, secret in _superseded(
        snapshot, previous, {it.id for it in current.task.secrets}
    ):
        if _is_retired(snapshot, reference.name, secret.data):
            raise FailedPreconditionError(
                f"the rollback would restore a retired value of secret {reference.name}. {keep} "
                f"`hivewire {_restore_command(snapshot, reference.name, secret.data)}`"
            )


def check_versions(snapshot: Snapshot, service: Service) -> None:
    """Check that no secret was rotated since a client chose the versions for a service.

    Raises:
        FailedPreconditionError: If the service would newly get an earlier version.
    """
    # A derived job has the versions of its parent.
    names = (service.spec.name, service.spec.settings.job_of)
    owners = (it.spec for it in snapshot.services.values() if it.spec.name in names)
    in_use = {it.id for owner in owners for it in owner.task.secrets}
    for reference, _ in _superseded(snapshot, service.spec, in_use):
        raise FailedPreconditionError(
            f"secret {reference.name} was updated by another client: deploy again"
        )


def _superseded(
    snapshot: Snapshot, spec: ServiceSpec, in_use: Container[str]
) -> Iterator[tuple[FileReference, SecretOrConfig]]:
    """Yield the references that would newly give a service an earlier version of their name."""
    for reference in spec.task.secrets:
        secret = snapshot.files.get(reference.id)
        if secret is not None and secret.replaced == reference.name and secret.id not in in_use:
            yield reference, secret


def _restored(
    snapshot: Snapshot, old: ServiceSpec, new: ServiceSpec
) -> Iterator[tuple[FileReference, FileReference]]:
    """Yield each secret that `new` drops, with one that it adds and that has a retired value."""
    for dropped in _only_in(old, new):
        for added in _only_in(new, old):
            is_pinned = dropped.names_version and added.names_version
            if is_pinned and dropped.base_name == added.base_name:
                continue  # the file asks for an earlier value, such as the previous signing key
            secret = snapshot.files.get(added.id)
            if secret is not None and _is_retired(snapshot, dropped.base_name, secret.data):
                yield dropped, added


def _restore_command(snapshot: Snapshot, name: str, data: bytes) -> str:
    """Return the command that makes a retired value the current one again."""
    versions = versions_of(snapshot.files, FileKind.SECRET, name)
    earlier = [it for it in versions if it.replaced]
    previous = max(earlier, key=lambda it: it.meta.version, default=None)
    if len(earlier) == len(versions):
        return f"secret create {name} FILE"
    if previous is not None and previous.data == data:
        return f"secret update --rollback {name}"
    return f"secret update {name} FILE"


def _is_retired(snapshot: Snapshot, name: str, data: bytes) -> bool:
    if data == EMPTY_TEMPLATE:  # it has nothing to leak, and no other command could restore it
        return False
    current = _current(snapshot, name)
    is_current = current is not None and current.data == data
    return not is_current and _digest(data) in _values(snapshot, name)


def _current(snapshot: Snapshot, name: str) -> SecretOrConfig | None:
    versions = versions_of(snapshot.files, FileKind.SECRET, name)
    return next((it for it in versions if not it.replaced), None)


def _values(snapshot: Snapshot, name: str) -> list[bytes]:
    """Return the digests of all known values of a secret, oldest first, with the current one."""
    versions = versions_of(snapshot.files, FileKind.SECRET, name)
    versions.sort(key=lambda it: (not it.replaced, it.meta.version))
    return [digest for it in versions for digest in (*it.retired, _digest(it.data))]


def _newest(digests: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return the newest distinct digests, within the limit."""
    newest_first = list(dict.fromkeys(reversed(list(digests))))
    return tuple(reversed(newest_first[:RETIRED_VALUES_MAX]))


def _digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def _path(reference: FileReference) -> str:
    return posixpath.normpath(posixpath.join("/run/secrets", reference.target))


def _only_in(spec: ServiceSpec, other: ServiceSpec) -> Iterator[FileReference]:
    """Yield the secrets of `spec` that `other` does not have at the same path."""
    others = {(it.name, _path(it)) for it in other.task.secrets}
    return (it for it in spec.task.secrets if (it.name, _path(it)) not in others)


def _switch_command(service: str, dropped: FileReference, added: FileReference) -> str:
    option = (
        f"source={added.name},target={added.target},"
        f"uid={added.uid},gid={added.gid},mode=0{added.mode:o}"
    )
    return f"service update --secret-rm {dropped.name} --secret-add {shlex.quote(option)} {service}"
