"""Follows an image's index, and any nested ones, to the manifest for a platform.

Source: OCI image-spec 1.1, "Image Index".
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from cluster.formats.images.image import ImageError, ImageNotFoundError
from cluster.formats.images.manifest import INDEXES_MAX, read_platform_manifests_untrusted


@dataclass(frozen=True, slots=True)
class PlatformManifest:
    """The manifest of an image for one platform."""

    digest: str
    content: bytes
    indexes: tuple[str, ...]
    """Digests of the indexes that lead to it, outermost first. Other nodes verify it with them."""


async def find_platform_manifest(
    image: str,
    architecture: str,
    read: Callable[[str], Awaitable[bytes]],
    *,
    skips_unreadable: bool = False,
) -> PlatformManifest:
    """Return the best manifest for Linux on `architecture`, searching depth first.

    Args:
        image: Digest of the image's index, or of its only manifest.
        architecture: Docker's name of a CPU architecture, such as `amd64`.
        read: Returns a verified document by its digest, or raises `ImageError`.
        skips_unreadable: Whether to try the next entry after such an error.

    Raises:
        ImageError: If no manifest is found within `INDEXES_MAX` indexes.
    """
    failure: ImageError = ImageNotFoundError(
        f"no matching manifest for linux/{architecture} in the manifest list entries"
    )
    pending: list[tuple[str, tuple[str, ...]]] = [(image, ())]
    searched = 0
    while pending:
        digest, indexes = pending.pop()
        try:
            content = await read(digest)
        except ImageError as error:
            if not skips_unreadable:
                raise
            failure = error
            continue
        listed = read_platform_manifests_untrusted(content, architecture)
        if listed is None:
            return PlatformManifest(digest, content, indexes)
        searched += 1
        if searched > INDEXES_MAX:
            raise ImageError(
                f"invalid image: expected a manifest for linux/{architecture} within at most "
                f"{INDEXES_MAX} indexes"
            )
        pending += [(it, (*indexes, digest)) for it in reversed(listed)]
    raise failure
