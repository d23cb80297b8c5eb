"""What registries are asked, through skopeo: mirrors, certificates, tokens, retries are its own.

It reads what people have set up for Docker and podman: registries.conf(5) and the certificates in
/etc/docker/certs.d.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
import re
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec

from cluster.images import skopeo
from cluster.images.error_messages import explain, explain_login
from cluster.images.image import ImageError
from cluster.images.manifest import (
    MANIFEST_BYTES_MAX,
    ManifestOrIndex,
    read_description_untrusted,
    read_manifest_or_index_untrusted,
)
from cluster.images.reference import Reference, registry_domain
from cluster.images.skopeo import OnLine, Runner, SkopeoCall
from cluster.model.errors import InvalidArgumentError
from cluster.model.service import Platform

ANSWER_TIMEOUT_S = 60.0
"""For questions; a pull may take as long as bytes arrive."""
RETRIES = 2
"""Of a pull after transient failures, by skopeo, with growing pauses."""
AUTH_CHARS_MAX = 64 * 1024
_COPYING = re.compile(r"Copying blob (sha256:[0-9a-f]{64})")
_MEMORY = "/dev/shm"  # noqa: S108


class Credentials(msgspec.Struct):
    """What X-Registry-Auth holds."""

    username: str = ""
    password: str = ""
    identitytoken: str = ""
    serveraddress: str = ""


def read_auth_untrusted(header: str) -> Credentials:
    """Return what Docker's clients send as X-Registry-Auth; empty: nobody in particular.

    Raises:
        Invalid: it is nothing of the kind.
    """
    if len(header) > AUTH_CHARS_MAX:
        raise InvalidArgumentError("the X-Registry-Auth header is too long")
    try:
        sent = base64.urlsafe_b64decode(header + "=" * (-len(header) % 4))
        return msgspec.json.decode(sent or b"{}", type=Credentials | None) or Credentials()
    except (binascii.Error, ValueError, msgspec.MsgspecError):
        raise InvalidArgumentError(
            "the X-Registry-Auth header is not base64url of a JSON object"
        ) from None


class Registry:
    """All registries, as seen from this node."""

    def __init__(self, run: Runner = skopeo.run) -> None:
        """Ask through `run`."""
        self._run = run

    async def inspect(self, reference: Reference, auth: str = "") -> bytes:
        """Return the manifest or index that the registry has for `reference` now.

        Raises:
            ImageFailure: it has none, or does not answer.
        """
        return await self._inspect(reference, auth, "--raw")

    async def describe(self, reference: Reference, auth: str = "") -> ManifestOrIndex:
        """Return what the registry has for `reference` now, platforms included.

        Raises:
            ImageFailure: it has nothing, or does not answer.
        """
        found = read_manifest_or_index_untrusted(await self.inspect(reference, auth))
        if found.is_index:
            return found
        pinned = replace(reference, tag="", digest=found.digest)
        config = await self._inspect(pinned, auth, "--raw", "--config")
        image = read_description_untrusted(config)
        return replace(found, platforms=(Platform(image.os, image.architecture),))

    async def digest(self, reference: Reference, auth: str = "") -> str:
        """Return what the tag of `reference` leads to now; raises as `inspect`."""
        return f"sha256:{hashlib.sha256(await self.inspect(reference, auth)).hexdigest()}"

    async def copy(
        self,
        reference: Reference,
        layout: Path,
        blobs: Path,
        *,
        auth: str,
        on_layer: Callable[[str], object],
        lock: int,
    ) -> None:
        """Bring an image for this machine's processor into an OCI layout; blobs here are kept.

        on_layer: is told the digest of each layer that is fetched. lock: a descriptor that skopeo
        keeps open while it runs.

        Raises:
            ImageFailure: the registry has none, or does not give it.
        """
        options = [
            "--preserve-digests",  # else Docker's manifests lose their health checks
            "--remove-signatures",
            f"--retry-times={RETRIES}",
            f"--dest-shared-blob-dir={blobs}",
        ]
        options += ["--src-tls-verify=false"] if reference.is_local else []
        arguments = [*options, f"docker://{reference.pinned}", f"oci:{layout}:image"]

        def read(line: str) -> None:
            if copying := _COPYING.match(line):
                on_layer(copying[1])

        call = SkopeoCall("copy", arguments, _authfile(reference.domain, auth))
        await self._perform(call, reference, read, lock)

    async def login(self, domain: str, credentials: Credentials) -> None:
        """Check a user's password with a registry.

        Raises:
            LoginRequired: it refuses them. ImageFailure: it does not answer.
        """
        # skopeo writes down what was right, which must not reach a disk.
        directory = tempfile.mkdtemp(dir=_MEMORY)
        options = [
            f"--authfile={directory}/auth.json",
            f"--username={credentials.username}",
            "--password-stdin",
        ]
        options += ["--tls-verify=false"] if Reference(domain, "").is_local else []
        call = SkopeoCall("login", [*options, domain], input=credentials.password.encode())
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                outcome = await self._run(call, _ignore, None)
        except TimeoutError:
            raise ImageError(f"{domain} did not answer in time") from None
        finally:
            shutil.rmtree(directory)
        if outcome.code != 0:
            raise explain_login(outcome.error, domain)

    async def decompress(self, layout: Path, blobs: Path, target: Path) -> None:
        """Copy an image that is here to a directory of uncompressed layers (`dir:`).

        Raises:
            ImageFailure: there is something wrong with a layer.
        """
        options = ["--dest-decompress", f"--src-shared-blob-dir={blobs}"]
        call = SkopeoCall("copy", [*options, f"oci:{layout}", f"dir:{target}"])
        await self._perform(call, Reference("", ""), _ignore, None)

    async def _inspect(self, reference: Reference, auth: str, *options: str) -> bytes:
        options += ("--tls-verify=false",) if reference.is_local else ()
        arguments = [*options, f"docker://{reference.pinned}"]
        call = SkopeoCall("inspect", arguments, _authfile(reference.domain, auth))
        content = await self._query(call, reference)
        if len(content) > MANIFEST_BYTES_MAX:
            raise ImageError(f"the manifest of {reference.familiar()} is too large")
        return content

    async def _query(self, call: SkopeoCall, reference: Reference) -> bytes:
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                return await self._perform(call, reference, _ignore, None)
        except TimeoutError:
            raise ImageError(f"{reference.domain} did not answer in time") from None

    async def _perform(
        self, call: SkopeoCall, reference: Reference, on_line: OnLine, lock: int | None
    ) -> bytes:
        outcome = await self._run(call, on_line, lock)
        if outcome.code != 0:
            raise explain(outcome.error, reference)
        return outcome.output


def _ignore(_line: str) -> None:
    pass


def _authfile(domain: str, auth: str) -> bytes:
    """Return the file that gives skopeo the credentials, unless they are another registry's."""
    credentials = read_auth_untrusted(auth)
    if not (credentials.username or credentials.identitytoken):
        return b"{}"
    if registry_domain(credentials.serveraddress or domain) != registry_domain(domain):
        return b"{}"
    pair = f"{credentials.username}:{credentials.password}".encode()
    entry = {"auth": base64.b64encode(pair).decode()}
    if credentials.identitytoken:
        entry["identitytoken"] = credentials.identitytoken
    return msgspec.json.encode({"auths": {domain: entry}})
