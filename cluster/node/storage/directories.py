"""Refuses a node's directories if a release with another format has written them.

Invariant: `check` runs before the daemon changes any file or kernel state, and only reads. The
release that wrote the state can therefore continue with it, and with its running tasks.
"""

from __future__ import annotations

from pathlib import Path

from cluster.linux import state_version
from cluster.linux.atomic_file import write_private
from cluster.linux.state_version import StateVersionError

VERSION_FILE = "version.json"
"""Holds the version of the files in a data root or run root that have none of their own."""
VERSIONED_FILES = (
    VERSION_FILE, "node.json", "volumes.json", "lock", "bootstrap", "raft/*",
    "worker/state", "worker/image-copies.json",
    "tasks/*/image", "tasks/*/ended-image", "tasks/*/mounts.json", "tasks/*/user.json",
)  # fmt: skip
"""Patterns of the files in a data root that have their own version."""


def check(data_root: Path, run_root: Path, image_root: Path) -> None:
    """Check that this release can use the directories, which need not exist.

    Volume directories alone are accepted, because users may copy them from Docker or a backup.

    Raises:
        StateVersionError: If a file or directory is from an earlier or a newer release.
        OSError: If a directory is inaccessible.
    """
    paths = [path for pattern in VERSIONED_FILES for path in data_root.glob(pattern)]
    for path in (*paths, *image_root.glob("names/*.json"), run_root / VERSION_FILE):
        state_version.check(path)
    if (data_root / VERSION_FILE).exists():
        return  # the run root is temporary, so a cleanup job may have deleted its version file
    # Network namespaces mean that old tasks may still be running, and writing to the volumes.
    for root, used in ((data_root, "certificates"), (data_root, "tasks"), (run_root, "netns")):
        if not (root / VERSION_FILE).exists() and any(root.glob(f"{used}/*")):
            raise StateVersionError(root / used)


def write_versions(*roots: Path) -> None:
    """Create the version file in each directory that has none. Call `check` first.

    Raises:
        OSError: If a file cannot be written.
    """
    for root in roots:
        if not (root / VERSION_FILE).exists():
            write_private(root / VERSION_FILE, state_version.encode_json({}))
