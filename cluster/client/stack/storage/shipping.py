"""Ships a client's file or small directory to a service as configs, one for each file (pure).

A read-only directory is also an empty read-only tmpfs below its files, so that it hides the image's
directory as a bind mount does, and so that no write to it is silently lost. A writable one is a
volume, into which the node copies the files (`cluster.model.stack.shipped_directories`).
"""

import posixpath
import re
from base64 import b64decode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import filterfalse
from typing import cast

from cluster.client.compose.fields import SOURCE_LABEL, Json, file_content
from cluster.client.compose.file_modes import FileMode
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.label_names import STACK_LABEL
from cluster.model.stack.names import hashed_name
from cluster.model.stack.shipped_directories import SHIPPED_LABEL, ShippedDirectory, parse_label

_ASSET = re.compile(
    r".*\.(avif|bmp|gif|ico|jpe?g|png|webp|eot|otf|ttf|woff2?|mp[34]|ogg|wav|webm|pdf|br|gz|tgz|zip"
    r"|class|jar|mo|pyc|wasm|der|jks|p12|pfx)",
    re.IGNORECASE,
)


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
    files: Mapping[str, LocalFile] = field(default_factory=dict)
    """The files by relative path, which is empty if the source itself is the file."""
    empty_directories: Sequence[str] = ()
    """Relative paths of the subdirectories that have no entry to ship."""
    obstacle: str = ""
    """The reason why the source cannot be shipped, such as its size."""

    @property
    def is_file(self) -> bool:
        """Whether the source is a single file."""
        return "" in self.files

    @property
    def is_left_out(self) -> bool:
        """Whether the source is missing or has only placeholders, as after a Git checkout."""
        return not (self.files or self.obstacle or self.is_empty_directory)

    def possible_database(self) -> str:
        """Return a file that may be a part of a database, or "" if there is none.

        The files of a database are valid only together, and a copy's files follow the project one
        by one. Text, media and compiled code stand alone.
        """
        binary = (name for name, file in self.files.items() if not file.is_text)
        return next((it for it in binary if not self._stands_alone(it)), "")

    def _stands_alone(self, name: str) -> bool:
        return bool(_ASSET.fullmatch(name)) or self.files[name].data.startswith(b"\x7fELF")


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
        """Replace `mount` in a service spec with the read-only files of its source `name`."""
        mounts = container_of(spec, "Mounts")
        mounts.remove(mount)
        target = posixpath.normpath(str(mount["Target"]))
        directory = ShippedDirectory(covered=_covered_paths(spec, target))
        paths = () if local.is_file else ("", *local.empty_directories)
        for path in filterfalse(directory.covers, paths):
            place = posixpath.normpath(f"{target}/{path}")
            options = {"ReadOnly": True, "TmpfsOptions": {"Mode": 0o755}}
            mounts.append({"Type": "tmpfs", "Target": place, **options})
        self._add_files(spec, target, name, local, directory)

    def ship_into(self, spec: Json, mount: Json, name: str, local: LocalSource) -> None:
        """Have the nodes copy the files of the directory `name` into the volume of `mount`."""
        target = posixpath.normpath(str(mount["Target"]))
        directory = ShippedDirectory(covered=_covered_paths(spec, target))
        empty = tuple(filterfalse(directory.covers, local.empty_directories))
        options = JsonObject(mount).at("VolumeOptions")
        label = replace(directory, directories=empty).label()
        labels = {**options.fields("Labels"), SHIPPED_LABEL: label}
        mount["VolumeOptions"] = {**options.fields(), "Labels": labels}
        self._add_files(spec, target, name, local, directory)

    def deployed_files(self, container: JsonObject, target: str) -> LocalSource | None:
        """Return the directory that a deployed container spec copies to `target`, if it has one."""
        mounts = {posixpath.normpath(it.text("Target")): it for it in container.items("Mounts")}
        labels = mounts.get(target, JsonObject({})).fields("VolumeOptions.Labels")
        if (directory := parse_label(str(labels.get(SHIPPED_LABEL, "")))) is None:
            return None
        configs = {it.text("Name"): it for it in self._existing}
        files: dict[str, LocalFile] = {}
        for reference in container.items("Configs"):
            file, config = reference.at("File"), configs.get(reference.text("ConfigName"))
            path = file.text("Name").removeprefix(f"{target}/")
            if config and is_below(file.text("Name"), target) and not directory.covers(path):
                mode = FileMode(int(file.text("UID")), int(file.text("GID")), file.number("Mode"))
                files[path] = LocalFile(config_data(config), mode)
        return LocalSource(files=files, empty_directories=directory.directories)

    def _add_files(
        self, spec: Json, target: str, name: str, local: LocalSource, directory: ShippedDirectory
    ) -> None:
        for path in filterfalse(directory.covers, local.files):
            file = local.files[path]
            config = self._config(f"{name}/{path}" if path else name, file.data)
            self.modes["config", config] = file.mode
            place = posixpath.normpath(f"{target}/{path}")
            public = {"Name": place, "UID": "0", "GID": "0", "Mode": file.mode.public_bits}
            container_of(spec, "Configs").append({"File": public, "ConfigName": config})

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


def config_data(config: JsonObject) -> bytes:
    """Return the content of a shipped file from its config's spec, in which it is never empty."""
    is_empty = file_content(b"").items() <= config.fields().items()
    return b"" if is_empty else b64decode(config.text("Data"))


def _covered_paths(spec: Json, target: str) -> tuple[str, ...]:
    """Return the paths within `target` that a service's other mounts and files cover."""
    files = (*container_of(spec, "Configs"), *container_of(spec, "Secrets"))
    paths = [str(it["Target"]) for it in container_of(spec, "Mounts")]
    paths += (JsonObject(it).text("File.Name") for it in files)
    inner = {it[len(target) + 1 :] for it in map(posixpath.normpath, paths) if is_below(it, target)}
    return tuple(sorted(it for it in inner if not any(is_below(it, other) for other in inner)))


def container_of(spec: Json, key: str) -> list[Json]:
    """Return the `Mounts`, `Configs` or `Secrets` list of a service spec, for changes in place."""
    container = cast("dict[str, Json]", spec["TaskTemplate"])["ContainerSpec"]
    return cast("list[Json]", container.setdefault(key, []))


def is_below(path: str, directory: str) -> bool:
    """Return whether a normalized path is inside of a directory."""
    return path.startswith(f"{directory}/")
