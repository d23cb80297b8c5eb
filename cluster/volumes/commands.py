"""Runs slow external commands, such as mounts and copies, with a timeout."""

from __future__ import annotations

import asyncio
import contextlib
from asyncio.subprocess import DEVNULL, PIPE


async def run(*arguments: str, timeout_s: float, environment: dict[str, str] | None = None) -> str:
    """Run a command to completion, killing it on timeout or cancellation.

    Args:
        *arguments: The command line.
        timeout_s: Maximum run time.
        environment: Environment variables, or None to inherit the daemon's.

    Returns:
        An empty string on success. Otherwise an error message, normally the first line of stderr.
    """
    process = await asyncio.create_subprocess_exec(
        *arguments, stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE, env=environment
    )
    try:
        async with asyncio.timeout(timeout_s):
            _, stderr = await process.communicate()
    except TimeoutError:
        return f"{arguments[0]} timed out after {timeout_s:g} s"
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
    if process.returncode == 0:
        return ""
    words = stderr.decode(errors="replace").strip()
    return words.partition("\n")[0] or f"{arguments[0]} failed with exit code {process.returncode}"
