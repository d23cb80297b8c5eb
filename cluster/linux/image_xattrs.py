"""The extended attributes that an image may set on a node's files."""

from __future__ import annotations

CAPABILITY = "security.capability"


def is_allowed(name: str) -> bool:
    """Return whether an image may set the extended attribute `name`.

    `trusted.overlay.*` and `user.overlay.*` instruct overlayfs, and other `security.*` attributes
    instruct security modules.
    """
    return name == CAPABILITY or (name.startswith("user.") and not name.startswith("user.overlay."))
