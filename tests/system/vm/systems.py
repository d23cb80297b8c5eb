"""Minimal Debian systems for test hosts, with systemd, busybox and the package's dependencies."""

import hashlib
import os
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

PYTHONS = {"bookworm": "3.11", "trixie": "3.13"}
"""Python version of each Debian release on which the package is tested, oldest first."""
MIRROR = "http://deb.debian.org/debian"
_PACKAGES = (
    "systemd-sysv", "busybox-static", "kmod", "libnftables1", "libseccomp2", "iproute2", "apparmor",
)  # fmt: skip


def fetch(suite: str, packages: Sequence[str] = (), foreign_architecture: str = "") -> Path:
    """Return the root file system of a Debian release, building it unless it is cached.

    Args:
        suite: The release's code name.
        packages: Additional packages.
        foreign_architecture: Debian's name of an architecture that this host cannot run. Its
            packages are only extracted, without the essential ones unless `packages` names them.
    """
    options = ["--variant=minbase", "--dpkgopt=force-unsafe-io"]
    if foreign_architecture:
        options = ["--variant=extract", f"--architectures={foreign_architecture}"]
    options.append(f"--include={','.join((*_PACKAGES, *packages))}")
    digest = hashlib.sha256(" ".join(options).encode()).hexdigest()[:12]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    place = cache / "hivewire" / "systems" / f"{suite}-{digest}"
    if not place.exists():
        place.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=place.parent) as scratch:
            made = Path(scratch, suite)
            subprocess.run(["mmdebstrap", "--quiet", *options, suite, made, MIRROR], check=True)
            made.rename(place)
    return place
