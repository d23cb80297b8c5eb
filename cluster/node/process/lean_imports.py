"""Frees the annotations of functions while the daemon imports its code.

Each annotated function owns a second function that computes its annotations (PEP 649). Nothing in
the daemon calls those, and together they take much memory. They are freed between modules, with
any other garbage, so that the next module reuses the space. Freeing them at the end would only
leave holes in the heap.

Classes keep their annotations, from which dataclasses and msgspec read their fields.
"""

import gc
import sys
from collections.abc import Generator
from contextlib import contextmanager
from types import FunctionType


class _Sweeper:
    """An import hook that finds no module, and only runs before each search."""

    def find_spec(self, *_arguments: object) -> None:
        _sweep()


@contextmanager
def lean_imports() -> Generator[None]:
    """Remove the annotations of all functions that exist by the end of the block.

    All objects that survive the block are excluded from later garbage collections (`gc.freeze`).
    """
    sweeper = _Sweeper()
    sys.meta_path.insert(0, sweeper)
    try:
        yield
    finally:
        sys.meta_path.remove(sweeper)
    _sweep()


def _sweep() -> None:
    for found in gc.get_objects():  # only those since the previous `freeze`
        if type(found) is FunctionType:
            found.__annotate__ = None
    gc.collect()
    gc.freeze()
