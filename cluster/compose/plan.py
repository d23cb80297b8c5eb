"""Compares deployed and desired specs, and formats the changes of a stack deployment (pure)."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import cast

from cluster.compose.fields import IMAGE_LABEL, Json
from cluster.model.syntax.text import short_image

_USER_KEYS = frozenset({"Labels", "Options", "DriverOpts", "Sysctls"})
"""Objects with user-defined keys, in which empty values are significant."""
_MEANINGFUL = frozenset({
    "Replicas", "Parallelism", "Replicated", "Global", "ReplicatedJob", "GlobalJob",
    "MaxConcurrent", "TotalCompletions", "StopGracePeriod", "Delay",
})  # fmt: skip
"""Fields for which 0 or an empty object differs from an absent value."""
_HIDDEN = frozenset({f"Labels.{IMAGE_LABEL}", "TaskTemplate.ForceUpdate", "TaskTemplate.Runtime"})
"""Fields that are excluded from comparisons, because they are derived or set by the server."""
TEXT_CHARS_MAX = 60


class StackAction(StrEnum):
    """The effect of a deployment on one object of a stack."""

    CREATE = "create"
    UPDATE = "update"
    UNCHANGED = "unchanged"
    REMOVE = "remove"
    UNKNOWN = "unknown"
    """Only in a dry run: the result depends on an image that was not built."""


@dataclass(frozen=True, slots=True)
class StackChange:
    """The planned action for one network, secret, config or service of a stack."""

    action: StackAction
    kind: str
    """`network`, `secret`, `config` or `service`."""
    name: str
    differences: tuple[str, ...] = ()
    """For an update, one human-readable line per changed field: `Image: nginx:1 -> nginx:2`."""


def differences(old: object, new: object) -> tuple[str, ...]:
    """Return one line for each difference between two JSON specs. Empty values count as absent."""
    return tuple(_differences(without_empty_values(old), without_empty_values(new), ""))


def without_empty_values(value: object, key: str = "") -> object:
    """Return a copy of a JSON spec without the fields that are null, false, 0 or empty.

    Clients differ in whether they send or omit such fields, which would make equal specs compare as
    different. Fields whose empty value has a meaning are kept, and so are user-defined mappings
    such as labels.

    Args:
        value: The spec, or a part of it.
        key: Name of the field that holds `value`, used for recursion.
    """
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
    if name == "Image" and isinstance(old, str) and isinstance(new, str):
        yield f"{name}: {short_image(old)} -> {short_image(new)}"  # never cut off the digests
    elif isinstance(old, list | None) and isinstance(new, list | None):
        gone = [item for item in cast("list[object]", old or []) if item not in (new or [])]
        added = [item for item in cast("list[object]", new or []) if item not in (old or [])]
        yield from (f"{name}: - {_text(item)}" for item in gone)
        yield from (f"{name}: + {_text(item)}" for item in added)
        if not gone and not added:
            yield f"{name}: order changed"
    else:
        yield f"{name}: {change}"


def _text(value: object) -> str:
    match value:
        case None:
            text = "(none)"
        case str():
            text = value or '""'
        case {"ConfigName": str(name)} | {"SecretName": str(name)}:
            # The name comes first, because it is the difference between two shipped files.
            return f"{name} {_text(cast('Json', value).get('File'))}"
        case dict():
            fields = cast("Json", value)
            text = " ".join(_field_text(key, item) for key, item in fields.items())
        case _:
            text = json.dumps(value)
    return text if len(text) <= TEXT_CHARS_MAX else f"{text[: TEXT_CHARS_MAX - 1]}…"


def _field_text(key: str, value: object) -> str:
    is_permissions = key == "Mode" and isinstance(value, int)
    return f"{key}={value:04o}" if is_permissions else f"{key}={_text(value)}"


def render(changes: list[StackChange]) -> list[str]:
    """Format planned changes as lines for the terminal, each followed by its field differences."""
    signs = {
        StackAction.CREATE: "+",
        StackAction.UPDATE: "~",
        StackAction.UNCHANGED: " ",
        StackAction.REMOVE: "-",
        StackAction.UNKNOWN: "?",
    }
    lines: list[str] = []
    for change in changes:
        lines.append(f"{signs[change.action]} {change.action:9} {change.kind:7} {change.name}")
        lines += [f"      {difference}" for difference in change.differences]
    return lines
