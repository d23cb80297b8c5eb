"""A task group that handles cancellation like Python 3.13, on older versions too.

When a child fails, a task group cancels its parent task to wake it. Before Python 3.13, this has
two faults (see "Task Groups" in the asyncio documentation, "Changed in version 3.13"):

- The group does not always call `uncancel`, so the task still looks canceled. Up to Python 3.11.2,
  any later timeout in that task, even in a library, then silently ends the task instead of raising
  TimeoutError.
- An external cancellation that arrives while the group is failing is lost.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Generator
from contextlib import contextmanager
from types import TracebackType
from typing import Self

_IS_NEEDED = sys.version_info < (3, 13)


class TaskGroup(asyncio.TaskGroup):
    """An `asyncio.TaskGroup` whose parent task can safely continue after a child has failed."""

    @property
    def is_open(self) -> bool:
        """Whether `create_task` would succeed. Callers outside the group's tasks must check it.

        A group refuses new tasks from its cancellation on, while the old ones are still ending.
        """
        state = vars(self)  # asyncio has no public API for it
        has_ended = state["_exiting"] and not state["_tasks"]
        return bool(state["_entered"] and not state["_aborting"] and not has_ended)

    async def __aenter__(self) -> Self:
        """Enter the group, recording the parent task's number of pending cancellations."""
        self._task = _current_task()
        self._cancelling = self._task.cancelling()
        await super().__aenter__()
        return self

    async def __aexit__(
        self,
        et: type[BaseException] | None,
        exc: BaseException | None,
        tb: TracebackType | None,
    ) -> None:
        """Wait for the children, then correct the parent's cancellation state if one failed."""
        was_uncancelled = self._has_cancelled()
        try:
            await super().__aexit__(et, exc, tb)
        except BaseExceptionGroup:
            if _IS_NEEDED:
                if self._has_cancelled() and not was_uncancelled:
                    self._task.uncancel()
                if self._task.cancelling() > self._cancelling:
                    # An external cancellation is pending. Deliver it at the next await.
                    self._task.uncancel()
                    self._task.cancel()
            raise

    def _has_cancelled(self) -> bool:
        """Return whether the group has canceled its parent task.

        asyncio has no public API for it.
        """
        return bool(vars(self)["_parent_cancel_requested"])


def _current_task() -> asyncio.Task[object]:
    task = asyncio.current_task()
    if task is None:
        raise RuntimeError("TaskGroup must be used inside an asyncio task")
    return task


def causes(group: BaseExceptionGroup[BaseException]) -> list[BaseException]:
    """Flatten a nested exception group into its leaf exceptions, in order."""
    found: list[BaseException] = []
    left: list[BaseException] = [group]
    while left:
        match left.pop():
            case BaseExceptionGroup(exceptions=inner):
                left.extend(reversed(inner))
            case error:
                found.append(error)
    return found


@contextmanager
def ungrouped() -> Generator[None]:
    """Raise the first cause of an exception group, for callers that expect a plain exception."""
    try:
        yield
    except ExceptionGroup as errors:
        raise causes(errors)[0] from None
