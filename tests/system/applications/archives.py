"""Runs `stack export` and `stack restore` with files, as a shell's redirections would."""

import re
import shlex
from pathlib import Path

from tests.support.clusters.base import HIVEWIRE, Host, run


def export_stack(manager: Host, stack: str, file: Path) -> float:
    """Export a stack whose tasks run, and return the pause in seconds that the command prints."""
    output = redirected(manager, f"stack export {stack} >", file)
    pause = re.search(r"Paused \d+ tasks? for ([\d.]+) s", output)
    assert pause, output
    return float(pause[1])


def restore_stack(manager: Host, stack: str, file: Path) -> str:
    return redirected(manager, f"stack restore --force {stack} <", file)


def redirected(manager: Host, command: str, file: Path) -> str:
    """Run a command of the client that ends with `<` or `>`, and return its other output."""
    client = shlex.join([HIVEWIRE, "-H", manager.api.address])
    return run("sh", "-c", f"exec {client} {command} {shlex.quote(str(file))}")
