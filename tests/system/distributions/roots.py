"""The root file systems of Debian 12, and of Debian 13 for amd64 and arm64."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.previous_release import patch
from tests.system.vm import systems
from tests.system.vm.machine import CHECKOUT

SUITE = "trixie"
_RECOMMENDED = ("ca-certificates", "crun", "haproxy", "tini", "uidmap", "passt")
_SERVER = (
    "openssh-server", "sudo", "dbus", "python3", "make", "curl", "nftables", "docker.io",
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
    """Return a cached root of Debian 12 with sshd and sudo, and without Python or hivewire."""
    return systems.fetch("bookworm", (*_RECOMMENDED, "openssh-server", "sudo"))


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

    variables = ["PACKAGE_ARCH=arm64", "FORMATS=deb", f"DIST={directory}"]
    subprocess.run(["make", "-s", "package", *variables], cwd=CHECKOUT, check=True)
    (package,) = directory.glob("*_arm64.deb")
    subprocess.run(["dpkg", "--extract", package, root], check=True)
    code = root / "usr/lib/hivewire/site-packages"
    for module, name in _START_TIMEOUTS.items():
        patch(code / module, rf"(?m)^{name} = ", f"{name} = 10 * ")

    # Bytecode depends on the version of Python, which the tests share with the package, but
    # not on the architecture.
    compile_all = [sys.executable, "-m", "compileall", "-q", "-s", root, "-p", "/"]
    subprocess.run([*compile_all, root / "usr/lib/hivewire"], check=True)
    return root
