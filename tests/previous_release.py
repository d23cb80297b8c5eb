"""The previous release, from the repository's history. Change both values at each release."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

from tests.prerequisites import Prerequisite, require, succeeds

VERSION = "0.2.0"
COMMIT = "045871644f4244fc5a08e3986eac81aa305b6758"
CHECKOUT = Path(__file__).parents[1]
_HISTORY = Prerequisite(
    "the previous release in the Git history",
    "use a full clone, or run `git fetch --unshallow`",
    succeeds(shlex.join(["git", "-C", str(CHECKOUT), "cat-file", "-e", COMMIT])),
)


def unpack(directory: Path) -> Path:
    """Write its code into a new directory, and return that; skip the test without the history."""
    require(_HISTORY)
    command = ["git", "-C", str(CHECKOUT), "archive", COMMIT, "--", ".", ":!bench"]
    archive = subprocess.run(command, capture_output=True, check=True)
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory


def build_package(directory: Path, python: str) -> Path:
    """Return its deb for a Python (`3.11`), built in a new directory after `make package`."""
    metadata = unpack(directory) / "hivewire.dist-info/METADATA"  # where its script finds a version
    metadata.parent.mkdir()
    metadata.write_text(f"Name: hivewire\nVersion: {VERSION}\n")
    environment = os.environ | {
        "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}",
        "PYTHONPATH": str(directory),
        "GIT_DIR": str(CHECKOUT / ".git"),
    }
    subprocess.run(["deploy/package/build", python], cwd=directory, env=environment, check=True)
    return next(directory.glob("dist/*.deb"))
