"""The image store, which pulls and unpacks each image once and then serves it offline.

    blobs/sha256/...   blobs from registries; a stored blob is not downloaded again
    names/...          the mapping from references to images (`catalog`)
    layers/...         unpacked layers (`layers`)
    pulls/...          pulls in progress
    drafts/...         layers that are being unpacked ahead of their lower layers (`drafts`)
    staging/...        loads, uploads and transfers in progress (`staging`)
    uses/...           the images that tasks use (`leases`)
    copies/...         the images that managers told a node to keep (`leases`)
    spares/...         a manager's separate store of private images (`spares`)
    lock               held shared to add or lease layers, and exclusively to delete them

Several daemons on one host may share a store.

Invariants:
- A reference only ever resolves to a complete image. An interrupted operation leaves nothing that
  looks complete.
"""

import asyncio
import contextlib
import hashlib
import logging
import os
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec

from cluster.aio.storage import StorageGuard
from cluster.formats.images.image import (
    AccessDeniedError,
    DiskFullError,
    Image,
    ImageError,
    LoginRequiredError,
    OnProgress,
    Progress,
)
from cluster.formats.images.manifest import (
    MANIFEST_BYTES_MAX,
    ImageDescription,
    Manifest,
    ManifestOrIndex,
    chains,
    read_description_untrusted,
    read_manifest_or_index_untrusted,
    read_manifest_untrusted,
)
from cluster.formats.images.reference import (
    UNNAMED,
    Reference,
    is_id_prefix,
    is_image_id,
    parse_reference,
)
from cluster.images.catalog import Catalog, Entry
from cluster.images.disk import StoreDisk
from cluster.images.download import Download
from cluster.images.drafts import Drafts, drafting
from cluster.images.inventory import Layer, StoredImage, find
from cluster.images.layers import Layers, LayerSource
from cluster.images.leases import CopyLeases, ImageLeases
from cluster.images.locks import locked
from cluster.images.registry import Registry
from cluster.images.removal import removal_advice
from cluster.images.session import ClusterManifests, no_cluster
from cluster.images.space import DiskSpace
from cluster.images.staging import StagingArea
from cluster.images.threads import in_thread
from cluster.linux import syscalls
from cluster.linux.file_tree import remove_tree
from cluster.model.errors import InvalidArgumentError, NotFoundError
from cluster.model.service import Platform

logger = logging.getLogger(__name__)

PULLS_MAX = 3
"""Maximum number of concurrent pulls, as in Docker."""
ATTEMPTS = 2
"""Maximum number of attempts per image pull.

A pull skips blobs that are already stored. Garbage collection can delete such a blob while the
others are downloading, in which case a second attempt downloads it.
"""
LOCK = "lock"
_NAMES_LOCK = "names.lock"


def _ignore(_progress: Progress) -> None:
    pass


