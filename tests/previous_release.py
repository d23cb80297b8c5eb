"""The previous release, for upgrade tests. Update `VERSION` and `COMMIT` at each release.

While `COMMIT` is empty, this code stands in for that release, under a lower version number.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from tests.prerequisites import Prerequisite, require, succeeds

VERSION = "0.3.99"
COMMIT = ""
CHECKOUT = Path(__file__).parents[1]
_HISTORY = Prerequisite(
    "the previous release in the Git history",
    "use a full clone, or run `git fetch --unshallow`",
    succeeds(shlex.join(["git", "-C", str(CHECKOUT), "cat-file", "-e", COMMIT or "HEAD"])),
)


def unpack(directory: Path) -> Path:
    """Put the release's code into a new directory and return it. A shallow clone may skip the test.

    The code of its sidecars always differs from the current code, so an upgrade replaces them.
    """
    return _marked(_extract(directory) if COMMIT else copy_checkout(directory))


def build_package(directory: Path, python: str) -> Path:
    """Build the release's deb in a new directory, and return its path.

    `python` is a version such as `3.11`. `make package` must have run before.
    """
    # The release's build script reads the version from this file.
    metadata = _marked(_extract(directory)) / "hivewire.dist-info/METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: hivewire\nVersion: {VERSION}\n")
    environment = os.environ | {
        "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}",
        "PYTHONPATH": str(directory),
        "GIT_DIR": str(CHECKOUT / ".git"),
    }
    subprocess.run(["deploy/package/build", python], cwd=directory, env=environment, check=True)
    return next(directory.glob("dist/*.deb"))


def copy_checkout(directory: Path) -> Path:
    """Copy the current code and its bytecode into a new directory, and return it."""
    for package in ("cluster", "dataplane", "gossip"):
        ignore = shutil.ignore_patterns("node_modules")
        shutil.copytree(CHECKOUT / package, directory / package, ignore=ignore)
    (directory / "tests/unit").mkdir(parents=True)
    for file in ("pyproject.toml", "tests/unit/schema.py"):
        shutil.copy(CHECKOUT / file, directory / file)
    return directory


def patch(path: Path, pattern: str, replacement: str) -> None:
    """Replace a regular expression in a file. The test fails unless it matches exactly once."""
    text, count = re.subn(pattern, replacement, path.read_text(), flags=re.MULTILINE)
    assert count == 1, f"the patch no longer applies: {pattern!r} has {count} matches in {path}"
    path.write_text(text)


def _extract(directory: Path) -> Path:
    require(_HISTORY)
    command = ["git", "-C", str(CHECKOUT), "archive", COMMIT or "HEAD", "--", ".", ":!bench"]
    archive = subprocess.run(command, capture_output=True, check=True)
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory


def _marked(directory: Path) -> Path:
    patch(directory / "cluster/model/version.py", r"^VERSION = .*", f'VERSION = "{VERSION}"')
    patch(directory / "pyproject.toml", r"^version = .*", f'version = "{VERSION}"')
    patch(directory / "dataplane/sidecar/ipc.py", r"\Z", "# changes every sidecar's digest\n")
    return directory
