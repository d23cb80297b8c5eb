"""The request headers of `stack deploy`, and the labels of a stack's releases and lock (pure)."""

from __future__ import annotations

RELEASE_LABEL = "com.docker.stack.release"
"""Marks a release. Its value is the release's number."""
RELEASE_KEEPS_LABEL = f"{RELEASE_LABEL}.keeps"
"""The image digests and config IDs that a release needs, separated by spaces."""
LOCK_LABEL = "com.docker.stack.lock"
"""Marks the config that exists while a client changes a stack. Its value is the stack's name."""
LOCK_HEADER = "Hivewire-Lock"
"""The request header in which that client sends the config's ID."""
LOCK_LOST = "lost the stack's lock: check `hivewire stack history STACK` before you try again"
NEW_IMAGE_HEADER = "Hivewire-New-Image"
"""The request header whose value `true` asks for an image, even if a service's data has another."""
PEERS_HEADER = "Hivewire-Deployed-With"
"""The request header that names all services of a deployment, separated by spaces."""
