"""Writes the file that a command produces, so that a failure keeps the previous one."""

import io
import os
import stat
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from cluster.client.errors import CliError
from cluster.linux.atomic_file import replacing, sync_directory

_OPEN_FILES = ("/dev/stdout", "/dev/fd/", "/proc/")
"""Prefixes of the paths that stand for a file descriptor."""


@contextmanager
def standard_output() -> Generator[IO[bytes]]:
    """Yield standard output, and raise OSError unless it has stored all bytes after the block."""
    yield sys.stdout.buffer
    _sync(sys.stdout.buffer)


def _sync(file: IO[bytes]) -> None:
    """Flush a file to its disk. NFS, for example, reports only then that it is full."""
    file.flush()
    with suppress(io.UnsupportedOperation):  # it has no descriptor
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            os.fsync(file.fileno())


@contextmanager
def output_file(path: Path | None) -> Generator[IO[bytes]]:
    """Yield standard output, or a private file that replaces `path` only if it is complete.

    Raises:
        CliError: If the data cannot be written.
    """
    try:
        if path is None:
            with standard_output() as file:
                yield file
        elif str(path).startswith(_OPEN_FILES) or (path.exists() and not path.is_file()):
            with path.open("wb") as file:
                yield file
                _sync(file)
        else:
            with replacing(path.resolve()) as file:
                yield file
                _sync(file)
            sync_directory(path.resolve().parent)
    except OSError as error:
        raise CliError(f"failed to write {path or 'the archive'}: {error.strerror}") from None
