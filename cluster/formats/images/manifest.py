"""Parses image manifests, indexes and configurations, which are untrusted input (pure).

Every way into the store passes these parsers, so later code may rely on their limits.

Source: OCI image-spec 1.0. Docker's manifests have the same fields, and its configurations add a
health check.
"""

import base64
import hashlib
import posixpath
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated

import msgspec

from cluster.formats.images.image import ImageConfig, ImageError
from cluster.model.container import HealthCheck, find_signal
from cluster.model.service import Platform
from cluster.model.syntax.host_port import PORT_MAX

MANIFEST_BYTES_MAX = 4 * 1024 * 1024
"""Size limit of a manifest or configuration. Registries must accept manifests up to this size."""
LAYERS_MAX = 127
"""Maximum number of layers in an image, as in Docker.

The directory names of all layers must fit into the 4,096 bytes of overlayfs mount options.
"""
VOLUMES_MAX = 128
"""Maximum number of `VOLUME` paths that an image may declare.

For each path, every task of the image needs a new volume, a mount, and a copy of the image's files.
"""
VARIANTS_MAX = 8
"""Maximum number of an index's manifests for one CPU architecture that are considered."""
INDEXES_MAX = 8
"""Maximum number of an image's indexes, nested ones included, that are searched for a manifest."""
VALUES_MAX = 100_000
"""Maximum number of commas and opening brackets in a document, which bounds its parsing time."""
DEPTH_MAX = 64
"""Maximum nesting depth of a document, as for a request of the API."""
ITEMS_MAX = 1024
"""Maximum number of labels, variables, arguments, or entries of an index."""
PORTS_MAX = 20_000
"""Maximum number of exposed ports. Builders expand a range such as 16384-32768 into its ports."""
HISTORY_MAX = 4096
LABELS_BYTES_MAX = 1024 * 1024
"""Total size of the labels, in which buildpacks list all packages."""
PROCESS_BYTES_MAX = 256 * 1024
"""Total size of the environment and the commands."""
INTERVAL_S_MIN = 1.0
"""Shortest interval of an image's health check. Only an operator can set a shorter one."""
_ARGUMENT_BYTES_MAX = 128 * 1024 - 1
"""MAX_ARG_STRLEN of execve(2), without the terminating NUL."""
_PATH_BYTES_MAX = 4095
_Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
_Name = Annotated[str, msgspec.Meta(max_length=255, pattern=r"\A[^\x00-\x1f\x7f-\x9f]*\Z")]
"""A short text without control characters."""
_Texts = Annotated[list[str], msgspec.Meta(max_length=ITEMS_MAX)]
CHAIN_CHARS = 24
"""Number of characters in the directory name of an unpacked layer."""
IMAGE_TYPE = "application/vnd.oci.image.manifest.v1+json"
_INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
"""Default media types. The `mediaType` field is required by Docker, but optional in OCI."""
_INDEX_TYPES = (_INDEX_TYPE, "application/vnd.docker.distribution.manifest.list.v2+json")
_BASE_VARIANTS = {"amd64": ("", "v1"), "arm64": ("", "v8"), "arm": ("v7", "", "v6", "v5")}
"""The variants that every CPU of an architecture runs, best first. `amd64/v3` needs AVX2."""
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
_NANOSECONDS = 1e9


class _Descriptor(msgspec.Struct):
    """A blob. The `urls` of a foreign layer are ignored: they could name any host on the LAN."""

    digest: str
    size: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    mediaType: _Name = ""  # noqa: N815 - field name from the specification


class _Manifest(msgspec.Struct):
    config: _Descriptor
    layers: list[_Descriptor] | None
    manifests: None = None
    """Must be absent: a document that is also an index could be read as two different images."""


class _Platform(msgspec.Struct):
    architecture: _Name = ""
    os: _Name = ""
    variant: _Name | None = None


class _Listed(msgspec.Struct):
    digest: str = ""
    mediaType: _Name = ""  # noqa: N815
    platform: _Platform | None = None


class _Index(msgspec.Struct):
    mediaType: _Name = ""  # noqa: N815
    manifests: Annotated[list[_Listed], msgspec.Meta(max_length=ITEMS_MAX)] | None = None
    """Entries of an index, or None if the document is the manifest of a single image."""


