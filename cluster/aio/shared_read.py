"""Lets concurrent callers share one slow read, without giving any of them an outdated result."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class SharedRead(Generic[T]):
    """Runs one read at a time. Those who call during a read share the next one."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._begun = 0
        """The number of reads that have begun."""
        self._latest: tuple[int, T] | None = None
        """The number and the result of the last read that succeeded."""

    async def result(self, read: Callable[[], Awaitable[T]]) -> T:
        """Return the result of a `read` that began after this call. Errors are not shared."""
        begun_before = self._begun
        async with self._lock:
            if self._latest is None or self._latest[0] <= begun_before:
                self._begun += 1
                self._latest = (self._begun, await read())
            return self._latest[1]
