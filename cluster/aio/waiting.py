"""Waits for an event or a condition, for callers to which a timeout is not an error."""

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import override


class WatchedEvent(asyncio.Event):
    """An event that others can follow without being able to clear it."""

    def __init__(self) -> None:
        super().__init__()
        self._watchers = set[asyncio.Event]()

    @override
    def set(self) -> None:
        super().set()
        for watcher in self._watchers:
            watcher.set()

    @contextmanager
    def watch(self) -> Generator[asyncio.Event]:
        """Yield a new event that each later `set` sets. The caller may clear it."""
        watcher = asyncio.Event()
        self._watchers.add(watcher)
        try:
            yield watcher
        finally:
            self._watchers.discard(watcher)


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait until `event` is set, and return whether it is. A timeout of None means no limit."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


async def wait_until(
    condition: Callable[[], bool], changed: asyncio.Event, timeout_s: float
) -> bool:
    """Wait until `condition` holds, and return whether it did in time.

    It is checked again whenever `changed` is set. This function clears the event.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not condition():
                changed.clear()
                await changed.wait()
            return True
    return condition()


async def poll_until(condition: Callable[[], bool], timeout_s: float, poll_s: float) -> bool:
    """Like `wait_until`, for a condition without an event. It is checked every `poll_s`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(poll_s)
            return True
    return condition()
