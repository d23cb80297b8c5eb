"""Turns mutants on, and notes which ones a test has reached. Rewritten modules call it.

All processes share a file with one byte per mutant, so a mutant also applies to the daemons and
shims that a test starts. This module is copied next to that file, and imports as little as a shim.
"""

import mmap

IDLE = 0
REACHED = 1
"""The mutant would have changed a value, or skipped a statement."""
ACTIVE = 2

with open(__file__.removesuffix(".py") + ".flags", "r+b") as _file:  # noqa: PTH123
    flags = mmap.mmap(_file.fileno(), 0)


def is_active(mutant: int) -> bool:
    """Return whether the mutant is turned on."""
    return flags[mutant] == ACTIVE


def reach(mutant: int) -> bool:
    """Note that the mutant matters now, and return whether it is turned on."""
    if is_active(mutant):
        return True
    flags[mutant] = REACHED
    return False


def force(mutant: int, forced: bool, value: object) -> object:
    """Return `value`, or `forced` if the mutant is turned on."""
    if bool(value) != forced and reach(mutant):
        return forced
    return value
