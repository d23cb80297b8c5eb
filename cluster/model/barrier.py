"""The interface through which pure code isolates an exception to a single object (pure).

`cluster.aio.fault_barrier` has the implementation that logs and suppresses exceptions.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress

Barrier = Callable[[str], "AbstractContextManager[None, bool]"]
"""A function that takes an object's ID and returns a context manager that may suppress errors."""


def no_barrier(_object_id: str) -> AbstractContextManager[None, bool]:
    """Return a context manager that suppresses no exceptions.

    This is the default barrier, so that tests of pure code see every exception.
    """
    return suppress()  # noqa: B022  (unlike nullcontext, it has the type of a barrier)
