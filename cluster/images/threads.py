"""Runs the image store's file system calls in threads that nothing else needs.

The store may be on a disk of its own, which can hang at any moment.

Invariant: the daemon accesses the store's files only through this module, never on the event loop
or in another pool. `tests/support/store_audit.py` checks this in the tests that use a store.

Source: `docs/reference/volumes.md`.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO
from weakref import WeakKeyDictionary

THREADS_MAX = 32
_POOLS = WeakKeyDictionary[asyncio.AbstractEventLoop, ThreadPoolExecutor]()
"""Like the shared pool, each one ends with its event loop."""


def start_in_thread[**P, T](
    function: Callable[P, T], *arguments: P.args, **options: P.kwargs
) -> asyncio.Future[T]:
    """Start a call that may outlive its caller, because it changes no file and needs no lock."""
    loop = asyncio.get_running_loop()
    if loop not in _POOLS:
        _POOLS[loop] = ThreadPoolExecutor(THREADS_MAX, "image-store")
    return loop.run_in_executor(_POOLS[loop], partial(function, *arguments, **options))


async def in_thread[**P, T](function: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
    """Return the result of a blocking call. A cancellation takes effect once the call has ended.

    The caller's locks thus outlast the call, and its cleanup comes after it. To stop waiting for a
    disk that hangs, use `StoreDisk.perform` around the whole operation.
    """
    call = start_in_thread(function, *arguments, **options)
    cancellation: asyncio.CancelledError | None = None
    while not call.done():
        try:
            await asyncio.wait((call,))
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation from call.exception()
    return call.result()


@asynccontextmanager
async def entered[**P, T](
    create: Callable[P, AbstractContextManager[T]], *arguments: P.args, **options: P.kwargs
) -> AsyncGenerator[T]:
    """Like `with create(...)`, for a context that blocks, such as a file. It suppresses nothing."""
    stack = ExitStack()
    try:
        yield await in_thread(lambda: stack.enter_context(create(*arguments, **options)))
    except BaseException as error:
        await in_thread(stack.__exit__, type(error), error, error.__traceback__)
        raise
    await in_thread(stack.close)


def open_binary(path: Path) -> BinaryIO:
    """Open a file for reading. This blocks, so pass it to `entered`."""
    return path.open("rb")


async def read_start(path: Path, size_bytes_max: int) -> bytes:
    """Return the first bytes of a file."""

    def read() -> bytes:
        with path.open("rb") as file:
            return file.read(size_bytes_max)

    return await in_thread(read)
