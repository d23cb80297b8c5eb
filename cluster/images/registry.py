"""A node's access to registries: lookups, downloads, pushes and logins.

Each operation starts a sandboxed client (`cluster.images.distribution`) for one image.
"""

import asyncio
import base64
import binascii
import platform
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from weakref import WeakValueDictionary

import msgspec

from cluster.formats.images.image import ImageError, SilentRegistryError
from cluster.formats.images.manifest import (
    ImageDescription,
    ManifestOrIndex,
    read_description_untrusted,
    read_manifest_or_index_untrusted,
    read_manifest_untrusted,
)
from cluster.formats.images.reference import Reference, registry_domain
from cluster.images.distribution import channel
from cluster.images.distribution.messages import Credentials, Login, Purpose, Push, Target
from cluster.images.manifest_cache import ManifestCache
from cluster.images.session import ClusterManifests, Session, no_cluster
from cluster.images.staging import Staging
from cluster.model.errors import InvalidArgumentError
from cluster.model.node import go_architecture
from cluster.model.service import Platform

RESPONSE_S = 15.0
"""Time without a response after which a request fails, as in Docker."""
SILENT_S = 10.0
"""The time that applies instead if the caller has an alternative to the registry."""
STILL_SILENT_S, SILENCE_KEPT_S = 2.0, 60.0
"""The time that such a caller waits for the first response after a silence, and for how long."""
AUTH_CHARS_MAX = 64 * 1024
ARCHITECTURE = go_architecture(platform.machine())


def read_auth_untrusted(header: str) -> Credentials:
    """Decode an X-Registry-Auth header. An empty header yields anonymous credentials.

    Raises:
        InvalidArgumentError: If the header is malformed, or has credentials and is too long.
    """
    try:
        sent = base64.urlsafe_b64decode(header + "=" * (-len(header) % 4))
        found = msgspec.json.decode(sent or b"{}", type=Credentials | None)
    except binascii.Error, ValueError, RecursionError, msgspec.MsgspecError:
        raise InvalidArgumentError(
            "invalid X-Registry-Auth header: expected a base64url-encoded JSON object"
        ) from None
    # Without a login, dockerode sends a service's whole spec here. Such a header is not stored.
    if found not in (None, Credentials()) and len(header) > AUTH_CHARS_MAX:
        raise InvalidArgumentError("the X-Registry-Auth header is too long")
    return Credentials() if found is None else found


class Registry:
    """Client for container registries. `auth` arguments are X-Registry-Auth header values.

    Methods raise `ImageError`, or a subclass if the registry refuses, limits or does not respond.
    """

    def __init__(self, connect: channel.Connect = channel.connect) -> None:
        """Use `connect` to start clients, either locally or through a relay."""
        self._connect = connect
        self.manifests = ManifestCache()
        self._lookups = WeakValueDictionary[Reference, asyncio.Lock]()
        """Makes concurrent lookups of one image request its manifests only once."""
        self._silent_until: dict[str, float] = {}
        """The monotonic time until which each domain counts as silent."""

    @asynccontextmanager
    async def session(
        self,
        reference: Reference,
        auth: str,
        cluster: ClusterManifests = no_cluster,
        *,
        has_alternative: bool = False,
    ) -> AsyncGenerator[Session]:
        """Yield a session that reads an image.

        Args:
            cluster: Provides the manifests that other nodes have.
            has_alternative: Whether to wait less for a silent registry. One that was silent is
                still asked, so that its return is noticed at once.
        """
        clock, domain = asyncio.get_running_loop().time, reference.domain
        self._silent_until = {it: at for it, at in self._silent_until.items() if at > clock()}
        first_s = response_s = SILENT_S if has_alternative else RESPONSE_S
        if has_alternative and domain in self._silent_until:
            first_s = STILL_SILENT_S
        target = Target(reference, _credentials(domain, auth), Purpose.PULL, first_s, response_s)
        try:
            async with self._connect(target) as client:
                yield Session(client, target, self.manifests, cluster)
        except SilentRegistryError:
            self._silent_until.setdefault(domain, clock() + SILENCE_KEPT_S)
            raise
        self._silent_until.pop(domain, None)

    async def digest(
        self, reference: Reference, auth: str = "", *, has_alternative: bool = False
    ) -> str:
        """Check the access to an image, and return its current digest. See `session`."""
        async with self.session(reference, auth, has_alternative=has_alternative) as session:
            return (await session.resolve()).digest

    async def describe(
        self,
        reference: Reference,
        auth: str = "",
        cluster: ClusterManifests = no_cluster,
        architectures: Iterable[str] = (),
    ) -> ManifestOrIndex:
        """Return an image's digest, media type and platforms. Without them, clients send the tag.

        Args:
            cluster: Provides the manifests that other nodes have.
            architectures: The CPU architectures whose manifests to cache for the nodes, which would
                otherwise all request them at once.
        """
        async with self.session(reference, auth, cluster, has_alternative=True) as session:
            image = await session.resolve()
            async with self._lookups.setdefault(image, asyncio.Lock()):
                content = await session.manifest(image.digest)
                found = read_manifest_or_index_untrusted(content)
                if not found.is_index:
                    only = await _read_configuration(session, content)
                    return replace(found, platforms=(Platform(only.os, only.architecture),))
                for architecture in architectures:
                    with suppress(ImageError):  # a node that needs the manifest reports that
                        await session.platform_manifest(architecture)
                return found

    async def configuration(
        self, reference: Reference, auth: str = "", cluster: ClusterManifests = no_cluster
    ) -> ImageDescription:
        """Return an image's configuration. Of an index, that is the one for this platform."""
        async with self.session(reference, auth, cluster) as session:
            async with self._lookups.setdefault(await session.resolve(), asyncio.Lock()):
                manifest = await session.platform_manifest(ARCHITECTURE)
            return await _read_configuration(session, manifest.content)

    async def push(
        self,
        blobs: Staging,
        content: bytes,
        reference: Reference,
        auth: str,
        on_layer: Callable[[str], object],
    ) -> None:
        """Upload an image without changing its manifest.

        Args:
            blobs: Has its layers and its configuration.
            content: Its manifest.
            reference: The tag to create in the registry.
            on_layer: Called with the digest of each layer when its upload starts.
        """
        manifest = read_manifest_untrusted(content)
        files = {it: str(blobs.path(it)) for it in (*manifest.layers, manifest.config)}
        login = _credentials(reference.domain, auth)
        target = Target(reference, login, Purpose.PUSH, RESPONSE_S, RESPONSE_S, files)
        call = Push(read_manifest_or_index_untrusted(content).media_type, content)

        def on_upload(blob: str) -> None:
            if blob in manifest.layers:
                on_layer(blob)

        async with self._connect(target) as client:
            await Session(client, target, self.manifests, no_cluster).push(call, on_upload)

    async def login(self, domain: str, credentials: Credentials) -> None:
        """Verify credentials without storing them. A rejection raises `LoginRequiredError`."""
        target = Target(Reference(domain, ""), credentials, Purpose.LOGIN, RESPONSE_S, RESPONSE_S)
        async with self._connect(target) as client:
            await Session(client, target, self.manifests, no_cluster).call(Login())


async def _read_configuration(session: Session, manifest: bytes) -> ImageDescription:
    digest = read_manifest_untrusted(manifest).config
    return read_description_untrusted(await session.configuration(digest))


def _credentials(domain: str, auth: str) -> Credentials:
    """Return the credentials in a header, unless they belong to another registry."""
    found = read_auth_untrusted(auth)
    is_own = registry_domain(found.serveraddress or domain) == registry_domain(domain)
    return found if is_own else Credentials()
