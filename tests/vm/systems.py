"""Minimal Debian systems for VMs, with systemd, busybox and the package's dependencies."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path

PYTHONS = {"bookworm": "3.11", "trixie": "3.13"}
"""Python version of each Debian release on which the package is tested, oldest first."""
_PACKAGES = (
    "systemd-sysv", "busybox-static", "kmod", "python3", "libnftables1", "libseccomp2", "iproute2",
)  # fmt: skip


def fetch(suite: str) -> Path:
    """Return the root file system of a Debian release, building it unless it is cached."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    place = cache / "hivewire" / "systems" / suite
    if not place.exists():
        place.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=place.parent) as scratch:
            made = Path(scratch, suite)
            options = ["--variant=minbase", "--dpkgopt=force-unsafe-io"]
            options.append(f"--include={','.join(_PACKAGES)}")
            mirror = "http://deb.debian.org/debian"
            subprocess.run(["mmdebstrap", "--quiet", *options, suite, made, mirror], check=True)
            made.rename(place)
    return place
