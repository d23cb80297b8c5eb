"""An image that is ready to run (pure)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from cluster.model.container import HealthCheck
from cluster.model.units import human_size


class ImageError(Exception):
    """The image cannot be had; the text is for people, the registry's own words included."""


class ImageNotFoundError(ImageError):
    """The registry has no such image, or does not show it to this user."""


class LoginRequiredError(ImageNotFoundError):
    """The registry does not know who asks: no password, or a wrong one."""


class AccessDeniedError(ImageNotFoundError):
    """The registry does not let this user have it."""


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a pull is."""

    status: str
    """Docker's words: `Pulling fs layer`, `Downloading`, `Pull complete`."""
    layer: str = ""
    """Digest of the layer that it is about; empty: the whole image."""
    received_bytes: int = 0
    """Of all layers."""

    def __str__(self) -> str:
        """Say it to people."""
        if not self.received_bytes:
            return self.status
        return f"{self.status}, {human_size(self.received_bytes)}"


OnProgress = Callable[[Progress], object]


@dataclass(frozen=True, slots=True)
class ImageConfig:
    """How an image wants to be run; a task's own wishes come first."""

    environment: tuple[tuple[str, str], ...] = ()
    entry_point: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    """Arguments of the entry point, or all of the command where there is none."""
    user: str = ""
    """`name`, `uid`, `uid:gid`; empty: root."""
    working_directory: str = ""
    """Empty: `/`."""
    stop_signal: str = ""
    """Empty: SIGTERM."""
    volumes: tuple[str, ...] = ()
    """Absolute paths that outlive no container unless something is mounted there."""
    health: HealthCheck = HealthCheck()
    exposed_ports: tuple[tuple[str, int], ...] = ()
    """(protocol, number)."""
    labels: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Image:
    """An image on this node's disk."""

    id: str
    """Digest of its configuration, `sha256:…`, as Docker names images."""
    digest: str
    """What the registry calls it: the digest of its manifest, or of the index that lists it."""
    references: tuple[str, ...]
    """Names that lead to it here, as Docker shows them: `nginx:1.27`."""
    layers: tuple[str, ...]
    """Directories, topmost first, as overlayfs takes them."""
    config: ImageConfig = ImageConfig()
