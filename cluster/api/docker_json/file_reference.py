"""Converts a service's references to secrets and configs to and from Docker's JSON (pure)."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from cluster.api.docker_json.fields import Fields, Json, as_list, as_object
from cluster.api.docker_json.formats import parse_bounded_int
from cluster.model.container import FileReference
from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.model.ids import FileId
from cluster.model.secret_config import FileKind
from cluster.model.service import ServiceSpec

ID_MAX = 2**32 - 2
"""Highest valid UID or GID. The next value is -1, which means "unchanged" in chown(2)."""
MODE_MAX = 0o7777
_INVALID = "rpc error: code = InvalidArgument desc = "


def read_references(kind: FileKind, container: Fields) -> tuple[FileReference, ...]:
    """Parse the secret or config references of a ContainerSpec, without checking that they exist.

    Raises:
        InvalidArgumentError: If a reference is malformed, or two references have the same target.
        UnimplementedError: If a reference is a Windows credential spec.
    """
    title = kind.title()
    references: dict[str, FileReference] = {}
    for item in container.items(f"{title}s"):
        if item.has("Runtime"):
            raise UnimplementedError(
                f"{item.path('Runtime')}: credential specs are for Windows only"
            )
        name, file = item.text(f"{title}Name"), item.fields("File")
        target = file.text("Name")
        if not name or not item.text(f"{title}ID"):
            raise InvalidArgumentError(f"{_INVALID}malformed {kind} reference")
        if not target.strip("/"):
            raise InvalidArgumentError(
                f"{_INVALID}malformed file target reference, invalid file target name provided"
            )
        if target in references:
            raise InvalidArgumentError(
                f"{_INVALID}{kind} references '{references[target].name}' and '{name}' have a "
                f"conflicting target: '{target}'"
            )
        references[target] = FileReference(
            FileId(item.text(f"{title}ID")), name, target, _owner(file, "UID"), _owner(file, "GID"),
            file.integer("Mode", 0o444, maximum=MODE_MAX),
        )  # fmt: skip
    return tuple(references.values())


def references_view(kind: FileKind, references: tuple[FileReference, ...]) -> list[Json]:
    """Return references as the `Secrets` or `Configs` list of a ContainerSpec."""
    title = kind.title()
    return [
        {
            "File": {"Name": r.target, "UID": str(r.uid), "GID": str(r.gid), "Mode": r.mode},
            f"{title}ID": r.id,
            f"{title}Name": r.name,
        }
        for r in references
    ]


def _owner(file: Fields, key: str) -> int:
    number = parse_bounded_int(file.text(key) or "0", ID_MAX)
    if number is None:
        raise InvalidArgumentError(
            f"invalid {file.path(key)} {file.text(key)!r}: expected a numeric user or group ID"
        )
    return number


def with_file(spec: ServiceSpec, old: FileId, new: FileId) -> ServiceSpec:
    """Return a copy of a service spec that refers to a different secret or config.

    Args:
        spec: The spec to copy. Both its model fields and its stored JSON are updated.
        old: ID of the secret or config to replace.
        new: ID of the replacement.
    """

    def changed(references: tuple[FileReference, ...]) -> tuple[FileReference, ...]:
        return tuple(
            msgspec.structs.replace(it, id=new) if it.id == old else it for it in references
        )

    sent = as_object(msgspec.json.decode(spec.docker)) or {}
    task = as_object(sent.get("TaskTemplate")) or {}
    container = as_object(task.get("ContainerSpec")) or {}
    for kind in FileKind:
        for item in as_list(container.get(f"{kind.title()}s")) or []:
            reference = as_object(item)
            if reference is not None and reference.get(f"{kind.title()}ID") == old:
                reference[f"{kind.title()}ID"] = new
    task_spec = replace(
        spec.task, secrets=changed(spec.task.secrets), configs=changed(spec.task.configs)
    )
    return replace(spec, task=task_spec, docker=msgspec.json.encode(sent).decode())
