"""Fits the names that a stack derives for its objects into the API's limits (pure)."""

import re
from hashlib import sha256

NAME_LENGTH_MAX = 63
"""Maximum length of a DNS label, and so of the name of a service or network."""
FILE_NAME_LENGTH_MAX = 64
"""Maximum length of the name of a secret or config."""
_HASH_LENGTH = 8
_CONTENT_HASH_LENGTH = 10


def fitted_name(name: str, length_max: int = NAME_LENGTH_MAX) -> str:
    """Return a name that fits unchanged, and replace the end of a longer one with a hash.

    Deployed objects are found by the result, so it must be the same in every release.
    """
    if len(name) <= length_max:
        return name
    digest = sha256(name.lower().encode()).hexdigest()[:_HASH_LENGTH]
    return f"{name[: length_max - _HASH_LENGTH - 1]}-{digest}"


def hashed_name(stack: str, path: str, content: bytes) -> str:
    """Return a valid volume or config name from the end of a path and a hash of `content`."""
    room = FILE_NAME_LENGTH_MAX - len(f"{stack}_-") - _CONTENT_HASH_LENGTH
    words = re.sub(r"[^a-zA-Z0-9]+", "-", path)[-room:].strip("-")
    return f"{stack}_{words}-{sha256(content).hexdigest()[:_CONTENT_HASH_LENGTH]}"


def relative_volume_name(stack: str, source: str) -> str:
    """Return the name of the volume that stands for a relative directory of a Compose file."""
    return hashed_name(stack, source, f"{stack} {source}".encode())
