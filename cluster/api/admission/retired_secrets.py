"""Remembers the retired values of secrets, and keeps deployments from restoring them (pure).

A value is retired when its secret gets another one, or when a service gets another secret at the
same path. A checkout that still has the value must not bring it back, because it may have leaked.
The current version of a secret therefore keeps the digests of all values that it succeeds.

Invariant: the digests stay on the managers. A reader could test guesses of a password with them.

Source: decision 0099.
"""

from __future__ import annotations

import hashlib
import posixpath
import shlex
from collections.abc import Iterable, Iterator

from cluster.model.container import FileReference
from cluster.model.errors import FailedPreconditionError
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
    versions = versions_of(snapshot.files, new.kind, new.name)
    earlier = [it for it in versions if it.replaced]
    previous = max(earlier, key=lambda it: it.meta.version, default=None)
    if len(earlier) == len(versions):
        command = f"secret create {new.name} FILE"
    elif previous is not None and previous.data == new.data:
        command = f"secret update --rollback {new.name}"
    else:
        command = f"secret update {new.name} FILE"
    raise FailedPreconditionError(
        "its source has a retired value. To keep the current value, update the source or, if it is "
        f"a file, delete it. To restore the retired value, run `hivewire {command}`"
    )


def check_switch(old: ServiceSpec, new: ServiceSpec, planned: Snapshot, stored: Snapshot) -> None:
    """Check that a deployment does not restore a retired value under another secret's name.

    Args:
        old: The deployed spec of a service.
        new: Its next spec.
        planned: The state that has the secrets of `new`.
        stored: The state before the deployment.

    Raises:
        FailedPreconditionError: If it does.
    """
    for dropped in _only_in(old, new):
        for added in _only_in(new, old):
            is_pinned = dropped.names_version and added.names_version
            if is_pinned and dropped.base_name == added.base_name:
                continue  # the file asks for an earlier value, such as the previous signing key
            secret = planned.files.get(added.id)
            if secret is None or not _is_retired(stored, dropped.base_name, secret.data):
                continue
            commands = [_switch_command(old.name, dropped, added)]
            if secret.id not in stored.files:
                verb = "update" if _current(stored, added.name) else "create"
                commands.insert(0, f"secret {verb} {added.name} FILE")
            remedy = " and ".join(f"`hivewire {it}`" for it in commands)
            raise FailedPreconditionError(
                f"secret {added.name} has a retired value, which {dropped.name} has replaced. "
                f"Update the Compose file or, to restore the retired value, run {remedy}"
            )


def check_versions(snapshot: Snapshot, service: Service) -> None:
    """Check that no secret was rotated since a deployment chose the versions for a service.

    Raises:
        FailedPreconditionError: If the service would newly get an earlier version.
    """
    old = snapshot.services.get(service.id)
    in_use = {it.id for it in old.spec.task.secrets} if old else set[str]()
    for reference in service.spec.task.secrets:
        secret = snapshot.files.get(reference.id)
        is_superseded = secret is not None and secret.replaced == reference.name
        if is_superseded and reference.id not in in_use:
            raise FailedPreconditionError(
                f"secret {reference.name} was updated by another client: deploy again"
            )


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
