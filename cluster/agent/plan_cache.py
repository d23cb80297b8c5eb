"""Memoizes pure functions from one plan to the next (pure, but for its memory)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar, TypeVarTuple, cast

_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")
_Calls = dict[tuple[str, object], tuple[object, object]]
"""Key and function -> arguments and result."""


class PlanCache:
    """Holds the calls of two rounds at most. Nobody may change their arguments or results.

    Not `functools.lru_cache`: hashing thousands of records costs a good part of planning them,
    while comparing stops at identical objects.
    """

    def __init__(self) -> None:
        self._previous: _Calls = {}
        self._current: _Calls = {}

    def next_round(self) -> None:
        """Forget the calls that the last round did not repeat."""
        self._previous, self._current = self._current, {}

    def call(
        self, key: str, function: Callable[[*_Arguments], _Result], *arguments: *_Arguments
    ) -> _Result:
        """Return `function(*arguments)`: the last round's under `key`, if its arguments equal."""
        known = self._previous.pop((key, function), None)
        result = known[1] if known is not None and known[0] == arguments else function(*arguments)
        self._current[key, function] = (arguments, result)
        return cast("_Result", result)
