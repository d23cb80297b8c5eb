"""Finds the deb package that matches a host, in a file, in a directory, at a URL or in a cache."""

from __future__ import annotations

import base64
import http.client
import os
import re
import shutil
import tempfile
import urllib.request
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote, urlsplit

from cluster.client.errors import CliError
from cluster.model.version import VERSION

PACKAGE_BYTES_MAX = 256 * 1024 * 1024
DOWNLOAD_TIMEOUT_S = 60.0
"""Timeout of each socket operation during a download."""
_PYTHON_MIN = (3, 11)
_NAME = re.compile(r"hivewire_(?P<version>[^_]+\+py(?P<python>[\d.]+))_(?P<arch>\w+)\.deb")
_DEB_START = b"!<arch>\ndebian-binary"
_HTTPS = "https://"


@dataclass(frozen=True, slots=True)
class Package:
    """Location and version of a hivewire deb package."""

    location: str
    """File path or HTTPS URL."""
    version: str
    """Version in dpkg's format, such as `0.2.0+py3.11`. Empty if the file name does not include it.
    """


def check_source(source: str) -> None:
    """Validate the value of `--package`, which may be empty.

    Raises:
        CliError: If `source` is neither an existing path nor an HTTPS URL.
    """
    if not source or source.startswith(_HTTPS):
        return
    if "://" in source:
        raise CliError(
            f"invalid package source {source!r}: expected an https:// URL or a local path"
        )
    if not Path(source).exists():
        raise CliError(f"{source}: no such file or directory; `make package` builds the packages")


def choose(source: str, python: str, arch: str) -> Package:
    """Return the newest package that matches a Python version and an architecture.

    A file whose name does not follow the usual pattern is accepted, and apt validates it later.

    Args:
        source: File, directory or HTTPS URL. `{python}` and `{arch}` in a URL are substituted.
        python: The host's Python version, such as `3.11`.
        arch: The host's Debian architecture, such as `amd64`.

    Raises:
        CliError: If the Python version is too old or no package matches.
    """
    _check_python(python)
    if source.startswith(_HTTPS):
        url = source.replace("{python}", python).replace("{arch}", arch)
        names = {url: unquote(urlsplit(url).path).rpartition("/")[2]}
    elif Path(source).is_dir():
        names = {str(path): path.name for path in Path(source).glob("hivewire*.deb")}
    else:
        names = {source: Path(source).name}
    fitting = [
        Package(location, match["version"] if match else "")
        for location, name in names.items()
        if not (match := _NAME.fullmatch(name)) or match.group("python", "arch") == (python, arch)
    ]
    if not fitting:
        raise CliError(
            f"the host needs hivewire_VERSION+py{python}_{arch}.deb, but --package provides "
            f"{', '.join(sorted(names.values())) or 'no package'}. "
            f"Build it with `make package PYTHONS={python} PACKAGE_ARCH={arch}`"
        )
    return max(fitting, key=lambda package: _numbers(package.version))


def own(directory: Path, python: str, arch: str) -> Package:
    """Return this client's package for a host, as a path in `directory` that may not exist yet.

    Raises:
        CliError: If the host's Python is too old, or it reported an invalid value.
    """
    _check_python(python)
    name = f"hivewire_{VERSION}+py{python}_{arch}.deb"
    if not (match := _NAME.fullmatch(name)) or match["python"] != python:
        raise CliError(
            f"invalid platform {python!r}, {arch!r}: expected values such as 3.11, amd64"
        )
    return Package(str(directory / name), match["version"])


def keep(package: Package, encoded: str) -> None:
    """Cache a base64-encoded result of `own`, and delete the directories of other builds.

    A failure is ignored, because the next host can build the package again.
    """
    path = Path(package.location)
    with suppress(OSError, ValueError):
        if not path.parent.exists():
            shutil.rmtree(path.parent.parent, ignore_errors=True)
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent) as file:
            file.write(base64.b64decode(encoded))
            file.flush()
            os.fsync(file.fileno())
            path.hardlink_to(file.name)


def release_of(version: str) -> str:
    """Return the release of a version in dpkg's format: `0.5.0` for `0.5.0+py3.11`."""
    return version.partition("+")[0]


def is_older(version: str, other: str) -> bool:
    """Return whether `version` belongs to an earlier release than `other`."""
    return _numbers(release_of(version)) < _numbers(release_of(other))


def read(package: Package) -> bytes:
    """Read or download a package and return its content.

    Raises:
        CliError: If it cannot be read, exceeds `PACKAGE_BYTES_MAX`, or is not a deb file.
    """
    location = package.location
    try:
        data = _download(location) if location.startswith(_HTTPS) else Path(location).read_bytes()
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise CliError(f"failed to read {location}: {error}") from error
    if not data.startswith(_DEB_START) or len(data) > PACKAGE_BYTES_MAX:
        raise CliError(
            f"invalid package {location}: expected a deb file of at most "
            f"{PACKAGE_BYTES_MAX >> 20} MiB"
        )
    return data


def _check_python(python: str) -> None:
    if _numbers(python) < _PYTHON_MIN:
        raise CliError(
            f"the host has Python {python}, but the packages require 3.11 or newer: "
            "use Debian 12, Ubuntu 24.04, or a later release"
        )


def _download(url: str) -> bytes:
    # There is no handler for plain HTTP, so a redirect cannot downgrade the connection.
    opener = urllib.request.OpenerDirector()
    for handler in (
        urllib.request.ProxyHandler(),
        urllib.request.HTTPSHandler(),
        urllib.request.HTTPRedirectHandler(),
        urllib.request.HTTPErrorProcessor(),
        urllib.request.HTTPDefaultErrorHandler(),
        urllib.request.UnknownHandler(),
    ):
        opener.add_handler(handler)
    with opener.open(url, timeout=DOWNLOAD_TIMEOUT_S) as response:
        return bytes(response.read(PACKAGE_BYTES_MAX + 1))


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)))
