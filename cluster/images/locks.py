"""Locks on files: they hold between the daemons of one machine, and end with who holds them.

A lock goes on while a child that inherited its descriptor lives: what a killed daemon had begun is
never done twice at a time.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import time
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

_POLL_S = 0.05


@asynccontextmanager
async def locked(path: Path, *, is_shared: bool = False) -> AsyncGenerator[int]:
    """Hold the lock at `path` and lend its descriptor; waits as long as its caller lets it."""
    kind = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
    while True:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            while not _try(file, kind):  # noqa: ASYNC110  (flock has no event loop)
                await asyncio.sleep(_POLL_S)
            if _is_at(file, path):  # else its last holder deleted it
                yield file
                return
        finally:
            os.close(file)


@contextmanager
def try_locked(path: Path, timeout_s: float = 0.0) -> Generator[bool]:
    """Hold the lock at `path`, for a thread; False: somebody else still has it after `timeout_s`.

    Who holds it may delete the file.
    """
    deadline = time.monotonic() + timeout_s
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        while not (is_held := _try(file, fcntl.LOCK_EX)) and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        yield is_held and _is_at(file, path)
    finally:
        os.close(file)


def _try(file: int, kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_at(file: int, path: Path) -> bool:
    try:
        return path.stat().st_ino == os.fstat(file).st_ino
    except FileNotFoundError:
        return False
