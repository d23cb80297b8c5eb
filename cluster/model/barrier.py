"""The interface through which pure code isolates an exception to a single object (pure).

A control loop processes each object inside `with barrier(object_id):`. In production, the barrier
logs and suppresses an exception, so that one faulty service or task does not block the others. That
implementation is in `cluster.aio.fault_barrier`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress

Barrier = Callable[[str], "AbstractContextManager[None, bool]"]
"""A function that returns a context manager in which to process the object with a given ID.

The context manager may suppress an exception, so that a loop can continue with the next object.
"""


def no_barrier(_object_id: str) -> AbstractContextManager[None, bool]:
    """Return a context manager that suppresses no exceptions.

    This is the default barrier, so that tests of pure code see every exception.
    """
    return suppress()  # noqa: B022  (unlike nullcontext, it has the type of a barrier)
