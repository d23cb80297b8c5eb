"""Gives a secret, config or shipped file the owner and mode that it has on the client (pure).

Compose mounts the client's file itself. Swarm's default, root and 0444, would show a private key to
every user of the container, and programs such as PostgreSQL and OpenSSH refuse such a key.

Invariants:
- A file that everyone may read stays 0444 or 0555, and belongs to root. Its spec thus depends
  neither on the user who deploys nor on a usual umask.
- A `uid`, `gid` or `mode` in the Compose file takes precedence.
- A target that an earlier client deployed keeps its owner and mode until the file asks for more.

Source: `docs/design/deployments.md`.
"""

import stat
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import cast

from cluster.client.compose.fields import Json
from cluster.client.compose.tree import YamlNode

FILE_MODES_LABEL = "com.docker.stack.file-modes"
"""Service label that tells a `chmod` since the last deployment from a mode that was never read."""
_KEYS = {"uid": "UID", "gid": "GID", "mode": "Mode"}
_PRIVATE = (
    "{subject} is {access}, because its source is private. If the service runs as another user, "
    "change the owner or mode of the source"
)
_KEPT = (
    "{subject} stays {old}, as deployed. To make it {new}, as on this machine, add "
    f"`{FILE_MODES_LABEL}: 'true'` to deploy.labels"
)


@dataclass(frozen=True, slots=True)
class FileMode:
    """The numeric owner and the permission bits of a file."""

    uid: int = 0
    gid: int = 0
    bits: int = 0o444

    @property
    def public_bits(self) -> int:
        """The bits with which the file is shipped if everyone may read it."""
        return 0o555 if self.bits & stat.S_IXUSR else 0o444


FileModes = Mapping[tuple[str, str], FileMode | None]
"""The mode of the client's file, or None if it is missing, by the kind and name of its object."""


def apply_file_modes(
    spec: Json, definition: YamlNode, deployed: Json, modes: FileModes
) -> list[str]:
    """Set the owners and modes of a service's files in place, and return notes for the user.

    Args:
        spec: The service's spec, with Swarm's defaults for its files.
        definition: The service in the Compose file.
        deployed: Its deployed spec, which is empty for a new service.
        modes: The modes of the files behind the stack's secrets and configs.
    """
    references = [it for it in _references(spec) if (it.kind, it.name) in modes]
    earlier = {it.place: it for it in _references(deployed)}
    is_labeled = FILE_MODES_LABEL in _labels(spec) or FILE_MODES_LABEL in _labels(deployed)
    # Such a service may run as a user that can read the files only because they are public.
    predates_modes = not is_labeled and any(it.place in earlier for it in references)
    if references and not predates_modes:
        spec["Labels"] = {FILE_MODES_LABEL: "true", **_labels(spec)}
    notes: list[str] = []
    for reference in references:
        old = earlier[reference.place].file if reference.place in earlier else None
        declared = _declared_fields(definition, reference)
        new = _with_mode(reference.file, declared, modes[reference.kind, reference.name], old)
        subject = f"{reference.file['Name']} ({spec['Name']})"
        if new == reference.file:
            continue
        if predates_modes and old == reference.file:
            notes.append(_KEPT.format(subject=subject, old=_text(reference.file), new=_text(new)))
            continue
        if new != old and not _is_public(cast("int", new["Mode"])):
            notes.append(_PRIVATE.format(subject=subject, access=_text(new)))
        reference.file.update(new)
    return notes


@dataclass(frozen=True, slots=True)
class _Reference:
    """One item of a spec's `Secrets` or `Configs`."""

    kind: str
    name: str
    file: Json
    """Its `File`, which is a part of the spec."""

    @property
    def place(self) -> tuple[str, object]:
        return self.kind, self.file.get("Name")


def _references(spec: Json) -> Iterator[_Reference]:
    task = cast("dict[str, Json]", spec.get("TaskTemplate", {}))
    container = task.get("ContainerSpec", {})
    for kind in ("secret", "config"):
        for item in cast("list[Json]", container.get(f"{kind.title()}s") or []):
            yield _Reference(kind, str(item[f"{kind.title()}Name"]), cast("Json", item["File"]))


def _labels(spec: Json) -> Json:
    return cast("Json", spec.get("Labels") or {})


def _declared_fields(definition: YamlNode, reference: _Reference) -> set[str]:
    """Return the fields of a reference's `File` that the Compose file sets."""
    for item in definition.at(f"{reference.kind}s").items():
        is_long = isinstance(item.value, dict)
        if is_long and item.at("target").text(item.at("source").text()) == reference.file["Name"]:
            return {field for key, field in _KEYS.items() if item.has(key)}
    return set()


def _with_mode(
    file: Json, declared: Collection[str], mode: FileMode | None, old: Json | None
) -> Json:
    """Return a reference's `File` with the fields that are not `declared` taken from `mode`."""
    if mode is None:  # the secret keeps its deployed value, and must not become public
        own = old or {}
    elif _is_public(mode.bits):
        own = {"Mode": mode.public_bits}
    elif "Mode" in declared and _is_public(cast("int", file["Mode"])):
        own = {}
    else:
        own = {"UID": str(mode.uid), "GID": str(mode.gid), "Mode": mode.bits}
    return file | {key: value for key, value in own.items() if key not in declared}


def _is_public(bits: int) -> bool:
    return bool(bits & stat.S_IROTH)


def _text(file: Json) -> str:
    return f"{file['UID']}:{file['GID']} {file['Mode']:04o}"
