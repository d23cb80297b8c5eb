"""Remembers the indexes, manifests and configurations that this node has requested (pure).

Invariant: an entry matches its digest, and belongs to the image under which it is stored.
"""

from collections import OrderedDict

from cluster.formats.images.reference import Reference

SIZE_BYTES_MAX = 32 * 1024 * 1024
ENTRIES_MAX = 4096


class ManifestCache:
    """A cache in memory, which drops the least recently used entries."""

    def __init__(self) -> None:
        self._entries = OrderedDict[tuple[str, str, str], bytes]()
        """The documents by registry, digest of the image, and their own digest."""
        self._size_bytes = 0

    def get(self, image: Reference, digest: str) -> bytes | None:
        """Return a document of an image. No registry can claim the documents of another."""
        key = (image.domain, image.digest, digest)
        if key in self._entries:
            self._entries.move_to_end(key)
        return self._entries.get(key)

    def find(self, image: str, digest: str) -> bytes | None:
        """Return a document of the image with the digest `image`, for a node that may have it."""
        return next((it for key, it in self._entries.items() if key[1:] == (image, digest)), None)

    def add(self, image: Reference, digest: str, content: bytes) -> None:
        """Store a verified document of an image."""
        if self.get(image, digest) is None:
            self._entries[image.domain, image.digest, digest] = content
            self._size_bytes += len(content)
        while self._size_bytes > SIZE_BYTES_MAX or len(self._entries) > ENTRIES_MAX:
            self._size_bytes -= len(self._entries.popitem(last=False)[1])
