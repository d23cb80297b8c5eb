"""Gives the `VOLUME` paths of a new service's image named volumes, if it expects that (pure).

The cluster keeps any anonymous volume with its replica. A service that was written for Compose gets
a *generated* volume instead, whose name a backup script or another cluster can know in advance.

Invariants:
- The name of a generated volume depends only on the stack, the service and the path. Its suffix is
  the slot, because replicas do not share an anonymous volume either.
- Once it is deployed, it stays mounted until the file mounts something else at its path.
"""

import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from posixpath import normpath

from cluster.client.compose.fields import MOUNTS, Json
from cluster.client.compose.stack import Stack
from cluster.client.compose.tree import YamlNode
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.spec_fields import CONTAINER, is_job_spec
from cluster.model.container import Mount, MountKind
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import NODE_BOUND_LABEL
from cluster.model.stack.compose_defaults import has_compose_defaults
from cluster.model.stack.image_volumes import (
    SERVICE_LABEL,
    TARGET_LABEL,
    enclosing_volume,
    generated_name,
)
from cluster.model.volume import is_system_path

_SLOT = "{{.Task.Slot}}"
_BINDS = "so each replica stays on its node, without failover"
_LABEL = f"add `{NODE_BOUND_LABEL}: 'false'` to deploy.labels"
_NAME = re.compile(rf"[^/]*-[0-9a-f]{{10}}\.([0-9]+|{re.escape(_SLOT)})")


def volume_template(volume: str) -> str:
    """Return the name of a generated volume, with the placeholder instead of its slot."""
    return f"{volume.rpartition('.')[0]}.{_SLOT}"


