"""Ships a client's file or small directory to a service as read-only configs (pure).

Each file is one config. A directory is also an empty read-only tmpfs below its files, so that it
hides the image's directory as a bind mount does, and so that no write to it is silently lost.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import cast

from cluster.client.json_object import JsonObject
from cluster.compose.fields import SOURCE_LABEL, Json, file_content, scoped
from cluster.compose.file_modes import FileMode
from cluster.model.label_names import STACK_LABEL

_NAME_LENGTH_MAX = 64
_HASH_LENGTH = 10


@dataclass(frozen=True, slots=True)
class LocalFile:
    """A regular file of the client."""

    data: bytes = field(repr=False)
    mode: FileMode

    @property
    def is_text(self) -> bool:
        """Whether the file has no NUL byte, which is Git's test."""
        return b"\0" not in self.data


@dataclass(frozen=True, slots=True)
class LocalSource:
    """The file or directory at a path of the client."""

    exists: bool = True
    is_empty_directory: bool = False
    node: str = ""
    """ID of the node on which the path is this very file or directory, if any."""
    files: Mapping[str, LocalFile] = field(default_factory=dict[str, LocalFile])
    """The files by relative path, which is empty if the source itself is the file."""
    empty_directories: Sequence[str] = ()
    """Relative paths of the subdirectories that have no entry to ship."""
    obstacle: str = ""
    """The reason why the source cannot be shipped, such as its size."""


class Shipper:
    """Collects the configs for the shipped files of one deployment."""

    def __init__(self, stack: str, existing: Sequence[JsonObject], salt: bytes) -> None:
        """Start without configs.

        Args:
            stack: Name of the stack.
            existing: The specs of the stack's configs. An unchanged file keeps its config.
            salt: Random bytes for the hash in a new config's name. Read-only users see the name,
                and could otherwise test guesses of a password in the file.
        """
        self._stack = stack
        self._existing = existing
        self._salt = salt
        self.configs: dict[str, Json] = {}
        """The request that creates each config in use, by name."""
        self.modes: dict[tuple[str, str], FileMode] = {}
        """The mode of each config's file, for `apply_file_modes`."""

    def ship(self, spec: Json, mount: Json, name: str, local: LocalSource) -> None:
        """Replace `mount` in a service spec with the files of its source, called `name`."""
        mounts, references = container_of(spec, "Mounts"), container_of(spec, "Configs")
        mounts.remove(mount)
        target = posixpath.normpath(str(mount["Target"]))
        others = [str(it["Target"]) for it in mounts]
        files = (*references, *container_of(spec, "Secrets"))
        others += (JsonObject(it).text("File.Name") for it in files)
        inner = [it for it in map(posixpath.normpath, others) if is_below(it, target)]

        def visible(paths: Iterable[str]) -> dict[str, str]:
            """Map paths to their targets, except those that the service's other mounts cover."""
            targets = {path: posixpath.normpath(f"{target}/{path}") for path in paths}
            return {
                k: v for k, v in targets.items() if not any(is_below(f"{v}/", it) for it in inner)
            }

        directories = () if "" in local.files else ("", *local.empty_directories)
        for path in visible(directories).values():
            mounts.append(
                {"Type": "tmpfs", "Target": path, "ReadOnly": True, "TmpfsOptions": {"Mode": 0o755}}
            )
        for path, place in visible(local.files).items():
            file = local.files[path]
            config = self._config(f"{name}/{path}" if path else name, file.data)
            self.modes["config", config] = file.mode
            public = {"Name": place, "UID": "0", "GID": "0", "Mode": file.mode.public_bits}
            references.append({"File": public, "ConfigName": config})

    def _config(self, source: str, data: bytes) -> str:
        """Return the name of the config for one file."""
        request: Json = {
            "Labels": {STACK_LABEL: self._stack, SOURCE_LABEL: source},
            **file_content(data),
        }
        same = (it for it in self._existing if it.raw() == {**request, "Name": it.text("Name")})
        new = hashed_name(self._stack, source, self._salt + source.encode() + data)
        name = next((it.text("Name") for it in same), new)
        self.configs[name] = {"Name": name, **request}
        return name


def container_of(spec: Json, key: str) -> list[Json]:
    """Return the `Mounts`, `Configs` or `Secrets` list of a service spec, for changes in place."""
    container = cast("dict[str, Json]", spec["TaskTemplate"])["ContainerSpec"]
    return cast("list[Json]", container.setdefault(key, []))


def is_below(path: str, directory: str) -> bool:
    """Return whether a normalized path is inside of a directory."""
    return path.startswith(f"{directory}/")


def hashed_name(stack: str, path: str, content: bytes) -> str:
    """Return a valid volume or config name from the end of a path and a hash of `content`."""
    room = _NAME_LENGTH_MAX - len(scoped(stack, "-")) - _HASH_LENGTH
    words = re.sub(r"[^a-zA-Z0-9]+", "-", path)[-room:].strip("-")
    return scoped(stack, f"{words}-{sha256(content).hexdigest()[:_HASH_LENGTH]}")
