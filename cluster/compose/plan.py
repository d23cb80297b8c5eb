"""What a deployment changes: objects to create, update and remove, and in which fields (pure)."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import cast

from cluster.compose.fields import IMAGE_LABEL, Json

_USER_KEYS = frozenset({"Labels", "Options", "DriverOpts", "Sysctls"})
"""Objects whose keys are the user's: there an empty value says something."""
_MEANINGFUL = frozenset({
    "Replicas", "Parallelism", "Replicated", "Global", "ReplicatedJob", "GlobalJob",
    "MaxConcurrent", "TotalCompletions", "StopGracePeriod", "Delay",
})  # fmt: skip
"""Fields whose 0 or empty object says something."""
_HIDDEN = frozenset({f"Labels.{IMAGE_LABEL}", "TaskTemplate.ForceUpdate", "TaskTemplate.Runtime"})
"""Fields that follow from others."""
TEXT_CHARS_MAX = 60


class StackAction(StrEnum):
    """What happens to an object."""

    CREATE = "create"
    UPDATE = "update"
    UNCHANGED = "unchanged"
    REMOVE = "remove"


@dataclass(frozen=True, slots=True)
class StackChange:
    """One object of a stack, and what becomes of it."""

    action: StackAction
    kind: str
    """`network`, `secret`, `config` or `service`."""
    name: str
    differences: tuple[str, ...] = ()
    """Of an update, for people: `Image: nginx:1 -> nginx:2`."""


def differences(old: object, new: object) -> tuple[str, ...]:
    """Return what differs between two specs in Docker's JSON; what is empty counts as absent."""
    return tuple(_differences(without_empty_values(old), without_empty_values(new), ""))


def without_empty_values(value: object, key: str = "") -> object:
    """Return JSON without what says nothing, so that two clients' ways to write it are equal."""
    if isinstance(value, dict):
        fields = cast("Json", value)
        if key in _USER_KEYS:
            return fields
        below = {name: without_empty_values(item, name) for name, item in fields.items()}
        return {k: v for k, v in below.items() if v or (v is not None and k in _MEANINGFUL)}
    if isinstance(value, list):
        return [without_empty_values(item) for item in cast("list[object]", value)]
    return value


def _differences(old: object, new: object, path: str) -> Iterator[str]:
    if old == new or path in _HIDDEN:
        return
    change = f"{_text(old)} -> {_text(new)}"
    if isinstance(old, dict | None) and isinstance(new, dict | None):
        before, after = cast("Json", old or {}), cast("Json", new or {})
        for key in sorted({*before, *after}):
            inner = f"{path}.{key}" if path else key
            yield from _differences(before.get(key), after.get(key), inner)
        return
    name = path.removeprefix("TaskTemplate.").removeprefix("ContainerSpec.")
    if isinstance(old, list | None) and isinstance(new, list | None):
        gone = [item for item in cast("list[object]", old or []) if item not in (new or [])]
        added = [item for item in cast("list[object]", new or []) if item not in (old or [])]
        yield from (f"{name}: - {_text(item)}" for item in gone)
        yield from (f"{name}: + {_text(item)}" for item in added)
        if not gone and not added:
            yield f"{name}: in another order"
    else:
        yield f"{name}: {change}"


def _text(value: object) -> str:
    match value:
        case None:
            text = "(none)"
        case str():
            text = value
        case dict():
            fields = cast("Json", value)
            text = " ".join(f"{key}={_text(item)}" for key, item in fields.items())
        case _:
            text = json.dumps(value)
    return text if len(text) <= TEXT_CHARS_MAX else f"{text[: TEXT_CHARS_MAX - 1]}…"


def render(changes: list[StackChange]) -> list[str]:
    """Return the lines that tell people what will happen."""
    signs = {
        StackAction.CREATE: "+",
        StackAction.UPDATE: "~",
        StackAction.UNCHANGED: " ",
        StackAction.REMOVE: "-",
    }
    lines: list[str] = []
    for change in changes:
        lines.append(f"{signs[change.action]} {change.action:9} {change.kind:7} {change.name}")
        lines += [f"      {difference}" for difference in change.differences]
    return lines
