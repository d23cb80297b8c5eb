"""Memoizes a tree of pure function calls, so that a recomputation costs only what changed (pure).

A computation is written as if it started from nothing, and makes its expensive calls through
a `Memo`. Results do not depend on the memo, provided that the functions are pure and that nobody
mutates their arguments or results. A field that `==` ignores must never change under one key.

Arguments are compared with `==`, which containers skip for identical elements.
`functools.lru_cache` would hash thousands of records instead, which costs most of what it saves.

Invariants: the memo holds only the calls of the latest computation. A result that equals the
previous one is the identical object, and so are the unchanged values of a dict.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Concatenate, cast

type _Calls = dict[tuple[Hashable, object], tuple[Any, Any, _Calls]]
"""Maps (key, function) to the arguments, the result, and the calls that the function made."""
_NOTHING: Any = MappingProxyType[Any, Any]({})
_NO_CALL: tuple[Any, Any, _Calls] = (None, None, _NOTHING)


class Memo:
    """The calls of the latest computation, which starts with one outermost `call`.

    A memo may also make several outermost calls, if their keys and functions are always the same.
    """

    def __init__(self) -> None:
        self._previous: _Calls = {}
        """The calls that the running function made when it last ran."""
        self._current: _Calls = {}

    def call[**Arguments, Value](
        self,
        key: Hashable,
        function: Callable[Arguments, Value],
        /,
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> Value:
        """Return `function(*args, **kwargs)`, reusing the latest result for equal arguments.

        `function` must be pure, and may make further calls through this memo. `key` distinguishes
        the calls of `function` that the running function makes.
        """
        arguments = (args, kwargs)
        place, previous, current = (key, function), self._previous, self._current
        known, result, inner = current.get(place) or previous.get(place) or _NO_CALL
        if known != arguments:
            self._previous = inner
            self._current = {}
            try:
                result, inner = _reuse(result, function(*args, **kwargs)), self._current
            finally:
                self._previous = previous
                self._current = current
        current[place] = (arguments, result, inner)
        value: Value = result
        return value

    def each[Item, **Arguments, Value, Key](
        self,
        key: Hashable,
        function: Callable[Concatenate[Item, Arguments], Value],
        items: Mapping[Key, Item],
        /,
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> dict[Key, Value]:
        """Return `function(item, *args, **kwargs)` for each value of `items`, under the same key.

        An unchanged item costs far less than a `call`. `function` must not use this memo.
        """
        place, arguments = (key, function), (args, kwargs)
        (known, before), old, _ = self._latest(place) or ((None, _NOTHING), _NOTHING, _NOTHING)
        if known != arguments:
            before = _NOTHING
        results: dict[Key, Any] = {
            name: old[name]
            if name in before and (before[name] is item or before[name] == item)
            else _reuse(old.get(name), function(item, *args, **kwargs))
            for name, item in items.items()
        }
        self._current[place] = ((arguments, items), results, _NOTHING)
        return results

    def map[Item, **Arguments, Value](
        self,
        key: Hashable,
        function: Callable[Concatenate[Item, Arguments], Value],
        items: Sequence[Item],
        /,
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> tuple[Value, ...]:
        """Like `each`, for items without keys. Only identical objects count as unchanged."""
        place, arguments = (key, function), (args, kwargs)
        (known, before), results, _ = self._latest(place) or ((None, ()), (), _NOTHING)
        if known != arguments:
            before, results = (), ()
        if items is not before:
            results = remap(lambda it: function(it, *args, **kwargs), items, before, results)
        self._current[place] = ((arguments, items), results, _NOTHING)
        return results

    def _latest(self, place: tuple[Hashable, object]) -> tuple[Any, Any, _Calls] | None:
        return self._current.get(place) or self._previous.get(place)


def subset[Key, Value](mapping: Mapping[Key, Value], keys: Iterable[Key]) -> dict[Key, Value]:
    """Return the entries with the given keys, so that a call does not depend on the others."""
    return {key: mapping[key] for key in keys if key in mapping}


def differing[Item](before: Sequence[Item], after: Sequence[Item]) -> tuple[list[Item], list[Item]]:
    """Return both sequences without the objects that they share."""
    old, new = _by_identity(before, before), _by_identity(after, after)
    return [old[it] for it in old if it not in new], [new[it] for it in new if it not in old]


def remap[Item, Value](
    function: Callable[[Item], Value],
    items: Sequence[Item],
    known: Sequence[Item],
    results: Sequence[Value],
) -> tuple[Value, ...]:
    """Apply `function` to each item, given its `results` for the objects in `known`."""
    found = _by_identity(known, results)
    pairs = zip(map(id, items), items, strict=True)
    return tuple([found[key] if key in found else function(it) for key, it in pairs])


def _by_identity[Value](keys: Sequence[object], values: Sequence[Value]) -> dict[int, Value]:
    return dict(zip(map(id, keys), values, strict=True))


def _reuse(old: object, new: object) -> Any:  # noqa: ANN401
    """Return a value that equals `new`, and shares its unchanged parts with `old`."""
    if old == new:
        return old
    if old.__class__ is not dict or new.__class__ is not dict:
        return new
    before, after = cast("tuple[dict[object, object], dict[object, object]]", (old, new))
    return {k: it if before.get(k, it) is it else _reuse(before[k], it) for k, it in after.items()}
