"""Tunes malloc, the garbage collector and TLS buffers to reduce memory use and CPU time.

Call `before_imports` before importing the daemon, and `after_start` when it begins to serve. Run
`collect_periodically` and `trim_periodically` from then on.

Source: mallopt(3), malloc_trim(3), and `asyncio.sslproto` for the buffer size.
"""

import asyncio
import asyncio.sslproto
import ctypes
import gc
import os
import sys
from collections.abc import Generator
from contextlib import contextmanager

_libc = ctypes.CDLL(None)
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
"""Parameters of mallopt(3), from malloc.h."""
_HEAP_BLOCK_BYTES_MAX = 2 * 1024 * 1024
_FREE_HEAP_BYTES_MAX = 8 * 1024 * 1024
"""malloc reuses blocks up to the first size, and keeps this much until `trim_periodically`.

With its defaults, each chunk of a bulk transfer would get new pages, and a page fault for each.
"""
_IMPORT_VARIABLES = {
    "SSL_CERT_FILE": os.devnull,
    "SSL_CERT_DIR": os.devnull,
    "AIOHTTP_NO_EXTENSIONS": "1",
}
"""The first two locate OpenSSL's CA bundle (SSL_CTX_set_default_verify_paths(3))."""
_YOUNG_OBJECTS_MAX = 10_000
"""Net container allocations that trigger a garbage collection. A single batch of commits exceeds
CPython's default of 700. This value leaves little cyclic garbage uncollected.
"""
_YOUNG_COLLECTIONS = 20
"""Collections of one generation per collection of the next older one."""
FULL_COLLECTION_PERIOD_S = 600.0
"""Limit on the life of cyclic garbage. With the thresholds above, the remains of an ended task
would stay for hours, or for days once they are in the oldest generation.
"""
TRIM_PERIOD_S = 5.0
"""Interval at which malloc's free pages go back to the kernel. One image pull leaves megabytes."""
_TLS_BUFFER_BYTES = 32 * 1024
"""Receive buffer per TLS connection: two maximum-size records (RFC 8446, section 5.1). asyncio's
default keeps 256 KiB resident for every connection.
"""


def before_imports() -> None:
    """Tune malloc, shrink TLS buffers and pause garbage collection.

    Collection stays off until `after_start`, because imported objects are never garbage and
    scanning them slows down startup.
    """
    gc.disable()
    _libc.mallopt(_M_ARENA_MAX, 1)
    _libc.mallopt(_M_MMAP_THRESHOLD, _HEAP_BLOCK_BYTES_MAX)
    _libc.mallopt(_M_TRIM_THRESHOLD, _FREE_HEAP_BYTES_MAX)
    asyncio.sslproto.SSLProtocol.max_size = _TLS_BUFFER_BYTES


@contextmanager
def aiohttp_environment() -> Generator[None]:
    """Make an import of aiohttp skip its C parsers and the system's CA bundle.

    Unauthenticated clients reach the parsers, so those must be memory-safe.

    aiohttp parses the bundle at import time for its default TLS contexts, which delays startup and
    uses memory. The daemon never uses those contexts: it trusts only the cluster CA, and the ACME
    client loads the bundle itself.
    """
    kept = {name: os.environ.get(name) for name in _IMPORT_VARIABLES}
    os.environ.update(_IMPORT_VARIABLES)
    try:
        yield
    finally:
        for name, value in kept.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def after_start() -> None:
    """Collect the garbage from startup, and turn automatic garbage collection back on.

    The surviving objects are excluded from future collections (`gc.freeze`). Collections are set to
    run less often than CPython's default, which would slow down a busy manager.
    """
    _stop_permanent_interning()
    gc.collect()
    gc.freeze()
    gc.enable()
    gc.set_threshold(_YOUNG_OBJECTS_MAX, _YOUNG_COLLECTIONS, _YOUNG_COLLECTIONS)
    _libc.malloc_trim(0)


def _stop_permanent_interning() -> None:
    """Keep the IDs of ended tasks from accumulating, which pathlib interns as parts of paths.

    Early releases of Python 3.12, such as Ubuntu 24.04's, never free an interned string (CPython
    issue 113993).
    """
    if sys.version_info[:2] == (3, 12):
        sys.__dict__["intern"] = str


async def collect_periodically() -> None:
    """Collect all generations at regular intervals, until cancelled.

    This also empties CPython's free lists.
    """
    while True:
        await asyncio.sleep(FULL_COLLECTION_PERIOD_S)
        gc.collect()


async def trim_periodically() -> None:
    """Return malloc's free pages to the kernel at regular intervals, until cancelled."""
    while True:
        await asyncio.sleep(TRIM_PERIOD_S)
        _libc.malloc_trim(0)
