"""Runs skopeo as a child process, and defines the `Runner` interface that `relay` also implements.

Credentials are passed to skopeo in memory, never in its arguments or on disk.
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
"""The skopeo subcommands that hivewire uses.

The relay server, which runs skopeo for daemons without registry access, accepts only these.
"""
REGISTRIES_CONF = "CONTAINERS_REGISTRIES_CONF"
"""Environment variable with the path of a file that replaces the host's registries.conf."""
OUTPUT_BYTES_MAX = 8 * 1024 * 1024
"""Limit on skopeo's standard output, which is above the size of the largest manifest."""
ERROR_CHARS_MAX = 4096
MISSING = "skopeo is required to transfer images: install the package `skopeo`"


class SkopeoCall(msgspec.Struct):
    """The subcommand, arguments, credentials and standard input of one skopeo invocation."""

    verb: str
    arguments: list[str]
    authfile: bytes = b"{}"
    """Registry credentials for this call, as the JSON content of skopeo's `--authfile`.

    Credentials that the daemon's Unix user has saved with `docker login` are never used.
    """
    input: bytes = b""


class SkopeoResult(msgspec.Struct):
    """Exit code and output of a skopeo invocation."""

    code: int
    output: bytes
    error: str
    """The last `ERROR_CHARS_MAX` characters of standard error."""


OnLine = Callable[[str], object]


class Runner(Protocol):
    """A callable that runs skopeo, either locally or through a relay."""

    async def __call__(self, call: SkopeoCall, on_line: OnLine, lock: int | None) -> SkopeoResult:
        """Run skopeo and return its result. Cancellation kills the process.

        Args:
            call: The skopeo command.
            on_line: Called with each line of standard output as it arrives.
            lock: Descriptor that a local skopeo process keeps open while it runs, or None.

        Raises:
            ImageError: If skopeo cannot be started.
        """
        ...


async def run(call: SkopeoCall, on_line: OnLine, lock: int | None = None) -> SkopeoResult:
    """Run skopeo as a child process and return its result. Cancellation kills the process.

    Args:
        call: The skopeo command.
        on_line: Called with each line of standard output as it arrives.
        lock: Descriptor that skopeo keeps open while it runs.

    Raises:
        ImageError: If skopeo is not installed.
    """
    # skopeo before 1.10 ignores this variable.
    named = os.environ.get(REGISTRIES_CONF)
    conf = [f"--registries-conf={named}"] if named else []
    # Debian's package has no policy.json. Like Docker, do not check signatures.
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
    # Standard error is short enough to fit in the pipe, so it can be read last.
    while size < OUTPUT_BYTES_MAX and (line := await process.stdout.readline()):
        lines.append(line)
        size += len(line)
        on_line(line.decode(errors="replace").rstrip("\n"))
    error = (await process.stderr.read()).decode(errors="replace").strip()
    return SkopeoResult(await process.wait(), b"".join(lines), error[-ERROR_CHARS_MAX:])


@contextmanager
def _file_in_memory(content: bytes) -> Generator[int]:
    """Yield the descriptor of an anonymous in-memory file with the given content."""
    with os.fdopen(memfd_create("auth"), "wb") as file:
        file.write(content)
        file.flush()
        yield file.fileno()