def is_image_volume(name: str) -> bool:
    """Return whether a volume name, or its template, is one that this module generates."""
    return _NAME.fullmatch(name) is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceVolumes:
    """A service spec, and the volumes that were generated for it so far.

    All paths are normalized. `declared` always means the `VOLUME` paths of the service's image.
    """

    stack_name: str
    spec: Json
    definition: YamlNode
    generated: frozenset[str] = frozenset()
    """The paths at which `spec` mounts a generated volume."""

    @classmethod
    def read(cls, stack: Stack, spec: Json, deployed: JsonObject | None) -> ServiceVolumes:
        """Return one of the specs of `stack`, with the generated volumes of its `deployed` spec.

        They stay even if the image no longer declares their paths, or cannot be looked up.

        Raises:
            ComposeError: If the service has such a volume, and becomes global.
        """
        definition = stack.definitions["service"][str(spec["Name"])]
        service = cls(stack_name=stack.name, spec=spec, definition=definition)
        deployed_mounts = _mounts_of(deployed) if deployed else {}
        for path, mount in deployed_mounts.items():
            if mount.source == service._volume(path):
                service = service._with_volume(path)
        return service

    @property
    def name(self) -> str:
        """The service's name in the cluster."""
        return str(self.spec["Name"])

    def unnamed(self, declared: Iterable[str]) -> list[str]:
        """Return the `declared` paths without a mount, and those of listed anonymous volumes."""
        mounts = self._mounts()
        paths = {*declared, *mounts}
        return sorted(it for it in paths if it not in mounts or _is_anonymous(mounts[it]))

    def anonymous_paths(self, declared: Iterable[str]) -> list[str]:
        """Return the paths at which each task would get an anonymous volume."""
        return [it for it in self.unnamed(declared) if self._enclosing(it) is None]

    def is_left_out(self, volume: str) -> bool:
        """Return whether a volume is a generated one for which no path has storage yet."""
        with_storage = self._mounts().keys() - self.unnamed(())
        replaced_or_mounted = {self._volume(it) for it in with_storage}
        return is_image_volume(volume) and volume_template(volume) not in replaced_or_mounted

    def with_bound_volumes(self, paths: Iterable[str], volumes: Iterable[str]) -> ServiceVolumes:
        """Mount those of the existing `volumes` that were generated for any of the `paths`."""
        templates = set(map(volume_template, volumes))
        service = self
        for path in self.unnamed(paths):
            if self._volume(path) in templates:
                service = service._with_volume(path)
        return service

    def with_new_volumes(self, declared: Iterable[str]) -> ServiceVolumes:
        """Mount a generated volume at each anonymous path of a server with Compose's defaults."""
        spec = JsonObject(self.spec)
        if is_job_spec(spec) or not has_compose_defaults(spec.fields("Labels")):
            return self
        service = self
        for path in self.unnamed(declared):
            # Parents come first, and a parent's new volume also stores the paths below it.
            if service._enclosing(path) is None:
                service = service._with_volume(path)
        return service

    def notes(self, declared: Iterable[str]) -> Iterator[str]:
        """Name the storage that binds the replicas, although the file does not call it a volume."""
        spec = JsonObject(self.spec)
        can_fail_over = "Replicated" in spec.fields("Mode")
        if not can_fail_over or NODE_BOUND_LABEL in spec.fields("Labels"):
            return
        for path in sorted({*self.generated, *self.anonymous_paths(declared)}):
            name = f"the volume {self._volume(path, 1)}"
            storage = name if path in self.generated else "an anonymous volume"
            yield (
                f"{path} ({self.name}) is {storage}, {_BINDS}. If it holds no data, use "
                f"`tmpfs: [{json.dumps(path)}]` instead, or {_LABEL}"
            )
        for mount in spec.items(MOUNTS):
            is_written = mount.text("Type") == "bind" and not mount.flag("ReadOnly")
            if is_written and not is_system_path(source := mount.text("Source")):
                yield (
                    f"{self.name} writes to {source}. If that is a directory on a local disk, it "
                    f"keeps each replica on its node, without failover. If it holds no data, "
                    f"add `:ro`, or {_LABEL}"
                )

    def unshared_paths(self, declared: Iterable[str]) -> list[str]:
        """Return the paths whose volumes another service does not get with `volumes_from`."""
        per_service = (it.target for it in self._mounts().values() if ".Service." in it.source)
        return sorted({*self.generated, *self.anonymous_paths(declared), *per_service})

    def _volume(self, path: str, slot: int | str = _SLOT) -> str:
        """Return the name of the generated volume for a path. By default, it is a template."""
        return generated_name(self.stack_name, self.name, path, slot)

    def _mounts(self) -> dict[str, Mount]:
        return _mounts_of(JsonObject(self.spec))

    def _enclosing(self, path: str) -> Mount | None:
        """Return the named volume above a path without a mount, which then stores its files."""
        mounts = self._mounts()
        return None if path in mounts else enclosing_volume(path, mounts.values())

    def _may_generate(self, path: str) -> bool:
        """Return whether a volume at a path would cover nothing that the file shows there.

        A backup job, for example, must keep seeing the files of a read-only volume above the path.
        """
        outer = self._enclosing(path)
        is_read_only_view = outer is not None and outer.is_read_only
        return path in self.unnamed([path]) and not is_read_only_view

    def _with_volume(self, path: str) -> ServiceVolumes:
        """Mount the generated volume of a path, unless the file shows something else there."""
        if not self._may_generate(path):
            return self
        spec = JsonObject(self.spec)
        has_slots = {"Global", "GlobalJob"}.isdisjoint(spec.fields("Mode"))
        if not has_slots:
            raise self.definition.error(
                f"a global service cannot find its data in {self._volume(path, 1)}:"
                f" mount that volume at {path}, with `external: true`"
            )
        mounts = [it.fields() for it in spec.items(MOUNTS)]
        listed = next((it for it in mounts if _target(it) == path), None)
        mounts = [it for it in mounts if it is not listed]
        mounts.append(self._generated_mount(path, listed or Json(Type="volume", Target=path)))
        generated = self.generated | {path}
        # An unchanged file must give an unchanged spec, in whichever order its volumes were found.
        mounts.sort(key=lambda mount: _target(mount) if _target(mount) in generated else "")
        container = {**spec.fields(CONTAINER), "Mounts": mounts}
        task = {**spec.fields("TaskTemplate"), "ContainerSpec": container}
        return replace(self, spec={**self.spec, "TaskTemplate": task}, generated=generated)

    def _generated_mount(self, path: str, anonymous: Json) -> Json:
        """Name an anonymous mount. The labels let a later deployment find the volume's path."""
        options = JsonObject(anonymous).at("VolumeOptions")
        own = {STACK_LABEL: self.stack_name, SERVICE_LABEL: self.name, TARGET_LABEL: path}
        labeled = {**options.fields(), "Labels": options.fields("Labels") | own}
        return {**anonymous, "VolumeOptions": labeled, "Source": self._volume(path)}


def _mounts_of(spec: JsonObject) -> dict[str, Mount]:
    """Return the kind, source and mode of each mount, by normalized target."""
    mounts: dict[str, Mount] = {}
    for mount in spec.items(MOUNTS):
        kind = MountKind.VOLUME if mount.text("Type") == "volume" else MountKind.BIND
        path = normpath(mount.text("Target"))
        mounts[path] = Mount(kind, path, mount.text("Source"), mount.flag("ReadOnly"))
    return mounts


def _target(mount: Json) -> str:
    return normpath(str(mount["Target"]))


def _is_anonymous(mount: Mount) -> bool:
    return mount.kind is MountKind.VOLUME and not (mount.source or mount.is_read_only)
