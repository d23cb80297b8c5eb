"""What `docker rmi` removes, and when it refuses, with Docker's words (pure).

Source: moby, daemon/images/image_delete.go. hivewire keeps no images without a name: the files of
an image that lost its last one go when no task needs them any more.
"""

from __future__ import annotations

from collections.abc import Sequence

from cluster.images.inventory import StoredImage
from cluster.images.reference import Reference, parse_reference
from cluster.model.errors import ConflictError, InvalidArgumentError

_ID_CHARS = 12
"""Of an id, for people."""


def names_to_remove(
    image: StoredImage, requested: str, tasks: Sequence[str], *, is_forced: bool
) -> tuple[Reference, ...]:
    """Return the names that go.

    asked: one of the image's names, its id, or the beginning of that. tasks: ids of those that use
    the image.

    Raises:
        Conflict: it is in use, or has other names.
    """
    named = _named(image, requested)
    shown = image.id.partition(":")[2][:_ID_CHARS]
    if named is None:
        if tasks:
            raise ConflictError(
                f"conflict: unable to delete {shown} (cannot be forced) - image is being used by "
                f"running container {tasks[0][:_ID_CHARS]}"
            )
        if not is_forced and not _has_one_name(image):
            raise ConflictError(
                f"conflict: unable to delete {shown} (must be forced) - image is referenced in "
                "multiple repositories"
            )
        return (*image.tags, *image.digests)
    if tasks and not is_forced and _has_one_name(image):
        raise ConflictError(
            f'conflict: unable to remove repository reference "{requested}" (must force) - container '
            f"{tasks[0][:_ID_CHARS]} is using its referenced image {shown}"
        )
    if any(tag.repository == named.repository for tag in image.tags if tag != named):
        return (named,)
    # With a repository's last tag go its digests, which nobody would miss.
    same = (it for it in image.digests if it.repository == named.repository and it != named)
    return (named, *same)


def _named(image: StoredImage, requested: str) -> Reference | None:
    """Return the name that was asked for; None: it was the id."""
    try:
        reference = parse_reference(requested).pinned
    except InvalidArgumentError:
        return None
    return reference if reference in (*image.tags, *image.digests) else None


def _has_one_name(image: StoredImage) -> bool:
    """Whether at most one tag leads to an image, and digests of its own repository only."""
    repositories = {it.repository for it in (*image.tags, *image.digests)}
    return len(image.tags) <= 1 and len(repositories) == 1
