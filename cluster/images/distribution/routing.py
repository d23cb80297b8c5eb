"""Decides where the requests for an image go: to mirrors, or to another location (pure).

Source: containers-registries.conf(5).
"""

import re
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal

import msgspec

from cluster.formats.images.image import ImageError
from cluster.formats.images.reference import Reference, parse_reference
from cluster.images.distribution.messages import Endpoint, Purpose
from cluster.model.errors import InvalidArgumentError

type Table = dict[str, Any]
"""A `[[registry]]` table. It is validated only if it applies to an image."""


class _Mirror(msgspec.Struct, rename="kebab"):
    location: str
    insecure: bool = False
    pull_from_mirror: Literal["", "all", "digest-only", "tag-only"] = ""


class _Registry(msgspec.Struct, rename="kebab"):
    """Podman shares the file, and also ignores the keys that it does not know."""

    prefix: str = ""
    location: str = ""
    insecure: bool = False
    blocked: bool = False
    mirror: list[_Mirror] = []
    mirror_by_digest_only: bool = False


class _Names(msgspec.Struct):
    registries: list[str] = []


class _Version1(msgspec.Struct):
    insecure: _Names = msgspec.field(default_factory=_Names)
    block: _Names = msgspec.field(default_factory=_Names)


class _File(msgspec.Struct):
    """The other keys concern short names, which always mean Docker Hub, and the client's logins."""

    registry: list[Table] = []
    registries: _Version1 = msgspec.field(default_factory=_Version1)


def parse_registries_conf(content: bytes) -> dict[str, Table]:
    """Return the tables of a registries.conf by their prefix.

    Raises:
        ValueError: If the file is invalid.
    """
    found = msgspec.convert(tomllib.loads(content.decode()), _File)
    tables: dict[str, Table] = {}
    old = found.registries
    for key, names in (("insecure", old.insecure), ("blocked", old.block)):
        for name in names.registries:
            tables.setdefault(name.rstrip("/"), {})[key] = True
    for table in found.registry:
        prefix = table.get("prefix") or table.get("location")
        if not isinstance(prefix, str) or "://" in prefix:
            raise ValueError("expected a prefix or location such as example.com in [[registry]]")
        tables.setdefault(prefix.rstrip("/"), table)
    return tables


def endpoints(tables: Mapping[str, Table], name: Reference, purpose: Purpose) -> list[Endpoint]:
    """Return the mirrors of an image, followed by its registry.

    Raises:
        ImageError: If the registry is blocked, or has an invalid setting.
    """
    text = name.domain if purpose is Purpose.LOGIN else str(name.pinned)
    prefix = max((it for it in tables if _matched(it, text)), key=len, default="")
    try:
        registry = msgspec.convert(tables.get(prefix, {}), _Registry)
    except msgspec.ValidationError as error:
        raise ImageError(f"invalid setting for {prefix} in registries.conf: {error}") from None
    if registry.blocked:
        raise ImageError(f"registry {prefix} is blocked in registries.conf")

    def at(location: str, *, is_insecure: bool) -> Endpoint:
        moved = name.pinned
        if location:
            moved = _parse_location(location.rstrip("/") + text[len(_matched(prefix, text)) :])
        return Endpoint(moved, is_insecure or moved.is_local)

    if purpose is not Purpose.PULL:
        return [at("", is_insecure=registry.insecure)]
    excluded = "tag-only" if name.digest else "digest-only"
    mirrors = [] if registry.mirror_by_digest_only and not name.digest else registry.mirror
    mirrors = [it for it in mirrors if it.pull_from_mirror != excluded]
    places: list[_Mirror | _Registry] = [*mirrors, registry]
    return [at(it.location, is_insecure=it.insecure) for it in places]


def _matched(prefix: str, name: str) -> str:
    """Return the start of `name` that `prefix` stands for, or an empty string."""
    pattern = f"[^/:]+{re.escape(prefix[1:])}" if prefix.startswith("*.") else re.escape(prefix)
    match = re.match(rf"{pattern}(?=[:/@]|\Z)", name)
    return match[0] if match else ""


def _parse_location(text: str) -> Reference:
    with suppress(InvalidArgumentError):
        if str(moved := parse_reference(text)) == text:
            return moved
    raise ImageError(f"invalid location in registries.conf: {text!r} is not a full image name")