class ImageStore:
    """Pulls, unpacks and looks up the container images in one directory.

    Methods that are not coroutines block, so call them with `disk.call` or `threads.in_thread`.
    """

    def __init__(
        self,
        directory: Path,
        registry: Registry | None = None,
        evict: Callable[[ImageStore], Awaitable[bool]] | None = None,
        storage: StorageGuard | None = None,
    ) -> None:
        """Use `directory`, which is created by the first pull.

        Args:
            evict: Frees space for an image that does not fit (`eviction.evict_unused`).
            storage: Probes the file system. Callers run each operation with `disk.perform`.
        """
        self.directory = directory
        self.disk = StoreDisk(directory, storage)
        self.space = DiskSpace(directory, evict and partial(evict, self), self._removal_advice)
        self.registry = registry or Registry()
        self.catalog = Catalog(directory / "names")
        self.layers = Layers(directory / "layers")
        self.leases = ImageLeases(directory / "uses")
        self.copies = CopyLeases(directory / "copies")
        self.staging = StagingArea(directory / "staging", directory / "blobs" / "sha256")
        self.drafts = StagingArea(directory / "drafts", directory / "blobs" / "sha256")
        self._queues = WeakValueDictionary[str, asyncio.Lock]()
        """The callers that wait for each pull. They continue one per turn of the event loop."""
        self._pulls = asyncio.Semaphore(PULLS_MAX)

    def create_directories(self) -> None:
        """Create the store's directories, unless they exist."""
        for name in ("blobs", "blobs/sha256", "names", "layers", "pulls"):
            (self.directory / name).mkdir(mode=0o700, parents=True, exist_ok=True)

    def local(self, reference: Reference) -> Entry | None:
        """Return the catalog entry of a name that was loaded or uploaded, or None."""
        entry = self.catalog.find(reference)
        return entry if entry is not None and entry.is_local else None

    def find(self, reference: str) -> Image | None:
        """Return the unpacked image for a reference, or None if it is not stored."""
        with contextlib.suppress(InvalidArgumentError):
            entry = self.catalog.find(parse_reference(reference))
            return None if entry is None else self.image(entry)
        return None

    def image(self, entry: Entry) -> Image | None:
        """Return the image of a catalog entry, or None if any part of it is missing."""
        try:
            description = self.describe(entry)
        except ImageError, FileNotFoundError:
            return None
        layers = chains(description.diff_ids)
        if not all(map(self.layers.has, layers)):
            return None
        return Image(
            id=entry.config,
            digest=entry.digest,
            references=(entry.reference.familiar(),),
            layers=tuple(map(self.layers.path, reversed(layers))),
            config=description.config,
            is_unconfirmed=entry.is_unconfirmed,
        )

    def stored(self) -> list[StoredImage]:
        """Return all complete images, newest first.

        Reads many small files, so call it in a thread.
        """
        entries: dict[str, list[Entry]] = {}
        used_at: dict[str, float] = {}
        for entry, at in self.catalog.entries():
            entries.setdefault(entry.config, []).append(entry)
            used_at[entry.config] = max(at, used_at.get(entry.config, 0.0))
        found: list[StoredImage] = []
        for image, names in entries.items():
            try:
                description = self.describe(names[0])
            except ImageError, FileNotFoundError:
                continue
            layers = chains(description.diff_ids)
            if all(map(self.layers.has, layers)):
                sizes = tuple(Layer(name, self.layers.size_bytes(name)) for name in layers)
                found.append(StoredImage(image, tuple(names), description, sizes, used_at[image]))
        return sorted(found, key=lambda image: image.description.created, reverse=True)

    def used_ids(self) -> set[str]:
        """Return the IDs of the images that tasks use, or that this node keeps for the cluster."""
        copies = {name.digest for name in self.copies.current()}
        kept = (entry for entry, _ in self.catalog.entries() if entry.digest in copies)
        return {lease.image.id for lease in self.leases.current()} | {it.config for it in kept}

    def unused(self) -> list[StoredImage]:
        """Return the complete images that nothing has a lease on."""
        images = self.stored()
        used = self.used_ids()
        return [it for it in images if it.id not in used]

    def _removal_advice(self) -> str:
        return removal_advice([it for it in self.unused() if not it.is_pullable])

    async def restore(self, reference: str, on_progress: OnProgress = _ignore) -> Image | None:
        """Return a locally stored image, or None if it is unavailable. No registry is contacted.

        `reference` may also be an image ID or a prefix of one. Layers that are not unpacked yet are
        first unpacked from their previously downloaded archives.
        """
        entry = await self._entry(reference)
        if entry is None:
            return None
        if found := await in_thread(self.image, entry):
            return found
        try:
            await self.space.retrying(partial(self._unpack_again, entry, on_progress))
        except (ImageError, OSError) as error:
            logger.warning("failed to unpack a stored image: image=%s error=%s", reference, error)
        return await in_thread(self.image, entry)

    async def _unpack_again(self, entry: Entry, on_progress: OnProgress) -> None:
        async with (
            locked(self.directory / "pulls" / f"{_key(entry.reference)}.lock"),
            self._pulls,
            locked(self.directory / LOCK, is_shared=True),
        ):
            await self.unpack(entry.manifest, on_progress)

    async def _entry(self, name: str) -> Entry | None:
        """Return the catalog entry for a reference, an image ID or a unique prefix of an ID."""
        with contextlib.suppress(InvalidArgumentError):
            if entry := await in_thread(self.catalog.find, parse_reference(name)):
                return entry
        if is_id_prefix(name):
            with contextlib.suppress(InvalidArgumentError, NotFoundError):
                return find(await in_thread(self.stored), name).names[0]
        return None

    async def tag(self, image: StoredImage, name: Reference) -> None:
        """Add the tag `name` to a stored image. It is local if the image is, or if it was local."""
        source = max(image.names, key=lambda entry: entry.is_local)
        source = msgspec.structs.replace(source, is_unconfirmed=False)
        if await in_thread(self.local, name):
            source = msgspec.structs.replace(source, digest=source.manifest, is_local=True)
        if source.is_local:  # services refer to it by digest, and cannot pull that reference
            pinned = replace(name, tag="", digest=source.digest)
            await self.save_name(msgspec.structs.replace(source, name=str(pinned)))
        await self.save_name(msgspec.structs.replace(source, name=str(name)))
        await in_thread(self.remove_placeholders)

    def remove_placeholders(self, kept: Collection[Reference] = ()) -> None:
        """Remove the name `UNNAMED` from images that have a real name, except `kept` and copies.

        A service that was created with an image ID refers to its image by that name.
        """
        entries = [entry for entry, _ in self.catalog.entries()]
        unnamed = [it for it in entries if it.reference.repository == UNNAMED.repository]
        named = {it.config for it in entries if it not in unnamed}
        for entry in unnamed:
            if entry.config in named and entry.reference not in {*kept, *self.copies.current()}:
                self.catalog.remove(entry.reference)

    async def save_name(self, entry: Entry) -> None:
        """Add a catalog entry."""
        await self.change_names(partial(self.catalog.add, entry))

    async def change_names(self, change: Callable[[], None]) -> None:
        """Make a blocking call that adds catalog entries, while no daemon adds any other."""
        async with locked(self.directory / _NAMES_LOCK):
            await in_thread(change)

    def describe(self, entry: Entry) -> ImageDescription:
        """Read and parse the stored configuration of an image.

        Raises:
            ImageError: If the configuration is corrupt.
            FileNotFoundError: If it is not stored.
        """
        return read_description_untrusted(self.read_blob(entry.config))

    async def resolve(self, reference: Reference, auth: str = "") -> ManifestOrIndex:
        """Return the digest and platforms of a name, from the registry unless the name is local.

        Raises:
            ImageError: If the image is not found, access is denied or the registry is unreachable.
        """
        entry = await in_thread(self.local, reference)
        if entry is None:
            return await self.registry.describe(reference, auth)
        try:
            found = read_manifest_or_index_untrusted(
                await in_thread(self.read_blob, entry.manifest)
            )
            image = await in_thread(self.describe, entry)
        except FileNotFoundError:
            raise _damaged(reference) from None
        return replace(found, platforms=(Platform(image.os, image.architecture),))

    async def ensure(
        self,
        reference: str,
        auth: str = "",
        on_progress: OnProgress = _ignore,
        *,
        is_restart: bool = False,
        cluster: ClusterManifests = no_cluster,
    ) -> Image:
        """Return an image that is ready to run, pulling and unpacking it if necessary.

        A tag is resolved in the registry on every call. If that fails, or the registry stays
        silent, a stored image is used instead. A local name or an image ID is never resolved in a
        registry.

        Args:
            reference: Name of the image.
            auth: Credentials, in the format of Docker's X-Registry-Auth header.
            on_progress: Called with the progress of the pull.
            is_restart: Whether to use a stored image without contacting the registry, which may be
                unresponsive.
            cluster: Provides the manifests that other nodes have.

        Raises:
            ImageError: If the reference is invalid, or the image is not stored and cannot be
                pulled.
        """
        if is_image_id(reference):
            if (found := await self.restore(reference, on_progress)) is None:
                raise ImageError(f"No such image: {reference}")
            await in_thread(self.catalog.touch, parse_reference(found.references[0]))
            return found
        try:
            requested = parse_reference(reference)
        except InvalidArgumentError as error:
            raise ImageError(f"{reference!r}: {error}") from None
        found = await self.restore(str(requested), on_progress)  # `db` is a name, not an ID prefix
        if await in_thread(self.local, requested):
            if found is None:
                raise _damaged(requested)
        elif found is None or not (requested.digest or is_restart):
            pull = partial(
                self.pull,
                requested,
                on_progress=on_progress,
                is_stored=bool(found),
                cluster=cluster,
            )
            try:
                found = await _with_stored_login(pull, auth)
            except ImageError as error:
                found = await in_thread(self.find, str(requested))  # the pull may have evicted it
                if found is None:
                    raise
                logger.warning(
                    "pull failed, using the stored image: image=%s error=%s", reference, error
                )
        await in_thread(self.catalog.touch, requested)
        return found

    async def hold(self, task: str, image: Image, record: Path) -> None:
        """Protect an image from removal while a task needs it.

        Args:
            task: ID of the task.
            image: The image that `ensure` returned.
            record: File that contains `image` as JSON. The protection ends when it is removed.

        Raises:
            ImageError: If the image was removed after `ensure` returned it.
        """
        async with locked(self.directory / LOCK, is_shared=True):
            await in_thread(self.leases.add, task, record)
            if not await in_thread(all, map(os.path.isdir, image.layers)):
                raise ImageError(f"image {image.id} was removed while the task was prepared")

    async def pull(
        self,
        requested: Reference,
        auth: str = "",
        on_progress: OnProgress = _ignore,
        *,
        is_stored: bool = False,
        cluster: ClusterManifests = no_cluster,
    ) -> Image:
        """Pull the image that a reference currently resolves to, and record the reference.

        Args:
            requested: The image.
            auth: Credentials, in the format of Docker's X-Registry-Auth header.
            on_progress: Called with the progress of the pull.
            is_stored: Whether a stored image can stand in, so that a silent registry fails early.
            cluster: Provides the manifests that other nodes have.

        Raises:
            DiskFullError: If the image does not fit, even after an eviction.
            ImageError: If the image cannot be downloaded, unpacked or stored.
        """
        try:
            return await self._pull(requested, auth, on_progress, cluster, is_stored=is_stored)
        except OSError as error:
            reason = f"failed to store image {requested.familiar()}: {error}"
            raise ImageError(reason) from error

    async def _pull(
        self,
        requested: Reference,
        auth: str,
        on_progress: OnProgress,
        cluster: ClusterManifests,
        *,
        is_stored: bool,
    ) -> Image:
        loaded = await in_thread(self.local, requested)
        digest = requested.digest or await self.registry.digest(
            requested, auth, has_alternative=is_stored
        )
        pinned = replace(requested, tag="", digest=digest)
        async with self._queues.setdefault(_key(pinned), asyncio.Lock()):
            entry = await self.space.retrying(
                partial(self._obtain, pinned, auth, on_progress, cluster)
            )
        if requested.tag:
            entry = await self._tag_pulled(requested, entry, loaded)
        found = await in_thread(self.image, entry)
        if found is None:
            raise ImageError(f"image {requested.familiar()} was removed during the pull")
        return found

    async def _tag_pulled(self, requested: Reference, pulled: Entry, loaded: Entry | None) -> Entry:
        """Record the tag of a pull, and return the entry that describes the result.

        `loaded` is the local image that had the name when the pull began.
        """
        current = await in_thread(self.catalog.find, requested.tagged)
        if requested.digest and current is not None:
            return pulled
        entry = msgspec.structs.replace(pulled, name=str(requested.tagged), is_local=False)

        def add() -> None:
            is_superseded = self.local(requested) not in (None, loaded)  # loaded during the pull
            if not is_superseded:
                self.catalog.add(entry)

        if current != entry:
            await self.change_names(add)
        return entry

    async def _obtain(
        self, pinned: Reference, auth: str, on_progress: OnProgress, cluster: ClusterManifests
    ) -> Entry:
        """Return the entry of a reference by digest, and pull its image unless it is stored."""
        await in_thread(self.create_directories)
        async with locked(self.directory / "pulls" / f"{_key(pinned)}.lock"):
            entry = await in_thread(self.catalog.find, pinned)
            if entry is not None and await in_thread(self.image, entry) is not None:
                return entry
            async with self._pulls:
                return await self._pull_pinned(pinned, auth, on_progress, cluster)

    async def _pull_pinned(
        self, pinned: Reference, auth: str, on_progress: OnProgress, cluster: ClusterManifests
    ) -> Entry:
        layout = self.directory / "pulls" / _key(pinned)
        for attempt in range(1, ATTEMPTS + 1):
            await in_thread(remove_tree, layout, ignore_errors=True)
            try:
                async with drafting(self.layers, self.drafts, on_progress) as drafts:
                    download = await in_thread(self._download, layout, pinned.domain, drafts)
                    async with self.registry.session(pinned, auth, cluster) as session:
                        found = await download.run(session, on_progress)
                    async with locked(self.directory / LOCK, is_shared=True):
                        config = await self._unpack(found.digest, drafts, on_progress)
                        # The blobs must be on disk before the reference.
                        await in_thread(syscalls.sync_file_system, str(self.directory))
                        nested = found.indexes[1:]
                        entry = Entry(
                            str(pinned), pinned.digest, found.digest, config, nested_indexes=nested
                        )
                        await self.save_name(entry)
                        return entry
            except FileNotFoundError:
                if attempt == ATTEMPTS:
                    raise
            finally:
                await in_thread(remove_tree, layout, ignore_errors=True)
        raise AssertionError("unreachable: the last attempt returns or raises")

    def _download(self, layout: Path, domain: str, drafts: Drafts) -> Download:
        """Prepare a download that reuses stored blobs, unless only other registries' images do.

        A registry could otherwise get such a blob into its image by listing the digest.
        """
        blobs = self.directory / "blobs" / "sha256"
        own, foreign = set[str](), set[str]()
        for entry, _ in self.catalog.entries():
            is_own = entry.reference.domain == domain and not entry.is_local
            with contextlib.suppress(ImageError, FileNotFoundError):
                (own if is_own else foreign).update(
                    self.blobs_of(entry, with_layers=True), [entry.digest]
                )
        stored = {f"sha256:{it.name}" for it in blobs.iterdir()}
        return Download(layout, blobs, stored - (foreign - own), drafts.start)

    async def unpack(self, digest: str, on_progress: OnProgress) -> str:
        """Verify and unpack the layers of a manifest, and return its configuration's digest.

        The caller holds `LOCK`.

        Raises:
            ImageError: If the image is invalid.
            FileNotFoundError: If a blob was collected, or was corrupt and has been deleted.
        """
        async with drafting(self.layers, self.drafts, on_progress) as drafts:
            return await self._unpack(digest, drafts, on_progress)

    async def _unpack(self, digest: str, drafts: Drafts, on_progress: OnProgress) -> str:
        manifest = await in_thread(self.manifest, digest)
        try:
            return await self._add_layers(manifest, drafts, on_progress)
        except ImageError as error:
            # A stored blob is never downloaded again, so a corrupt one would fail every pull.
            if await in_thread(sum, map(self.remove_if_corrupt, manifest.layers)):
                raise FileNotFoundError("a stored blob was corrupt") from error
            raise

    async def _add_layers(self, manifest: Manifest, drafts: Drafts, on_progress: OnProgress) -> str:
        diff_ids = read_description_untrusted(
            await in_thread(self.read_blob, manifest.config)
        ).diff_ids
        names = chains(diff_ids)
        if len(diff_ids) != len(manifest.layers):
            raise ImageError(
                "invalid image: its manifest and configuration list different numbers of layers"
            )
        if not diff_ids:
            await in_thread(self.layers.add_empty, *names)
            return manifest.config
        is_verified = await in_thread(
            lambda: list(map(self.layers.is_verified, names, manifest.layers, strict=False))
        )
        archives = list(map(self.blob, manifest.layers))
        listed = zip(names, manifest.layers, archives, strict=True)
        unpacked = await in_thread(lambda: set(filter(self.layers.has, names)))
        missing = {blob: archive for name, blob, archive in listed if name not in unpacked}
        # The helpers of `add` may use all memory and disk space, so none runs beside a draft's.
        unused = await drafts.finish(missing)
        for number, blob in enumerate(manifest.layers):
            source = LayerSource(blob, archives[number], diff_ids[number], unused.pop(blob, None))
            if not is_verified[number]:
                drafts.announce(blob)
                await self.layers.add(names[number], names[:number][::-1], source)
            on_progress(Progress("Pull complete", blob))
        return manifest.config

    def blobs_of(self, entry: Entry, *, with_layers: bool) -> set[str]:
        """Return the digests of an image's manifest, nested indexes and configuration.

        Args:
            entry: Catalog entry of the image.
            with_layers: Whether to include the layer blobs. Once they are unpacked, they only speed
                up pulls of similar images.

        Raises:
            ImageError: If the manifest is corrupt.
            FileNotFoundError: If it is not stored.
        """
        manifest = self.manifest(entry.manifest)
        layers = manifest.layers if with_layers else ()
        return {entry.manifest, *entry.nested_indexes, entry.config, *layers}

    def manifest(self, digest: str) -> Manifest:
        """Read and parse a stored manifest.

        Raises:
            ImageError: If the manifest is invalid.
            FileNotFoundError: If it is not stored.
        """
        return read_manifest_untrusted(self.read_blob(digest))

    def blob(self, digest: str) -> Path:
        """Return the path of the blob with this digest, whether or not it exists."""
        algorithm, _, value = digest.partition(":")
        return self.directory / "blobs" / algorithm / value

    def read_blob(self, digest: str) -> bytes:
        """Read a manifest or configuration, raising ImageError if it does not match its digest."""
        with self.blob(digest).open("rb") as file:
            content = file.read(MANIFEST_BYTES_MAX + 1)
        if f"sha256:{hashlib.sha256(content).hexdigest()}" != digest:
            raise ImageError(
                f"stored blob {digest} is corrupt or larger than {MANIFEST_BYTES_MAX} bytes"
            )
        return content

    def remove_if_corrupt(self, blob: str) -> bool:
        """Delete a stored blob that does not match its digest, and return whether it did so."""
        path = self.blob(blob)
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            if f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}" != blob:
                logger.warning("stored blob is corrupt, will fetch it again: blob=%s", blob)
                path.unlink(missing_ok=True)
                return True
        return False


async def _with_stored_login(pull: Callable[[str], Awaitable[Image]], auth: str) -> Image:
    """Pull with a stored login. Registries reject an expired one even for a public image."""
    try:
        return await pull(auth)
    except (LoginRequiredError, AccessDeniedError) as denial:
        if not auth:
            raise
        try:
            return await pull("")
        except DiskFullError:
            raise
        except ImageError:
            raise denial from None


def _damaged(reference: Reference) -> ImageError:
    return ImageError(f"local image {reference.familiar()} is damaged: load it again")


def _key(reference: Reference) -> str:
    return hashlib.sha256(str(reference).encode()).hexdigest()[:32]
