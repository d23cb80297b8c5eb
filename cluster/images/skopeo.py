"""Runs skopeo: here, or through whoever stands where the registries are.

Credentials go to it through memory, never by its arguments or a disk.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Protocol

import msgspec

from cluster.images.image import ImageError
from dataplane.memfd import memfd_create

PROGRAM = "skopeo"
VERBS = ("copy", "inspect", "login")
"""All that we ask of it."""
REGISTRIES_CONF = "CONTAINERS_REGISTRIES_CONF"
"""Variable that names a file to read in place of the machine's registries.conf."""
OUTPUT_BYTES_MAX = 8 * 1024 * 1024
"""More than the largest manifest."""
ERROR_CHARS_MAX = 4096
MISSING = "images need skopeo: install the package `skopeo`"


class SkopeoCall(msgspec.Struct):
    """One run of skopeo."""

    verb: str
    arguments: list[str]
    authfile: bytes = b"{}"
    """Content of a file with credentials; those of the daemon's own user are not used."""
    input: bytes = b""


class SkopeoResult(msgspec.Struct):
    """What a run came to."""

    code: int
    output: bytes
    error: str
    """The end of what it wrote on standard error."""


OnLine = Callable[[str], object]


class Runner(Protocol):
    """Runs skopeo somewhere."""

    async def __call__(self, call: SkopeoCall, on_line: OnLine, lock: int | None) -> SkopeoResult:
        """Return what a run came to; cancelled, it is killed.

        on_line: is told each line of output as it comes. lock: a descriptor that skopeo keeps open
        while it runs, if it runs here.

        Raises:
            ImageFailure: it cannot be run.
        """
        ...


async def run(call: SkopeoCall, on_line: OnLine, lock: int | None = None) -> SkopeoResult:
    """Run skopeo as a child of this process: see `Runner`."""
    # Versions before 1.10 do not read this variable by themselves.
    named = os.environ.get(REGISTRIES_CONF)
    conf = [f"--registries-conf={named}"] if named else []
    # Debian's package has no policy.json; signatures are not checked, as by Docker.
    command = [PROGRAM, "--insecure-policy", *conf, call.verb, *call.arguments]
    with _file_in_memory(call.authfile) as file:
        environment = {**os.environ, "REGISTRY_AUTH_FILE": f"/proc/self/fd/{file}"}
        kept = (file,) if lock is None else (file, lock)
        try:
            process = await asyncio.create_subprocess_exec(
                *command, env=environment, pass_fds=kept, limit=OUTPUT_BYTES_MAX,
                stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
            )  # fmt: skip
        except FileNotFoundError:
            raise ImageError(MISSING) from None
        try:
            return await _communicate(process, call, on_line)
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


async def _communicate(
    process: asyncio.subprocess.Process, call: SkopeoCall, on_line: OnLine
) -> SkopeoResult:
    if process.stdin is None or process.stdout is None or process.stderr is None:
        raise RuntimeError("skopeo was started without pipes")
    process.stdin.write(call.input)
    process.stdin.close()
    lines: list[bytes] = []
    size = 0
    # Standard error is a few lines, which a pipe holds: it can be read at the end.
    while size < OUTPUT_BYTES_MAX and (line := await process.stdout.readline()):
        lines.append(line)
        size += len(line)
        on_line(line.decode(errors="replace").rstrip("\n"))
    error = (await process.stderr.read()).decode(errors="replace").strip()
    return SkopeoResult(await process.wait(), b"".join(lines), error[-ERROR_CHARS_MAX:])


@contextmanager
def _file_in_memory(content: bytes) -> Generator[int]:
    """Lend a file that has no name."""
    with os.fdopen(memfd_create("auth"), "wb") as file:
        file.write(content)
        file.flush()
        yield file.fileno()
