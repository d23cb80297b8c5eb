"""Runs a program of the machine to its end, for what may take long: mounts, copies."""

from __future__ import annotations

import asyncio
import contextlib
from asyncio.subprocess import DEVNULL, PIPE


async def run(*arguments: str, timeout_s: float, environment: dict[str, str] | None = None) -> str:
    """Run a program and return why it failed, its first line of errors; empty: it did not.

    Killed when it takes longer than `timeout_s`, or nobody waits for it any more.
    """
    process = await asyncio.create_subprocess_exec(
        *arguments, stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE, env=environment
    )
    try:
        async with asyncio.timeout(timeout_s):
            _, stderr = await process.communicate()
    except TimeoutError:
        return f"{arguments[0]} did not end within {timeout_s:g} s"
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
    if process.returncode == 0:
        return ""
    words = stderr.decode(errors="replace").strip()
    return words.partition("\n")[0] or f"{arguments[0]} failed ({process.returncode})"
