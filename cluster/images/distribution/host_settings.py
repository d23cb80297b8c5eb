"""Reads the host's settings for a registry, from the files and variables of Docker and Podman.

Invariant: the result has no private key except the client keys of the image's own endpoints.
"""
# ruff: noqa: ASYNC240  (only `_Files` accesses the paths)

import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.formats.images.image import ImageError
from cluster.images.distribution.messages import Endpoint, Settings, Target
from cluster.images.distribution.routing import Table, endpoints, parse_registries_conf
from cluster.images.threads import in_thread

REGISTRIES_CONF = "CONTAINERS_REGISTRIES_CONF"
"""Environment variable with the path of a file that replaces the host's registries.conf."""
_USER_DIRECTORY = "~/.config/containers"
_CERTIFICATE_DIRECTORIES = (_USER_DIRECTORY, "/etc/containers", "/etc/docker")
_CA_FILES = (
    "/etc/ssl/certs/ca-certificates.crt", "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem", "/etc/ssl/cert.pem",
)  # fmt: skip
_CA_DIRECTORIES = "/etc/ssl/certs:/etc/pki/tls/certs"
"""As in Go. The defaults of Python's OpenSSL are not the host's if the package brings its own."""
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


async def read_settings(target: Target, storage: StorageGuard | None) -> Settings:
    """Return the settings for one client. They are read each time, so a change needs no restart.

    Args:
        storage: Notices a file system that hangs.

    Raises:
        ImageError: If a file is invalid or hangs, or the registry is blocked.
    """
    files = _Files(storage)
    try:
        found = endpoints(await _read_tables(files), target.reference, target.purpose)
        authorities = await _read_authorities(files)
    except StorageTimeoutError as error:  # without registries.conf, a blocked registry is usable
        raise ImageError(f"failed to read the registry settings: {error}") from error
    proxies = {
        kind: os.environ.get(f"{kind.upper()}_PROXY") or os.environ.get(f"{kind}_proxy", "")
        for kind in ("http", "https", "no")
    }
    complete = [await _with_certificates(files, it) for it in found]
    return Settings(target, tuple(complete), authorities, proxies)


class _Files:
    """Reads the host's files in threads. Methods raise `StorageTimeoutError`."""

    def __init__(self, storage: StorageGuard | None) -> None:
        self._storage = storage

    async def call[T](self, function: Callable[[Path], T], path: Path) -> T:
        if self._storage is None:
            return await in_thread(function, path)
        return await self._storage.call(str(path), function, path)


async def _read_tables(files: _Files) -> dict[str, Table]:
    own = Path(_USER_DIRECTORY).expanduser()
    directories = [Path("/usr/share/containers"), Path("/etc/containers"), own]
    if named := os.environ.get(REGISTRIES_CONF):
        paths = [Path(named).absolute()]
    else:
        candidates = (it / "registries.conf" for it in directories)
        paths = [it for it in candidates if await files.call(os.path.exists, it)][-1:]
        if paths == [own / "registries.conf"]:
            directories = [own]
    for directory in directories:
        listed = await files.call(_list, directory / "registries.conf.d")
        paths += (it for it in listed if it.suffix == ".conf")
    tables: dict[str, Table] = {}
    for path in paths:
        try:
            tables |= parse_registries_conf(await files.call(Path.read_bytes, path))
        except (OSError, ValueError) as error:
            raise ImageError(f"failed to read {path}: {error}") from error
    return tables


async def _read_authorities(files: _Files) -> tuple[bytes, ...]:
    named = os.environ.get("SSL_CERT_FILE")
    directories = (os.environ.get("SSL_CERT_DIR") or _CA_DIRECTORIES).split(":")
    found: list[bytes] = []
    for path in filter(None, (*([named] if named else _CA_FILES), *directories)):
        found += await files.call(_read_certificates, Path(path).absolute())
    return tuple(dict.fromkeys(found))


def _read_certificates(path: Path) -> list[bytes]:
    """Return the certificates in a file or a directory. Servers often keep their keys there too."""
    found: list[bytes] = []
    for file in _distinct_files(_list(path) or [path]):
        with suppress(PermissionError):
            found += _CERTIFICATE.findall(file.read_bytes())
    return found


def _distinct_files(paths: Iterable[Path]) -> Iterable[Path]:
    """Return one path of each regular file. Most entries of a CA directory are links."""
    files: dict[tuple[int, int], Path] = {}
    for path in filter(os.path.isfile, paths):
        status = path.stat()
        files[status.st_dev, status.st_ino] = path
    return files.values()


async def _with_certificates(files: _Files, endpoint: Endpoint) -> Endpoint:
    """Add the files in certs.d. If they hang, the endpoint may still work without them."""
    authorities: list[bytes] = []
    keys: list[bytes] = []
    omission = ""
    for parent in _CERTIFICATE_DIRECTORIES:
        directory = Path(parent, "certs.d", endpoint.reference.domain).expanduser()
        try:
            for path in await files.call(_list, directory):
                if path.suffix == ".crt":
                    authorities += await files.call(_read_certificates, path)
                elif path.suffix == ".cert":
                    pair = (path, path.with_suffix(".key"))
                    keys.append(b"\n".join([await files.call(Path.read_bytes, it) for it in pair]))
        except (StorageTimeoutError, OSError) as error:
            omission = str(error)
    return msgspec.structs.replace(
        endpoint, authorities=tuple(authorities), client_keys=tuple(keys), omission=omission
    )


def _list(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return []
