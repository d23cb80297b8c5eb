"""Prints the wire and disk types of a release as JSON: `schema.py SOURCE_DIRECTORY`."""

from __future__ import annotations

import importlib
import sys
from enum import Enum
from typing import Any, get_args, get_type_hints

import msgspec

MODULES = (
    "cluster.agent.state_file",
    "cluster.allocation.records:_Wire",
    "cluster.allocation.records:_Body", "cluster.consensus.members:MemberChange",
    "cluster.consensus.messages", "cluster.consensus.sessions:_Dump",
    "cluster.consensus.storage.snapshots:Snapshot", "cluster.consensus.storage.wal:_Record",
    "cluster.dispatch.messages", "cluster.dispatch.requests", "cluster.images.catalog:Entry",
    "cluster.node.storage.backup",
    "cluster.volumes.catalog:_File",
)  # fmt: skip
"""Locations of the types: `module:name` for one type, or `module` for all of its classes."""
REPLICATED = ("cluster.state.changes", "cluster.state.snapshot")
"""Locations of the types in the cluster state."""
TAGS = (
    "cluster.dispatch.messages:NODE_MESSAGES",
    "cluster.dispatch.messages:MANAGER_MESSAGES",
    "cluster.state.changes:CHANGES",
)


class Member(msgspec.Struct):
    """A class field, an enum value, or a message type."""

    shape: str
    """The member's type, and its position if the encoding depends on it."""
    is_optional: bool = False
    level: int | None = None
    """In the cluster state, the field's declared protocol level, or 0. None elsewhere."""


Schema = dict[str, dict[str, Member]]


def _find(place: str) -> list[Any]:
    name, _, attribute = place.partition(":")
    found = vars(importlib.import_module(name))
    if attribute:
        return [found[attribute]]
    return [each for each in found.values() if getattr(each, "__module__", "") == name]


def _level(hint: object) -> int:
    return max((getattr(it, "level", 0) for it in getattr(hint, "__metadata__", ())), default=0)


def _members(kind: Any, *, is_replicated: bool) -> dict[str, Member]:  # noqa: ANN401 - any class
    info = msgspec.inspect.type_info(kind)
    assert isinstance(info, msgspec.inspect.StructType | msgspec.inspect.DataclassType)
    hints, is_array = get_type_hints(kind), getattr(info, "array_like", False)
    annotated = get_type_hints(kind, include_extras=True)
    return {"(tag)": Member(str(getattr(info, "tag", None)))} | {
        field.encode_name: Member(
            f"{hints[field.name]} {at if is_array else ''}",
            not field.required,
            _level(annotated[field.name]) if is_replicated else None,
        )
        for at, field in enumerate(info.fields)
    }


def describe() -> Schema:
    """Return the members of each type, by the type's full name."""
    schema: Schema = {
        place.replace(":", "."): {k.__name__: Member(str(at)) for at, k in enumerate(*_find(place))}
        for place in TAGS
    }
    (raft,) = _find("cluster.consensus.messages:Message")
    schema["cluster.consensus.messages.Message"] = {k.__name__: Member("") for k in get_args(raft)}
    _add_types(schema, REPLICATED)
    _add_types(schema, MODULES)
    return schema


def _add_types(schema: Schema, places: tuple[str, ...]) -> None:
    pending = [kind for place in places for kind in _find(place)]
    while pending:
        kind = pending.pop()
        pending += get_args(kind)
        if not isinstance(kind, type) or (name := f"{kind.__module__}.{kind.__name__}") in schema:
            continue
        if hasattr(kind, "__struct_fields__") or hasattr(kind, "__dataclass_fields__"):
            schema[name] = _members(kind, is_replicated=places is REPLICATED)
            pending += get_type_hints(kind).values()
        elif issubclass(kind, Enum):
            schema[name] = {each.name: Member(repr(each.value)) for each in kind}


if __name__ == "__main__":
    sys.path.insert(0, sys.argv[1])
    sys.stdout.buffer.write(msgspec.json.encode(describe()))
