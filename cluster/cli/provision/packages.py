"""Finds the deb package that fits a machine, in a file, in a directory or at a URL."""

from __future__ import annotations

import http.client
import re
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote, urlsplit

from cluster.client.errors import CliError

PACKAGE_BYTES_MAX = 256 * 1024 * 1024
DOWNLOAD_TIMEOUT_S = 60.0
"""For each part of the answer."""
_PYTHON_MIN = (3, 11)
_NAME = re.compile(r"hivewire_(?P<version>[^_]+\+py(?P<python>[\d.]+))_(?P<arch>\w+)\.deb")
_DEB_START = b"!<arch>\ndebian-binary"
_HTTPS = "https://"


@dataclass(frozen=True, slots=True)
class Package:
    """One deb file."""

    location: str
    """A path or a URL."""
    version: str
    """As dpkg has it, `0.2.0+py3.11`; empty: the file's name does not tell."""


def check_source(source: str) -> None:
    """Return if packages can come from `source`.

    Raises:
        Failure: it is neither a path that exists nor a URL with https.
    """
    if source.startswith(_HTTPS):
        return
    if "://" in source:
        raise CliError(f"{source}: root installs this package; give a URL with https, or a file")
    if not Path(source).exists():
        raise CliError(f"{source}: no such file or directory; `make package` builds the packages")


def choose(source: str, python: str, arch: str) -> Package:
    """Return the newest package of `source` for a Python (`3.11`) and an architecture (`amd64`).

    `{python}` and `{arch}` in a URL are replaced. A file that was renamed is left to apt to judge.

    Raises:
        Failure: none fits.
    """
    if _numbers(python) < _PYTHON_MIN:
        raise CliError(
            f"the machine has Python {python}, and the packages need 3.11 or newer: "
            "use Debian 12, Ubuntu 24.04, or a later one"
        )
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
            f"the machine needs hivewire_VERSION+py{python}_{arch}.deb; --package has "
            f"{', '.join(sorted(names.values())) or 'no package'}. "
            f"`make package PYTHONS={python}` on an {arch} machine builds it"
        )
    return max(fitting, key=lambda package: _numbers(package.version))


def read(package: Package) -> bytes:
    """Return the content of a package.

    Raises:
        Failure: it cannot be read, is too large, or is no deb.
    """
    location = package.location
    try:
        data = _download(location) if location.startswith(_HTTPS) else Path(location).read_bytes()
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise CliError(f"cannot read {location}: {error}") from error
    if not data.startswith(_DEB_START) or len(data) > PACKAGE_BYTES_MAX:
        raise CliError(f"{location} is no deb package of hivewire")
    return data


def _download(url: str) -> bytes:
    # Without a handler for plain http, no redirect can lead there.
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
