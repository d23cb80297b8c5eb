"""Normalizes the keys of a request body and reports unknown keys (pure).

Docker ignores the case of JSON keys, and clients rely on that: docker-py sends `replicated` for
`Replicated`. This module changes each known key to Docker's spelling. The module `request_keys`
lists the keys that each object in a request may have. Any other key is dropped, as in Docker, and
produces a warning. Such keys are common: dockerode repeats its query parameters in the body.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from cluster.api.docker_json.fields import Json, as_list, as_object
from cluster.api.docker_json.request_keys import ANY_KEYS, KeyTree

WARNINGS_MAX = 10
_PATH_CHARS_MAX = 200


def canonical(body: Json, keys: KeyTree) -> Json:
    """Return a copy of `body` with only the valid keys that are not null, in Docker's spelling."""
    if keys is ANY_KEYS:
        return {key: value for key, value in body.items() if value is not None}
    result: Json = {}
    for key, value in body.items():
        if value is not None and (child := keys.child(key)):
            spelling, subtree = child
            result[spelling] = _canonical_value(value, subtree)
    return result


def unknown_key_warnings(
    body: Json, keys: KeyTree, *, is_unset: Callable[[object], bool] = lambda value: value is None
) -> list[str]:
    """Return a warning for each unknown or misplaced key, up to `WARNINGS_MAX`.

    Args:
        body: The request body.
        keys: The keys that are valid in this kind of request.
        is_unset: Selects the values that need no warning, because they request nothing.
    """
    paths = (path for path, value in _unknown_keys(body, keys, "") if not is_unset(value))
    return [
        f"{path[:_PATH_CHARS_MAX]} is not a known field and has no effect"
        for path in islice(paths, WARNINGS_MAX)
    ]


def warnings_field(body: Json, keys: KeyTree, others: Iterable[str] = ()) -> Json:
    """Return `{"Warnings": [...]}` for `others` and the unknown keys, or `{}` if there are none.

    This extends the responses for which Docker defines no `Warnings` field.
    """
    warnings = [*others, *unknown_key_warnings(body, keys)]
    return {"Warnings": warnings} if warnings else {}


def _unknown_keys(value: object, keys: KeyTree, path: str) -> Iterator[tuple[str, object]]:
    if keys is ANY_KEYS:
        return
    for item in as_list(value) or ():
        yield from _unknown_keys(item, keys, path)
    for key, item in (as_object(value) or {}).items():
        item_path = f"{path}.{key}" if path else key
        if child := keys.child(key):
            yield from _unknown_keys(item, child[1], item_path)
        else:
            yield item_path, item


def _canonical_value(value: object, keys: KeyTree) -> object:
    if (inner := as_object(value)) is not None:
        return canonical(inner, keys)
    items = as_list(value)
    return value if items is None else [_canonical_value(item, keys) for item in items]
