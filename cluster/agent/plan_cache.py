"""Memoizes pure functions from one data plane plan to the next."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar, TypeVarTuple, cast

_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")
_Calls = dict[tuple[str, object], tuple[object, object]]
"""Maps (key, function) to (arguments, result)."""


class PlanCache:
    """Reuses function results between consecutive computations of a node's network configuration.

    Each computation is one round, and a result is kept until the end of the next round. Arguments
    and results must not be mutated.

    Arguments are compared with `==`, which is fast for identical objects. `functools.lru_cache`
    would hash thousands of records instead, which costs a large part of the time that the cache
    saves.
    """

    def __init__(self) -> None:
        self._previous: _Calls = {}
        self._current: _Calls = {}

    def next_round(self) -> None:
        """Start a new planning round, evicting the results that the last round did not use."""
        self._previous, self._current = self._current, {}

    def call(
        self, key: str, function: Callable[[*_Arguments], _Result], *arguments: *_Arguments
    ) -> _Result:
        """Return `function(*arguments)`, reusing the latest result for equal arguments.

        Args:
            key: Distinguishes calls of the same function within a round.
            function: A pure function.
            *arguments: Its arguments.
        """
        known = self._previous.pop((key, function), None) or self._current.get((key, function))
        result = known[1] if known is not None and known[0] == arguments else function(*arguments)
        self._current[key, function] = (arguments, result)
        return cast("_Result", result)
