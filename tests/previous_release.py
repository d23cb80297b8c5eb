"""The previous release, from Git history. Update `VERSION` and `COMMIT` at each release."""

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
    """Extract the release into a new directory and return it. Skip the test in a shallow clone."""
    require(_HISTORY)
    command = ["git", "-C", str(CHECKOUT), "archive", COMMIT, "--", ".", ":!bench"]
    archive = subprocess.run(command, capture_output=True, check=True)
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory


def build_package(directory: Path, python: str) -> Path:
    """Build the release's deb in a new directory, and return its path.

    `python` is a version such as `3.11`. `make package` must have run before.
    """
    # The release's build script reads the version from this file.
    metadata = unpack(directory) / "hivewire.dist-info/METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: hivewire\nVersion: {VERSION}\n")
    environment = os.environ | {
        "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}",
        "PYTHONPATH": str(directory),
        "GIT_DIR": str(CHECKOUT / ".git"),
    }
    subprocess.run(["deploy/package/build", python], cwd=directory, env=environment, check=True)
    return next(directory.glob("dist/*.deb"))
