"""Runs `hivewire volume` with binary input and output."""

import asyncio

from click.testing import CliRunner, Result

from cluster.cli.root import main
from tests.unit.client.conftest import Shell


async def volume(shell: Shell, command: str, stdin: bytes = b"", code: int | None = 0) -> Result:
    """Run a command, and check its exit code unless `code` is None."""
    arguments = ["-H", f"unix://{shell.socket}", "volume", *command.split()]
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments, stdin)
    assert code in (None, result.exit_code), result.stderr
    return result
