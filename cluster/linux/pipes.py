"""Sizes the pipe through which a helper process moves bulk data.

Source: "Pipe capacity" and `pipe-user-pages-soft` in pipe(7).
"""

import fcntl
from contextlib import suppress

CHUNK_BYTES_MAX = 256 * 1024
"""The most that asyncio reads at once. Smaller chunks cost more CPU time per byte."""


def widen_pipe(descriptor: int) -> None:
    """Let a pipe hold a whole chunk, so that its ends wake each other less often.

    A descriptor that is no pipe, or whose user has used up the kernel's allowance, stays as it is.
    """
    with suppress(OSError):
        fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, CHUNK_BYTES_MAX)
