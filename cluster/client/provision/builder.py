"""Assembles the deb or the rpm of the running code, on Linux or macOS, for any architecture.

None of the target's code runs. The package has this layout under /usr/lib/hivewire:

    bin/python        link to the interpreter, which makes this directory a virtual environment
    python/           CPython and its shared libraries
    site-packages/    hivewire and its libraries

A path that a running process uses later must survive an upgrade. For example, a daemon that started
on Python 3.15 passes its import path to each new helper, also after dpkg has unpacked a release
with Python 3.16. So neither `bin/python` nor `site-packages` has a version in its name.
"""

import os
import platform
import shutil
import stat
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import click

from cluster.client.errors import CliError
from cluster.client.provision import downloads, wheel
from cluster.client.provision.downloads import cache_directory
from cluster.model.version import VERSION

__all__ = ["ARCHITECTURES", "FORMATS", "build", "cache_directory", "file_name"]

ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}
"""Debian's name of each architecture, and the kernel's."""
FORMATS = ("deb", "rpm")
_HOME = "usr/lib/hivewire"
_PROGRAMS = {
    "usr/bin/hivewire": "deploy/package/hivewire",
    f"{_HOME}/docker-paths": "deploy/package/docker-paths",
    f"{_HOME}/docker-stand-in": "deploy/package/docker-stand-in",
}
_DATA = {
    "deploy/package/*.service": "usr/lib/systemd/system",
    "deploy/package/config.toml": "usr/share/doc/hivewire",
    "deploy/monitoring/*": "usr/share/hivewire/monitoring",
}


def file_name(arch: str, package_format: str = "deb") -> str:
    """Return the conventional name of a package.

    Raises:
        CliError: If there is no package for the architecture.
    """
    if arch not in ARCHITECTURES:
        raise CliError(f"unsupported architecture {arch!r}: expected {' or '.join(ARCHITECTURES)}")
    if package_format == "rpm":
        return f"hivewire-{VERSION}-1.{ARCHITECTURES[arch]}.rpm"
    return f"hivewire_{VERSION}_{arch}.deb"


def build(arch: str, directory: Path, package_format: str = "deb") -> Path:
    """Write a package into `directory` atomically, and return its path.

    The result is reproducible if the environment has `SOURCE_DATE_EPOCH`.

    Raises:
        CliError: If the architecture is unsupported, or a download or a tool fails.
    """
    package = directory / file_name(arch, package_format)
    epoch = os.environ.get("SOURCE_DATE_EPOCH") or str(int(datetime.now(UTC).timestamp()))
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".build-", dir=directory.absolute()) as scratch:
            root, zsh, output = (Path(scratch, name) for name in ("root", "zsh", package.name))
            _add_environment(root / _HOME, ARCHITECTURES[arch])
            _add_old_import_paths(root / _HOME)
            _add_system_files(root, epoch)
            (root / "usr/share/zsh").rename(zsh)  # its place depends on the format
            _normalize(Path(scratch), int(epoch))
            downloads.run(
                f"write {package.name}",
                downloads.tools() / "bin/nfpm", "package", "--config=deploy/package/nfpm.yaml",
                f"--packager={package_format}", f"--target={output}",
                directory=wheel.recipe(),
                variables={
                    "ROOT": str(root),
                    "ZSH": str(zsh / "_hivewire"),
                    "ARCH": arch,
                    "VERSION": VERSION,
                    "SOURCE_DATE_EPOCH": epoch,
                },
            )  # fmt: skip
            with output.open("rb") as file:
                os.fsync(file.fileno())
            return output.replace(package)
    except OSError as error:
        raise CliError(f"failed to build {package.name}: {error}") from error


def _add_environment(home: Path, machine: str) -> None:
    """Add the interpreter, the libraries and hivewire."""
    python = f"python{downloads.python_version()}"
    shutil.copytree(downloads.interpreter(machine), home / "python", symlinks=True)
    shutil.copytree(downloads.libraries(machine), home / "site-packages")
    for name, data in wheel.contents().items():
        _write(home / "site-packages" / name, data)
    (home / "python/ssl").mkdir()  # nfpm.yaml has its links
    _link(home / "bin/python", f"../python/bin/{python}")
    _write(home / "pyvenv.cfg", b"include-system-site-packages = false\n")
    _write(home / "lib" / python / "site-packages/hivewire.pth", b"../../../site-packages\n")


def _add_old_import_paths(home: Path) -> None:
    # COMPAT(0.6): its daemon uses these paths until it restarts. See deploy/package/forward.py.
    forward = (wheel.recipe() / "deploy/package/forward.py").read_bytes()
    entry_points = ("cluster/__init__.py", "dataplane/__init__.py", "dataplane/sidecar/__main__.py")
    for version in ("3.11", "3.12", "3.13", "3.14"):
        for name in entry_points:
            _write(home / f"lib/python{version}/site-packages" / name, forward)


def _add_system_files(root: Path, epoch: str) -> None:
    """Add the launchers, the systemd units and the documentation."""
    recipe = wheel.recipe()
    for name, source in _PROGRAMS.items():
        _write(root / name, (recipe / source).read_bytes())
        (root / name).chmod(0o755)
    for pattern, directory in _DATA.items():
        for path in recipe.glob(pattern):
            _write(root / directory / path.name, path.read_bytes())
    _write(root / "usr/share/doc/hivewire/copyright", (recipe / "LICENSE").read_bytes())
    downloads.run(
        "write the manual pages",
        sys.executable, "-P", recipe / "deploy/package/manuals.py", root / "usr/share",
        variables={
            "PYTHONPATH": os.pathsep.join((str(downloads.tools()), str(wheel.ROOT))),
            "SOURCE_DATE_EPOCH": epoch,
        },
    )  # fmt: skip


def _normalize(tree: Path, epoch: int) -> None:
    """Remove the traces of this computer's clock and umask, which nfpm would keep."""
    for path in tree.rglob("*"):
        mode = path.lstat().st_mode
        if not stat.S_ISLNK(mode):
            path.chmod(0o755 if mode & stat.S_IXUSR else 0o644)
        os.utime(path, (epoch, epoch), follow_symlinks=False)


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


def _link(path: Path, target: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)


@click.command()
@click.option("--arch", "architectures", multiple=True, default=(platform.machine(),))
@click.option("--format", "formats", multiple=True, type=click.Choice(FORMATS), default=FORMATS)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
def main(architectures: tuple[str, ...], formats: tuple[str, ...], directory: Path) -> None:
    """Build hivewire's packages in DIRECTORY, by default for this computer's architecture."""
    debian_names = {machine: arch for arch, machine in ARCHITECTURES.items()}
    for arch in architectures:
        for package_format in formats:
            click.echo(build(debian_names.get(arch, arch), directory, package_format))


if __name__ == "__main__":
    main()
