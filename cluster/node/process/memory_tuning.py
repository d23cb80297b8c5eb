"""Keeps a daemon's memory small: settings of the C library's allocator.

`before_imports` is to be called before anything heavy is imported, `after_start` when the daemon
begins to serve, and `settle` once its node has found its place. Nothing here changes what the
daemon does.

Source: mallopt(3), malloc_trim(3), madvise(2), proc(5); asyncio.sslproto for its buffers.
"""

from __future__ import annotations

import asyncio.sslproto
import ctypes
import gc
import os
from collections.abc import Generator
from contextlib import contextmanager

_M_ARENA_MAX = -8
"""malloc.h."""
_CA_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")
"""Where OpenSSL looks for them (SSL_CTX_set_default_verify_paths(3))."""
_YOUNG_OBJECTS_MAX = 10_000
"""Containers made and not freed before cycles among them are looked for; CPython's 700 are all
reached by one batch of commits. Of garbage in cycles it lets about 1 MB lie."""
_YOUNG_COLLECTIONS = 20
"""Collections of one generation to one of the next older."""
_TLS_BUFFER_BYTES = 32 * 1024
"""What a TLS connection receives into: two records of the largest size (RFC 8446, 5.1). asyncio
takes 256 KiB, all of it resident, and an idle manager has ten connections."""


def before_imports() -> None:
    """Keep one heap for all threads, and small buffers for all TLS connections.

    Until `after_start`, cycles are not looked for: what imports make stays, and going through it
    again and again takes a seventh of the time that a daemon needs to start.
    """
    gc.disable()
    ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)
    asyncio.sslproto.SSLProtocol.max_size = _TLS_BUFFER_BYTES


@contextmanager
def without_system_ca_bundle() -> Generator[None]:
    """Hide the machine's list of certificate authorities while modules are imported.

    aiohttp reads it when it is imported (2 MB, and 0.15 s on a slow machine), for requests to
    public servers. A daemon makes none in this way: it trusts its cluster's authority only, and
    managers that order certificates read the list then.
    """
    kept = {name: os.environ.get(name) for name in _CA_VARIABLES}
    os.environ.update(dict.fromkeys(_CA_VARIABLES, os.devnull))
    try:
        yield
    finally:
        for name, value in kept.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def after_start() -> None:
    """Give back what start-up has left behind; what it has made is never garbage.

    What comes later rarely is: cycles are looked for less often than CPython does by itself, which
    takes a tenth of a busy manager's time.
    """
    gc.collect()
    gc.freeze()
    gc.enable()
    gc.set_threshold(_YOUNG_OBJECTS_MAX, _YOUNG_COLLECTIONS, _YOUNG_COLLECTIONS)
    ctypes.CDLL(None).malloc_trim(0)
