"""Provides the images of tasks, from their registries or from other nodes.

Invariants:
- A local image is never requested from a registry.
- Other nodes are asked for manifests once the registry has granted access to the image.
- They are tried for the whole image after `SILENT_S` without progress, while the pull continues.
- Other nodes provide an image only by digest. If its registry denies access, they do so only if it
  has granted that image to the task's service before.
"""

import asyncio
from collections.abc import Awaitable
from functools import partial
from pathlib import Path

from cluster.formats.images.image import (
    AccessDeniedError,
    DiskFullError,
    Image,
    ImageError,
    LoginRequiredError,
    OnProgress,
    Progress,
)
from cluster.formats.images.reference import Reference, parse_reference
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.manifests import find_manifest
from cluster.images.registry import SILENT_S
from cluster.images.store import ImageStore
from cluster.images.threads import in_thread
from cluster.model.errors import InvalidArgumentError
from cluster.model.local_image import digest_of

type _Outcome = Image | ImageError


class ClusterImages:
    """The runtime's `ImageProvider` on a cluster member."""

    def __init__(self, store: ImageStore, fetcher: PeerFetcher) -> None:
        self._store = store
        self._fetcher = fetcher

    async def ensure(
        self,
        reference: str,
        auth: str,
        on_progress: OnProgress,
        *,
        is_restart: bool = False,
        is_local: bool = False,
    ) -> Image:
        """Return an image that is ready to run. See `ImageStore.ensure`.

        Args:
            reference: Name of the image.
            auth: Credentials, in the format of Docker's X-Registry-Auth header.
            on_progress: Called with the progress of the download.
            is_restart: Whether to use a stored image without resolving its tag again.
            is_local: Whether the image is in no registry. `reference` must then have a digest.

        Raises:
            ImageError: If the image is not stored and cannot be obtained.
            StorageTimeoutError: If the store's file system hangs.
        """
        ensure = partial(self._ensure, is_restart=is_restart, is_local=is_local)
        return await self._store.disk.perform(ensure, reference, auth, on_progress)

    async def _ensure(
        self,
        reference: str,
        auth: str,
        on_progress: OnProgress,
        *,
        is_restart: bool,
        is_local: bool,
    ) -> Image:
        if not digest_of(reference):
            return await self._store.ensure(reference, auth, on_progress, is_restart=is_restart)
        try:
            name = parse_reference(reference)
        except InvalidArgumentError as error:
            raise ImageError(f"{reference!r}: {error}") from None
        if is_local or await in_thread(self._store.local, name) is not None:
            return await self._ensure_local(name, on_progress)
        outcome = await self._pull_or_fetch(name, auth, on_progress)
        if isinstance(outcome, ImageError):
            raise outcome
        return outcome

    async def hold(self, task: str, image: Image, record: Path) -> None:
        """Protect an image from removal while a task needs it. See `ImageStore.hold`."""
        await self._store.disk.perform(self._store.hold, task, image, record)

    async def _ensure_local(self, name: Reference, on_progress: OnProgress) -> Image:
        await in_thread(self._store.catalog.touch, name)
        try:
            found = await in_thread(self._store.find, str(name))
            return found or await self._fetcher.fetch(name, on_progress, is_local=True)
        except DiskFullError:
            raise
        except ImageError as error:
            raise ImageError(
                f"failed to fetch image {name.tagged.familiar()}, which is in no registry: "
                f"{error}. Start a node that has a copy, or load the image again on a manager and "
                "deploy it"
            ) from error

    async def _pull(self, name: Reference, auth: str, on_progress: OnProgress) -> Image:
        cluster = partial(find_manifest, self._fetcher.peers)
        try:
            return await self._store.ensure(str(name), auth, on_progress, cluster=cluster)
        except (LoginRequiredError, AccessDeniedError) as denial:
            if await self._fetcher.is_granted(name):
                raise ImageError(str(denial)) from denial  # unlike a denial, this is not final
            raise

    async def _pull_or_fetch(self, name: Reference, auth: str, on_progress: OnProgress) -> _Outcome:
        clock = asyncio.get_running_loop().time
        heard_at = clock()

        def on_pull_progress(progress: Progress) -> None:
            nonlocal heard_at
            heard_at = clock()
            on_progress(progress)

        async with asyncio.TaskGroup() as group:
            pull = group.create_task(_outcome(self._pull(name, auth, on_pull_progress)))
            while not pull.done() and clock() < heard_at + SILENT_S:
                await asyncio.wait((pull,), timeout=heard_at + SILENT_S - clock())
            if _is_final(pull):
                return pull.result()
            fetch = group.create_task(
                _outcome(self._fetcher.fetch(name, on_progress, is_local=False))
            )
            while True:
                for task, other in ((pull, fetch), (fetch, pull)):
                    if _is_final(task):
                        other.cancel()
                        return task.result()
                running = [task for task in (pull, fetch) if not task.done()]
                if not running:
                    return ImageError(f"{pull.result()}; {fetch.result()}")
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)


async def _outcome(work: Awaitable[Image]) -> _Outcome:
    try:
        return await work
    except ImageError as error:
        return error


def _is_final(task: asyncio.Task[_Outcome]) -> bool:
    """Return whether a task has produced the image, or an error that rules out other sources."""
    final = Image | LoginRequiredError | AccessDeniedError | DiskFullError
    return task.done() and isinstance(task.result(), final)
