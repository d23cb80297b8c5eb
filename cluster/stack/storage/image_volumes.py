"""Gives the `VOLUME` paths of a service's image named volumes, as far as it expects that (pure).

Invariants:
- The name of such a volume depends only on the stack, the service and the path. Its suffix is the
  slot, because replicas do not share an anonymous volume either.
- Once it is deployed, it stays mounted until the file mounts something else at its path.
- Neither it nor new storage in the file takes the place of an anonymous volume that still exists.
- No printed command replaces a volume that has data.

Source: `docs/decisions/0074-image-volumes.md`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from posixpath import normpath

from cluster.client.json_object import JsonObject
from cluster.compose.fields import MOUNTS, Json
from cluster.compose.service import is_written_for_compose
from cluster.compose.stack import Stack
from cluster.model.container import Mount, MountKind
from cluster.model.label_names import STACK_LABEL
from cluster.model.stack.image_volumes import SERVICE_LABEL, TARGET_LABEL, enclosing_volume
from cluster.model.templates import is_template
from cluster.stack.derived_jobs import is_job_spec
from cluster.stack.storage.shipping import container_of, hashed_name

_SLOT = "{{.Task.Slot}}"
_NAME = re.compile(rf"[^/]*-[0-9a-f]{{10}}\.([0-9]+|{re.escape(_SLOT)})")


@dataclass(frozen=True, slots=True)
class AnonymousVolume:
    """An existing volume without a name, which holds the data of one replica at one path."""

    name: str
    node: str
    """The node's ID."""
    slot: int
    target: str
    is_retained: bool = False
    """Whether it outlives its task."""


def is_image_volume(name: str) -> bool:
    """Return whether a volume name, or its template, is one that this module generates."""
    return _NAME.fullmatch(name) is not None


class ServiceVolumes:
    """The paths of one service that would get anonymous volumes. Changes its spec in place."""

    def __init__(self, stack: Stack, spec: Json, deployed: JsonObject | None) -> None:
        """Take one of the specs in `stack`, and the deployed spec of that service, if any."""
        self.name = str(spec["Name"])
        self.definition = stack.definitions["service"][self.name]
        self._stack, self._spec, self._deployed = stack.name, spec, deployed
        self._is_job = is_job_spec(JsonObject(spec))
        self.keeps_all = is_written_for_compose(self.definition) and not self._is_job
        self._named: list[str] = []
        self.gained: set[str] = set()
        """The paths to which the file gives storage that the deployed service lacks."""
        if deployed and not self._is_job:
            mounts = self._mounts().values()
            self.gained = {it.target for it in mounts if it.source and not it.is_read_only}
            self.gained -= {it.target for it in _mounts_of(deployed).values() if it.source}
        for mount in deployed.items(MOUNTS) if deployed else ():
            if mount.text("Source") == self._volume(path := normpath(mount.text("Target"))):
                self._mount(path)

    def unnamed(self, declared: Iterable[str]) -> list[str]:
        """Return the `declared` paths without a mount, and those of listed anonymous volumes."""
        mounts = self._mounts()
        paths = {*declared, *mounts}
        return sorted(it for it in paths if it not in mounts or _is_anonymous(mounts[it]))

    def is_enclosed(self, path: str) -> bool:
        """Return whether the files at a path are stored in a named volume above it."""
        mounts = self._mounts()
        return path not in mounts and enclosing_volume(path, mounts.values()) is not None

    def keeps(self, path: str) -> bool:
        """Return whether the data at a path must survive, although the file names no storage."""
        if self._is_read_only(path):
            return False
        return path in self.unnamed([path]) and (self.keeps_all or self.is_enclosed(path))

    def is_left_out(self, volume: str) -> bool:
        """Return whether a volume is a generated one for which no path has storage yet."""
        paths = self._mounts().keys() - self.unnamed(())
        return is_image_volume(volume) and _template(volume) not in map(self._volume, paths)

    def remount(self, paths: Iterable[str], bound: Iterable[str]) -> None:
        """Mount the `bound` volumes of any of the `paths`, as after a removal or restore."""
        templates = set(map(_template, bound))
        for path in self.unnamed(paths):
            if self._volume(path) in templates:
                self._mount(path)

    def apply(self, declared: Iterable[str]) -> Iterator[str]:
        """Mount new volumes for the image's `declared` paths, or yield a warning for each."""
        for path in self.unnamed(declared):  # parents come first
            if self.is_enclosed(path):
                continue
            if self.keeps_all:
                self._mount(path)
                continue
            key = re.sub(r"[^a-zA-Z0-9]+", "-", self.name.removeprefix(self._stack) + path).strip(
                "-"
            )
            yield (
                f"{path} ({self.name}) loses its data with each restart or update. To keep it, add "
                f"`volumes: [{json.dumps(f'{key}:{path}')}]`, and `{key}:` to the file's `volumes`"
            )

    def notes(self) -> Iterator[str]:
        """Describe the volumes that were added to the spec."""
        for path in sorted(self._named):
            yield (
                f"{path} ({self.name}) is the volume {self._volume(path, 1)}, so the service is "
                f"bound to its node. If it holds no data, use `tmpfs: [{json.dumps(path)}]` instead"
            )

    def refusal(self, volumes: Sequence[AnonymousVolume], existing: Collection[str]) -> str:
        """Return why the service cannot be deployed, with commands that keep or discard its data.

        Args:
            volumes: The volumes that would be hidden. Of two for a path and slot, the last wins.
            existing: The names of the volumes that may have data, which no copy may replace.
        """
        slots = sorted({it.slot for it in volumes})
        is_renumbered = slots[-1] > self._replicas()
        stop = [f"service scale {self.name}=0"] if self._deployed else []
        if self._deployed and self._deployed.get("Mode.Replicated") is None:
            stop = [f"service rm {self.name}"]
        keep = [f"volume create --node {it.node} {it.name}" for it in volumes if not it.is_retained]
        keep += stop
        notes: list[str] = []
        for it in volumes:
            slot = slots.index(it.slot) + 1 if is_renumbered else it.slot
            command, note = _copy(it, self._destination(it.target, slot), existing)
            keep.append(command)
            notes += [f"\n  {note}"] if note else []
        remove = [f"volume rm --force --node {it.node} {it.name}" for it in volumes]
        return (
            f"{self.name} has data in an anonymous volume at "
            f"{', '.join(sorted({it.target for it in volumes}))}, which this deployment would hide."
            f"\n  To keep it, run:\n{_script(keep + remove)}{''.join(notes)}"
            f"\n  To discard it, run:\n{_script(stop + remove)}"
            "\n  Then deploy again, which starts the service even if it has completed."
        )

    def unshared_paths(self, declared: Iterable[str]) -> list[str]:
        """Return the paths whose volumes another service does not get with `volumes_from`."""
        anonymous = (it for it in self.unnamed(declared) if not self.is_enclosed(it))
        mounts = self._mounts().values()
        per_service = (it.target for it in mounts if ".Service." in it.source)
        return sorted({*self._named, *anonymous, *per_service})

    def _destination(self, path: str, slot: int) -> str:
        """Return the volume that a replica will have at a path, or "" if no restore can fill it."""
        if path not in self.gained:
            return self._volume(path, slot)
        mount = self._mounts()[path]
        name = mount.source.replace(_SLOT, str(slot))
        is_replicated = "Replicated" in JsonObject(self._spec).fields("Mode")
        is_own = is_replicated and (_SLOT in mount.source or self._replicas() == 1)
        is_plain = mount.kind is MountKind.VOLUME and not mount.driver_options
        return name if is_own and is_plain and not is_template(name) else ""

    def _replicas(self) -> int:
        return JsonObject(self._spec).number("Mode.Replicated.Replicas") or 1

    def _volume(self, path: str, slot: int | str = _SLOT) -> str:
        words = self.name.removeprefix(self._stack) + path
        identity = f"{self._stack} {self.name} {path}".encode()
        return f"{hashed_name(self._stack, words, identity)}.{slot}"

    def _position(self, mount: Json) -> str:
        path = normpath(str(mount["Target"]))
        return path if path in self._named else ""

    def _mounts(self) -> dict[str, Mount]:
        return _mounts_of(JsonObject(self._spec))

    def _is_read_only(self, path: str) -> bool:
        """Return whether a path shows the files of a read-only volume above it."""
        mounts = self._mounts()
        outer = None if path in mounts else enclosing_volume(path, mounts.values())
        return outer is not None and outer.is_read_only

    def _mount(self, path: str) -> None:
        """Mount the volume of a path, unless the file shows something else there."""
        if path not in self.unnamed([path]) or self._is_read_only(path):
            return
        if not {"Global", "GlobalJob"}.isdisjoint(JsonObject(self._spec).fields("Mode")):
            raise self.definition.error(
                f"a global service cannot find its data in {self._volume(path, 1)}:"
                f" mount that volume at {path}, with `external: true`"
            )
        mounts = container_of(self._spec, "Mounts")
        mount = next((it for it in mounts if normpath(str(it["Target"])) == path), None)
        if mount is None:
            mount = Json(Type="volume", Target=path)
            mounts.append(mount)
        options = JsonObject(mount).at("VolumeOptions")
        labels = {STACK_LABEL: self._stack, SERVICE_LABEL: self.name, TARGET_LABEL: path}
        mount["VolumeOptions"] = options.fields() | {"Labels": options.fields("Labels") | labels}
        mount["Source"] = self._volume(path)
        self._named.append(path)
        mounts.sort(key=self._position)  # an unchanged file must give an unchanged spec