class _Health(msgspec.Struct, rename="pascal"):
    test: _Texts | None = None
    interval: _Int64 | None = None
    timeout: _Int64 | None = None
    start_period: _Int64 | None = None
    start_interval: _Int64 | None = None
    retries: Annotated[int, msgspec.Meta(le=2**31 - 1)] | None = None


class _Config(msgspec.Struct, rename="pascal"):
    env: _Texts | None = None
    entrypoint: _Texts | None = None
    cmd: _Texts | None = None
    user: _Name | None = None
    working_dir: str | None = None
    stop_signal: _Name | None = None
    volumes: Annotated[dict[str, object], msgspec.Meta(max_length=VOLUMES_MAX)] | None = None
    exposed_ports: Annotated[dict[str, object], msgspec.Meta(max_length=PORTS_MAX)] | None = None
    labels: Annotated[dict[str, str | None], msgspec.Meta(max_length=ITEMS_MAX)] | None = None
    healthcheck: _Health | None = None


class _RootFs(msgspec.Struct):
    diff_ids: list[str] | None = None


class _History(msgspec.Struct):
    created: _Name | None = None
    created_by: str | None = None
    comment: str | None = None
    empty_layer: bool | None = None


class _Description(msgspec.Struct):
    rootfs: _RootFs
    config: _Config | None = None
    architecture: _Name = ""
    os: _Name = ""
    created: _Name | None = None
    author: str | None = None
    history: Annotated[list[_History], msgspec.Meta(max_length=HISTORY_MAX)] | None = None


@dataclass(frozen=True, slots=True)
class Manifest:
    """The digests of the blobs that make up an image."""

    config: str
    """Digest of the image configuration."""
    layers: tuple[str, ...]
    """Digests of the layer blobs, lowest first."""


