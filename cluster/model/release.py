"""The labels of the configs in which `stack deploy` stores the releases of a stack (pure)."""

from __future__ import annotations

RELEASE_LABEL = "com.docker.stack.release"
"""Marks such a config. Its value is the release's number."""
RELEASE_KEEPS_LABEL = f"{RELEASE_LABEL}.keeps"
"""The image digests and config IDs that a release needs, separated by spaces."""
