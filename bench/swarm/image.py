"""Builds the guest's disk: Debian 13 with its kernel and Docker Engine, hivewire, and the lab.

Debian's packages are only extracted. Everything that does not come from the checkout is cached.
"""

import hashlib
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from bench.swarm.lab import REGISTRY
from cluster.client.provision import builder
from tests.system.vm import kernels, systems

SUITE = "trixie"
_PACKAGES = (
    "base-files", "base-passwd", "bash", "dash", "coreutils", "util-linux", "mount", "libc-bin",
    "grep", "sed", "procps", "nftables", "iptables", "conntrack", "netbase", "libstdc++6", "crun",
    "tini", "docker.io", "docker-cli", "wireguard-tools", "linux-image-cloud-amd64",
    "python3",
)  # fmt: skip
_HERE = Path(__file__).parent
_HOME = Path("usr/lib/hivewire")
_LAB = Path("usr/lib/python3/dist-packages/lab")
_DISK_SIZE = "1500M"
_FILES = {
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/resolv.conf": f"nameserver {REGISTRY[0]}\n",
    # The only setting of either system: the lab's registry has no TLS.
    "etc/docker/daemon.json": f'{{"insecure-registries": ["{REGISTRY[0]}:{REGISTRY[1]}"]}}\n',
    "etc/containers/registries.conf": (
        f'[[registry]]\nlocation = "{REGISTRY[0]}:{REGISTRY[1]}"\ninsecure = true\n'
    ),
}
_CONFIGURE = """
for name in bin sbin lib lib64; do [ -e $name ] || ln -s usr/$name $name; done
for name in passwd group; do cp usr/share/base-passwd/$name.master etc/$name; done
for name in iptables ip6tables; do
    for suffix in '' -save -restore; do ln -sf xtables-nft-multi usr/sbin/$name$suffix; done
done
rm -rf usr/share/doc usr/share/man usr/share/locale var/cache/apt var/lib/apt var/run
ln -s /run var/run
mkdir -p etc/containers etc/docker lab
chroot . ldconfig
find usr/lib/modules -name '*.ko.xz' -exec xz -d {} +  # decompression is slow to emulate
depmod -b . $(ls usr/lib/modules)
"""
"""Does what the packages' scripts would have done, as far as the lab needs it."""


@dataclass(frozen=True, slots=True)
class Image:
    """The files that QEMU boots."""

    kernel: Path
    initramfs: Path
    disk: Path


def build(directory: Path) -> Image:
    """Write an image with the checkout's current code to a new directory."""
    system = _system()
    directory.mkdir()
    image = Image(next(system.glob("boot/vmlinuz-*")), directory / "initramfs", directory / "disk")
    (modules,) = (system / "usr/lib/modules").iterdir()
    scripts = {"init": (_HERE / "init.sh").read_bytes()}
    image.initramfs.write_bytes(kernels.initramfs_with(modules, scripts, system / "bin/busybox"))
    with tempfile.TemporaryDirectory(dir=system.parent) as scratch:
        root = Path(scratch, "root")
        _run("cp", "--archive", "--link", system, root)
        _add_checkout(root)
        _run("mkfs.ext4", "-q", "-O", "^has_journal", "-d", root, image.disk, _DISK_SIZE)
    return image


def _system() -> Path:
    """Return Debian's files with the lab's settings."""
    extracted = systems.fetch(SUITE, _PACKAGES, "amd64")
    digest = hashlib.sha256(f"{_CONFIGURE}{_FILES}".encode()).hexdigest()[:12]
    place = extracted.with_name(f"{extracted.name}-{digest}")
    if place.exists():
        return place
    with tempfile.TemporaryDirectory(dir=place.parent) as scratch:
        root = Path(scratch, "root")
        _run("cp", "--archive", extracted, root)
        subprocess.run(["sh", "-ec", _CONFIGURE], cwd=root, check=True)
        for name, text in _FILES.items():
            (root / name).write_text(text)
        _compile(root, Path("usr/bin/python3"), Path(f"usr/lib/python{systems.PYTHONS[SUITE]}"))
        root.rename(place)
    return place


def _add_checkout(root: Path) -> None:
    """Add only new files, because the others are hard links into the cache."""
    package = root.with_name("package")
    _run("dpkg-deb", "--extract", builder.build("amd64", root.parent), package)
    for path in (_HOME, Path("usr/bin/hivewire")):
        (package / path).rename(root / path)
    _compile(root, _HOME / "bin/python", _HOME)
    shutil.copytree(_HERE / "lab", root / _LAB, ignore=shutil.ignore_patterns("__pycache__"))
    _compile(root, Path("usr/bin/python3"), _LAB)
    _run("cc", "-O2", "-static", "-o", root / "usr/bin/probe", _HERE / "probe.c")


def _compile(root: Path, python: Path, directory: Path) -> None:
    compileall = ("-m", "compileall", "-q", "-x", "pygments/lexers/", f"/{directory}")
    _run("chroot", root, f"/{python}", *compileall)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=sys.stderr)
