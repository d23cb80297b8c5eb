"""The protocol level, which keeps new features away from older nodes in a rolling upgrade (pure).

A node ignores the fields that it does not know. It would publish a restricted port to everyone, for
example, and as a manager it would drop the restriction from the cluster state.

Each node reports the `LEVEL` of its release. The cluster's level is the lowest level of its nodes,
including those that are down (`cluster.state.snapshot.Snapshot.level`).

Invariants:
- The cluster's level never decreases, and no node is below it.
- The cluster state contains nothing that is declared with a higher level (see `Since`).

Source: `docs/development/formats.md`.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, is_dataclass, replace
from functools import cache
from typing import TYPE_CHECKING, Any, cast, get_type_hints

import msgspec

from cluster.model.errors import FailedPreconditionError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

LEVEL = 4
"""The level of this release. Raise it once in each release that adds to the cluster state."""
PREVIOUS_LEVEL = 3
"""The level of the previous release, which is the only other one that this release talks to."""
LEVEL_MAX = 2**16


@dataclass(frozen=True, slots=True)
class Since:
    """Declares the level that a part of the cluster state needs.

    A field has it in its type, and needs the level unless it has its default value:
    `weight: Annotated[int, Since(2, "weights")] = 0`. A type of change or an enum member has it as
    its attribute `since`.
    """

    level: int
    feature: str
    """A noun phrase for error messages, such as `label hivewire.allow`."""


class NewerStateError(Exception):
    """The stored state has a higher level than this release, which must therefore not use it."""


def check_readable(level: int) -> None:
    """Check that this release understands the state of a cluster that has `level`.

    Raises:
        NewerStateError: If it does not.
    """
    if level > LEVEL:
        raise NewerStateError(
            f"the cluster has protocol level {level}, but this release supports only level "
            f"{LEVEL}: install the release that the other nodes run"
        )


def check_node_level(hostname: str, level: int, cluster_level: int) -> None:
    """Check that a node with the given level may be in the cluster.

    Raises:
        FailedPreconditionError: If its level is too low.
    """
    if level < cluster_level:
        raise FailedPreconditionError(
            f"node {hostname} has protocol level {level}, but the cluster needs level "
            f"{cluster_level}: upgrade the node"
        )


def check_features(value: object, cluster_level: int) -> None:
    """Check that all nodes support the features that `value` uses, at any depth.

    This costs nothing outside an upgrade. Level 0, of a cluster without nodes, permits everything.

    Raises:
        FailedPreconditionError: If a feature needs a higher level.
    """
    if 0 < cluster_level < LEVEL:
        for since in _declarations(value):
            if since.level > cluster_level:
                raise FailedPreconditionError(
                    f"some nodes run a release that does not support {since.feature}: finish the "
                    "upgrade first. Nodes that are down count too: check `hivewire node ls`"
                )


def without_newer_fields[Report: DataclassInstance](report: Report, level: int) -> Report:
    """Return a node's report with its own fields above `level` reset to their defaults.

    A node reports them as soon as it is upgraded, so rejecting them would block the upgrade.
    """
    if level >= LEVEL:
        return report
    found = _fields(type(report))
    newer = {name: default for name, default, since in found if since and since.level > level}
    return replace(report, **newer)


def _declarations(value: object) -> Iterator[Since]:
    """Yield the declarations of everything that `value` uses."""
    if isinstance(since := getattr(value, "since", None), Since):
        yield since
    kind: type = type(value)
    for name, default, declared in _fields(kind):
        part = getattr(value, name)
        if declared is not None and part != default:
            yield declared
        yield from _declarations(part)
    if isinstance(value, Mapping):
        value = tuple(value.items())
    if isinstance(value, tuple | list | frozenset):
        for item in value:
            yield from _declarations(item)


@cache
def _fields(kind: Any) -> list[tuple[str, object, Since | None]]:  # noqa: ANN401  (any class)
    """Return the name, default and declaration of each field of a dataclass or a struct."""
    if not is_dataclass(kind) and not issubclass(kind, msgspec.Struct):
        return []
    hints = get_type_hints(kind, include_extras=True)
    info = cast("msgspec.inspect.StructType", msgspec.inspect.type_info(kind))
    found: list[tuple[str, object, Since | None]] = []
    for field in info.fields:
        has_factory = field.default_factory is not msgspec.NODEFAULT
        metadata = getattr(hints[field.name], "__metadata__", ())
        since = next((it for it in metadata if isinstance(it, Since)), None)
        found.append((field.name, field.default_factory() if has_factory else field.default, since))
    return found
