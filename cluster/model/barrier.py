"""Lets pure code isolate failures per object; `cluster.aio.fault_barrier` does the logging."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress

Barrier = Callable[[str], "AbstractContextManager[None, bool]"]
"""Takes an object's ID and returns a context manager that may suppress exceptions."""


def no_barrier(_object_id: str) -> AbstractContextManager[None, bool]:
    """Suppress nothing. This is the default, so that tests of pure code see every exception."""
    return suppress()  # noqa: B022  (unlike nullcontext, it has the type of a barrier)
