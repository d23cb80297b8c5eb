"""Runs the program that copies volumes."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path

from cluster.linux.confinement import helper_command

ROOTLESS = ("unshare", "--user", "--map-root-user")


def helper(
    verb: str,
    directory: Path,
    stdin: bytes = b"",
    prefix: tuple[str, ...] = (),
    usage: Sequence[int] = (2**30, 2**20, 100),
) -> subprocess.CompletedProcess[bytes]:
    directory.mkdir(exist_ok=True)
    command = (
        *prefix,
        *helper_command("cluster.volumes.archive", verb, str(directory), *map(str, usage)),
    )
    return subprocess.run(command, input=stdin, capture_output=True, check=False)
