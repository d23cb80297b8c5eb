"""The root file systems of Debian 12, and of Debian 13 for amd64 and arm64."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from tests.support.previous_release import patch
from tests.system.vm import systems
from tests.system.vm.machine import CHECKOUT

SUITE = "trixie"
PYTHON = systems.PYTHONS[SUITE]
_RECOMMENDED = ("ca-certificates", "crun", "haproxy", "skopeo", "tini", "uidmap", "passt")
_SERVER = (
    "openssh-server", "sudo", "dbus", "python3-venv", "make", "curl", "nftables", "docker.io",
    "docker-cli",
)  # fmt: skip
_GUEST = (
    "base-files", "base-passwd", "dash", "bash", "coreutils", "util-linux", "mount", "libc-bin",
    "linux-image-cloud-arm64",
)  # fmt: skip
_START_TIMEOUTS = {
    "cluster/runtime/exec_client.py": "START_TIMEOUT_S",
    "cluster/runtime/launcher.py": "START_TIMEOUT_S",
    "dataplane/sidecar/client.py": "REPLY_TIMEOUT_S",
}
"""Timeouts that include the start of a Python process, which takes 10 s or more to emulate."""


def debian12_server() -> Path:
    """Return a cached root of Debian 12 with sshd, and without hivewire."""
    return systems.fetch("bookworm", (*_RECOMMENDED, "openssh-server"))


def upgradable_debian12_server() -> Path:
    """Return the same, on which `hivewire machine` can also log in and build the package."""
    return systems.fetch("bookworm", (*_RECOMMENDED, "openssh-server", "sudo", "python3-venv"))


def debian13_server() -> Path:
    """Return a cached root of Debian 13 with sshd and Docker, and without hivewire."""
    return systems.fetch(SUITE, (*_RECOMMENDED, *_SERVER))


def arm64_files() -> Path:
    """Return a cached root of extracted packages, which include a kernel."""
    return systems.fetch(SUITE, (*_RECOMMENDED, *_GUEST), "arm64")


def arm64_server(directory: Path) -> Path:
    """Return a new, bootable root in `directory` that contains hivewire's package for arm64.

    Emulation is slow, so the host does the necessary work of the packages' installation scripts.
    """
    root = directory / "root"
    subprocess.run(["cp", "-a", arm64_files(), root], check=True)
    for name in ("passwd", "group"):
        shutil.copy(root / f"usr/share/base-passwd/{name}.master", root / "etc" / name)
    (root / "sbin/init").unlink()
    shutil.copy(Path(__file__).with_name("init.sh"), root / "sbin/init")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")

    variables = [f"PYTHONS={PYTHON}", "PACKAGE_ARCH=arm64", "FORMATS=deb", f"DIST={directory}"]
    subprocess.run(["make", "-s", "package", *variables], cwd=CHECKOUT, check=True)
    (package,) = directory.glob("*_arm64.deb")
    subprocess.run(["dpkg", "--extract", package, root], check=True)
    code = root / f"usr/lib/hivewire/lib/python{PYTHON}/site-packages"
    for module, name in _START_TIMEOUTS.items():
        patch(code / module, rf"(?m)^{name} = ", f"{name} = 10 * ")

    # Bytecode depends on the version of Python, but not on the architecture.
    script = (
        'mount --bind "$0" "$1/mnt"; chroot "$1" python3 -m compileall -q -s /mnt -p /'
        f" /mnt/usr/lib/hivewire/lib /mnt/usr/lib/python{PYTHON}"
    )
    subprocess.run(["unshare", "--mount", "sh", "-ec", script, root, debian13_server()], check=True)
    return root