def _mounts_of(spec: JsonObject) -> dict[str, Mount]:
    """Return the kind, source, mode and driver options of each mount, by normalized target."""
    mounts: dict[str, Mount] = {}
    for it in spec.items(MOUNTS):
        kind = MountKind.VOLUME if it.text("Type") == "volume" else MountKind.BIND
        path = normpath(it.text("Target"))
        options = it.fields("VolumeOptions.DriverConfig.Options")
        pairs = tuple((key, str(value)) for key, value in options.items())
        mounts[path] = Mount(
            kind, path, it.text("Source"), it.flag("ReadOnly"), driver_options=pairs
        )
    return mounts


def _copy(volume: AnonymousVolume, destination: str, existing: Collection[str]) -> tuple[str, str]:
    """Return the command that saves an anonymous volume, and a note unless the replica gets it."""
    export = f"volume export --from {volume.node} {volume.name}"
    if not destination:
        archive = f"{volume.name:.12}.tar"
        note = f"Then unpack the directory `data` of {archive} into the storage of {volume.target}."
        return f"{export} >{archive}", note
    note = ""
    if destination in existing:
        aside = f"{destination}-from-{volume.name:.12}"
        note = (
            f"The replica then starts with the data that {destination} already has. That of the "
            f"anonymous volume is kept in the volume {aside}, which you can mount instead."
        )
        destination = aside
    return f"{export} | hivewire volume restore --force --node {volume.node} {destination}", note


def _template(volume: str) -> str:
    return f"{volume.rpartition('.')[0]}.{_SLOT}"


def _is_anonymous(mount: Mount) -> bool:
    return mount.kind is MountKind.VOLUME and not (mount.source or mount.is_read_only)


def _script(commands: Iterable[str]) -> str:
    return " &&\n".join(f"    hivewire {it}" for it in commands)
