"""Downloads programs that Debian does not have from conda-forge."""

from __future__ import annotations

import fcntl
import os
import subprocess
from pathlib import Path

from tests.prerequisites import Prerequisite, program

MICROMAMBA = Prerequisite(
    "micromamba", "install it from https://mamba.readthedocs.io", program("micromamba").probe
)


def conda_program(name: str, version: str) -> Path:
    """Return the Go program in the package of the same name. The first call downloads it."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "hivewire" / "conda"
    prefix = cache / f"{name}-{version}"
    binary = prefix / "bin" / name
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not binary.exists():
            command = [
                "micromamba", "create", "--quiet", "--yes", "--no-deps", "--prefix", str(prefix),
                "--override-channels", "--channel", "conda-forge", f"{name}=={version}",
            ]  # fmt: skip
            subprocess.run(command, check=True)
    return binary