@dataclass(frozen=True, slots=True)
class ManifestOrIndex:
    """Summary of the document that a registry serves for a reference: a manifest or an index."""

    media_type: str
    digest: str
    size_bytes: int
    """Size of the manifest or index itself, not of the image."""
    is_index: bool
    platforms: tuple[Platform, ...]
    """Platforms (OS and CPU architecture) that the image supports.

    A multi-platform index lists them. A single manifest does not, so its platform must be read from
    the image configuration. There are none if a nested index may have any platform.
    """


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One build step of an image, as shown by `docker history`."""

    created: str
    created_by: str
    comment: str
    is_empty: bool
    """Whether the step created no layer."""


@dataclass(frozen=True, slots=True)
class ImageDescription:
    """The parsed configuration blob of an image."""

    diff_ids: tuple[str, ...]
    """Digests of the uncompressed layer archives, lowest first."""
    config: ImageConfig
    architecture: str
    os: str
    created: str
    """Creation time in RFC 3339 format, or empty if unknown."""
    author: str
    history: tuple[HistoryEntry, ...]


def is_digest(text: str) -> bool:
    """Return whether `text` is a SHA-256 digest: `sha256:` and 64 hexadecimal digits."""
    return _DIGEST.fullmatch(text) is not None


def read_manifest_untrusted(content: bytes) -> Manifest:
    """Parse and validate an image manifest.

    Raises:
        ImageError: If the manifest is malformed, too large, or uses unsupported features.
    """
    manifest = _decode(content, _Manifest, "manifest")
    blobs = (manifest.config, *(manifest.layers or ()))
    digests = tuple(it.digest for it in blobs)
    _check_layers(digests[1:])
    if not all(map(_DIGEST.fullmatch, digests)):
        raise ImageError("invalid image manifest: expected only sha256 digests")
    return Manifest(digests[0], digests[1:])


@lru_cache(maxsize=8)  # the store reads it again for each task
def read_description_untrusted(content: bytes) -> ImageDescription:
    """Parse and validate an image configuration.

    Raises:
        ImageError: If the configuration is malformed or exceeds a limit.
    """
    found = _decode(content, _Description, "configuration")
    diff_ids = tuple(found.rootfs.diff_ids or ())
    _check_layers(diff_ids)
    if not all(map(_DIGEST.fullmatch, diff_ids)):
        raise ImageError("invalid image configuration: expected only sha256 digests")
    return ImageDescription(
        diff_ids=diff_ids,
        config=_config(found.config or _Config()),
        architecture=found.architecture,
        os=found.os,
        created=found.created or "",
        author=found.author or "",
        history=tuple(
            HistoryEntry(
                step.created or "",
                step.created_by or "",
                step.comment or "",
                bool(step.empty_layer),
            )
            for step in found.history or ()
        ),
    )


def read_manifest_or_index_untrusted(content: bytes) -> ManifestOrIndex:
    """Parse a manifest or an index, and return its media type, digest and platforms.

    Raises:
        ImageError: If the document is malformed or too large.
    """
    found = _decode(content, _Index, "manifest")
    listed = (it.platform for it in found.manifests or () if it.platform is not None)
    # Skip build attestations, which are listed with the platform unknown/unknown.
    platforms = [Platform(it.os, it.architecture) for it in listed if it.os != "unknown"]
    if any(it.platform is None and it.mediaType in _INDEX_TYPES for it in found.manifests or ()):
        platforms = []
    is_index = found.manifests is not None
    return ManifestOrIndex(
        media_type=found.mediaType or (_INDEX_TYPE if is_index else IMAGE_TYPE),
        digest=f"sha256:{hashlib.sha256(content).hexdigest()}",
        size_bytes=len(content),
        is_index=is_index,
        platforms=tuple(dict.fromkeys(platforms)),
    )


def read_platform_manifests_untrusted(content: bytes, architecture: str) -> list[str] | None:
    """Return the digests that an index lists for Linux on `architecture`, such as `amd64`.

    The best variant comes first, and entries without a platform last. Returns None if the document
    is not an index.

    Raises:
        ImageError: If the document is malformed or too large.
    """
    listed = _decode(content, _Index, "manifest").manifests
    if listed is None:
        return None
    base = _BASE_VARIANTS.get(architecture, ("",))
    ranks: dict[str, int] = {}
    for entry in (it for it in listed if is_digest(it.digest)):
        if entry.platform is None:
            ranks.setdefault(entry.digest, len(base) + 1)
        elif (entry.platform.os, entry.platform.architecture) == ("linux", architecture):
            variant = entry.platform.variant or ""
            ranks.setdefault(entry.digest, base.index(variant) if variant in base else len(base))
    return sorted(ranks, key=ranks.__getitem__)[:VARIANTS_MAX]


def read_blob_sizes_untrusted(content: bytes) -> dict[str, int]:
    """Return the sizes in bytes that a manifest states for its configuration and layers, by digest.

    Raises:
        ImageError: If the manifest is malformed, too large, or uses unsupported features.
    """
    read_manifest_untrusted(content)
    manifest = _decode(content, _Manifest, "manifest")
    return {it.digest: it.size for it in (manifest.config, *(manifest.layers or ()))}


def chains(diff_ids: tuple[str, ...]) -> tuple[str, ...]:
    """Return the directory name under which each layer of an image is stored.

    A name is a hash of the layer's diff ID (the digest of its uncompressed archive) and the diff
    IDs of all layers below it, like an OCI chain ID. Images that have the same lower layers
    therefore share those directories.

    Each name is `v` followed by 138 bits of the hash in base64. An image without layers gets
    one name, that of an empty directory.
    """
    names: list[str] = []
    chain = b""
    for diff_id in diff_ids or ("",):
        chain = hashlib.sha256(chain + diff_id.encode()).digest()
        names.append(f"v{base64.urlsafe_b64encode(chain).decode()}"[:CHAIN_CHARS])
    return tuple(names)


def _check_layers(digests: tuple[str, ...]) -> None:
    if len(digests) > LAYERS_MAX:
        raise ImageError(
            f"invalid image: expected at most {LAYERS_MAX} layers, found {len(digests)}"
        )


def _decode[T](content: bytes, kind: type[T], what: str) -> T:
    if len(content) > MANIFEST_BYTES_MAX:
        raise ImageError(f"invalid image {what}: expected at most {MANIFEST_BYTES_MAX} bytes")
    if sum(map(content.count, b",[{")) > VALUES_MAX:
        raise ImageError(f"invalid image {what}: expected at most {VALUES_MAX} values")
    try:
        document = msgspec.json.decode(content)  # rejects lone surrogates
        _check_depth(document)
        return msgspec.convert(document, kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ImageError(f"invalid image {what}: {error}") from None


def _check_depth(document: object) -> None:
    level = [document]
    for _ in range(DEPTH_MAX):
        lists = (it for it in level if isinstance(it, list))
        objects = (it.values() for it in level if isinstance(it, dict))
        level = [value for values in (*lists, *objects) for value in values]
    if level:
        raise ValueError(f"nested deeper than {DEPTH_MAX} levels")


def _check_config(found: _Config) -> None:
    """Reject values with which a task could not start or stop, or would be expensive to list."""
    volumes, labels = found.volumes or {}, found.labels or {}
    lists = (found.env, found.entrypoint, found.cmd, (found.healthcheck or _Health()).test)
    arguments = [text for texts in lists for text in texts or ()]
    paths = (*volumes, found.working_dir or "")
    _check_texts("Volumes and WorkingDir", paths, _PATH_BYTES_MAX, PROCESS_BYTES_MAX)
    _check_texts("Env and commands", arguments, _ARGUMENT_BYTES_MAX, PROCESS_BYTES_MAX)
    _check_texts(
        "Labels", (*labels, *filter(None, labels.values())), LABELS_BYTES_MAX, LABELS_BYTES_MAX
    )
    if any(posixpath.normpath(path) in ("/", "//") for path in volumes):
        raise ImageError("invalid image configuration: a volume cannot be mounted at '/'")
    if found.stop_signal and find_signal(found.stop_signal) is None:
        raise ImageError(f"invalid image configuration: unknown StopSignal {found.stop_signal!r}")


def _check_texts(what: str, texts: Sequence[str], each_bytes_max: int, bytes_max: int) -> None:
    sizes = [len(text.encode()) for text in texts]
    if max(sizes, default=0) > each_bytes_max or sum(sizes) > bytes_max:
        raise ImageError(
            f"invalid image configuration: expected at most {bytes_max} bytes in {what}, and "
            f"{each_bytes_max} in one value"
        )
    if any("\0" in text for text in texts):
        raise ImageError(f"invalid image configuration: a value in {what} has a NUL character")


def _config(found: _Config) -> ImageConfig:
    _check_config(found)
    pairs = (entry.partition("=") for entry in found.env or ())
    return ImageConfig(
        environment=tuple((name, value) for name, _, value in pairs if name),
        entry_point=tuple(found.entrypoint or ()),
        command=tuple(found.cmd or ()),
        user=found.user or "",
        working_directory=posixpath.join("/", found.working_dir) if found.working_dir else "",
        stop_signal=found.stop_signal or "",
        volumes=tuple(sorted(path for path in found.volumes or () if path.startswith("/"))),
        health=_health(found.healthcheck or _Health()),
        exposed_ports=tuple(sorted(filter(None, map(_port, found.exposed_ports or ())))),
        labels=tuple((name, value or "") for name, value in (found.labels or {}).items()),
    )


def _health(found: _Health) -> HealthCheck:
    return HealthCheck(
        test=tuple(found.test or ()),
        interval_s=_seconds(found.interval, INTERVAL_S_MIN),
        timeout_s=_seconds(found.timeout),
        retries=max(0, found.retries or 0),
        start_period_s=_seconds(found.start_period),
        start_interval_s=_seconds(found.start_interval, INTERVAL_S_MIN),
    )


def _seconds(duration_ns: int | None, minimum_s: float = 0.001) -> float:
    """Convert a duration of a health check. 0 selects the default."""
    return max(duration_ns / _NANOSECONDS, minimum_s) if duration_ns and duration_ns > 0 else 0.0


def _port(text: str) -> tuple[str, int] | None:
    """Parse a port such as `80/tcp` as (protocol, number).

    Return None for ranges and bad values.
    """
    number, _, protocol = text.partition("/")
    if not (number.isascii() and number.isdecimal()) or len(number) > len(str(PORT_MAX)):
        return None
    protocol = protocol.lower() or "tcp"
    is_valid = protocol in ("tcp", "udp", "sctp") and 0 < int(number) <= PORT_MAX
    return (protocol, int(number)) if is_valid else None
