"""Skips the work for the parts of a plan that have not changed (pure).

Successive plans share their unchanged parts, and comparing identities is far cheaper than hashing
or formatting addresses. Identity only saves time: a part that is equal but not identical is
processed again, with the same result.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any, TypeVar, TypeVarTuple

_T = TypeVar("_T")
_R = TypeVar("_R")
_Arguments = TypeVarTuple("_Arguments")


def differing(before: Sequence[_T], after: Sequence[_T]) -> tuple[list[_T], list[_T]]:
    """Return both sequences without the objects that they share."""
    old, new = _by_identity(before, before), _by_identity(after, after)
    return [old[it] for it in old if it not in new], [new[it] for it in new if it not in old]


def remap(
    function: Callable[[_T], _R], items: Sequence[_T], known: Sequence[_T], results: Sequence[_R]
) -> tuple[_R, ...]:
    """Apply `function` to each item, given its `results` for the objects in `known`."""
    found = _by_identity(known, results)
    pairs = zip(map(id, items), items, strict=True)
    return tuple([found[key] if key in found else function(it) for key, it in pairs])


def _by_identity(keys: Sequence[object], values: Sequence[_R]) -> dict[int, _R]:
    return dict(zip(map(id, keys), values, strict=True))


class Memo:
    """The latest arguments and result of pure functions, by function and key.

    The key tells the uses of one function apart. Arguments must not be modified afterward.
    """

    def __init__(self) -> None:
        self._old: dict[Hashable, Any] = {}
        self._new: dict[Hashable, Any] = {}

    def call(
        self, key: Hashable, function: Callable[[*_Arguments], _R], *arguments: *_Arguments
    ) -> _R:
        """Return `function(*arguments)`: the previous round's object if the arguments are equal."""
        before = self._old.get((function, key))
        result: _R = before[1] if before and before[0] == arguments else function(*arguments)
        self._new[function, key] = arguments, result
        return result

    def map(
        self,
        key: Hashable,
        function: Callable[[_T, *_Arguments], _R],
        items: Sequence[_T],
        *context: *_Arguments,
    ) -> tuple[_R, ...]:
        """Return `function(item, *context)` for each item, calling it only for new objects."""
        before = self._old.get((function, key))
        known, previous = before[1:] if before and before[0] == context else ((), ())
        results: tuple[_R, ...] = previous
        if items is not known:
            results = remap(lambda it: function(it, *context), items, known, previous)
        self._new[function, key] = context, items, results
        return results

    def end_round(self) -> None:
        """Make this round's results available to the next one, and forget all others."""
        self._old, self._new = self._new, {}
