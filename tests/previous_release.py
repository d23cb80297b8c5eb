"""The previous release, from the repository's history. Change both values at each release."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

VERSION = "0.1.0"
COMMIT = "c9ad150d55f4a8b92ba2ba55b550fa8c69575032"
CHECKOUT = Path(__file__).parents[1]


def unpack(directory: Path) -> Path:
    """Write its code into a new directory, and return that; skip the test without the history."""
    if shutil.which("git") is None:
        pytest.skip("needs git")
    command = ["git", "-C", str(CHECKOUT), "archive", COMMIT, "--", ".", ":!tests", ":!bench"]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs a clone with commit {COMMIT[:7]}: {archive.stderr.decode().strip()}")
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
