"""Unpacked images, their configuration, pull progress and image errors (pure)."""

from collections.abc import Callable
from dataclasses import dataclass

from cluster.model.container import HealthCheck
from cluster.model.syntax.units import human_size


class ImageError(Exception):
    """An image cannot be pulled, read or unpacked.

    The message includes any error from the registry.
    """


class DiskFullError(ImageError):
    """An image does not fit on the disk, or exceeds its inodes or a quota."""


class ImageNotFoundError(ImageError):
    """The image does not exist in the registry, or is not visible to this user."""


class LoginRequiredError(ImageNotFoundError):
    """The registry requires authentication, and the credentials are missing or wrong."""


class AccessDeniedError(ImageNotFoundError):
    """The registry denies this user access to the image."""


class RateLimitedError(ImageError):
    """The registry limits this address or user for longer than a retry can wait."""


class SilentRegistryError(ImageError):
    """The registry does not respond."""


@dataclass(frozen=True, slots=True)
class Progress:
    """A progress event of an image pull."""

    status: str
    """Docker's status text, such as `Pulling fs layer`, `Downloading` or `Pull complete`."""
    layer: str = ""
    """Digest of the layer concerned, or empty if the event is about the whole image."""
    received_bytes: int = 0
    """Total downloaded so far, across all layers."""

    def __str__(self) -> str:
        """Return the status and, if known, the downloaded size in MB."""
        if not self.received_bytes:
            return self.status
        return f"{self.status}, {human_size(self.received_bytes)}"


type OnProgress = Callable[[Progress], object]


@dataclass(frozen=True, slots=True)
class ImageConfig:
    """An image's default settings for its containers. A task's own settings override them."""

    environment: tuple[tuple[str, str], ...] = ()
    entry_point: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    """Arguments of the entry point, or the whole command if there is no entry point."""
    user: str = ""
    """`name`, `uid` or `uid:gid`. Empty means root."""
    working_directory: str = ""
    """Initial working directory. Empty means `/`."""
    stop_signal: str = ""
    """Signal that stops the container. Empty means SIGTERM."""
    volumes: tuple[str, ...] = ()
    """Absolute paths that get an anonymous volume, unless the task mounts something there."""
    health: HealthCheck = HealthCheck()
    exposed_ports: tuple[tuple[str, int], ...] = ()
    """Exposed ports, each as (protocol, port number)."""
    labels: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Image:
    """An image that is unpacked on this node and ready to run."""

    id: str
    """Image ID: the `sha256:` digest of its configuration, as in Docker."""
    digest: str
    """Digest of the image's manifest or multi-platform index in the registry (Docker's RepoDigest).
    """
    references: tuple[str, ...]
    """References to the image on this node, in Docker's short form such as `nginx:1.27`."""
    layers: tuple[str, ...]
    """Layer directories, topmost first, which is the order that overlayfs expects."""
    config: ImageConfig = ImageConfig()
    is_unconfirmed: bool = False
    """Whether it was found under a tag that only an archive has chosen."""
