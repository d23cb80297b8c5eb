"""Which volumes a node has, and which tasks use them: one file, and a directory for each volume.

Driven by `store`, one call after the other. Below the node's state:

    volumes.json                   labels, options and uses, replaced as a whole
    docker/volumes/NAME/_data      as Docker has it: programs that look for volumes find ours
    docker/.deleted/               on its way out
    docker/.staging/MOVE/NAME      an incoming copy of `volume move`

Invariants: a volume exists when its directory does, which is made after its entry in the file and
moved away before that goes: a crash leaves all of a volume or nothing. A directory without an entry
was put there by somebody, who has moved from Docker or restored a copy, and is a volume, too. What
a task got for itself alone goes with it, and nothing else ever does.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from cluster.linux.atomic_file import sync_directory, write_private
from cluster.linux.free_space import check_space
from cluster.model.errors import ConflictError, NotFoundError
from cluster.volumes.driver import check_name

ANONYMOUS = "com.docker.volume.anonymous"
"""Docker's label for a volume that nobody named."""
_NAME_BYTES = 32
_MODE = 0o755
"""Of a new volume: Docker's. """
_ROOT_MODE = 0o700
"""Volumes contain private data and setuid programs, and an existing data root may be open to all
local users (CVE-2021-41091)."""


@dataclass(frozen=True, slots=True)
class Volume:
    """A volume of this node."""

    name: str
    created_at: float
    """Unix time, seconds."""
    labels: dict[str, str] = field(default_factory=dict[str, str])
    options: dict[str, str] = field(default_factory=dict[str, str])
    """See `driver.backing`."""
    is_being_filled: bool = False
    """The copy of an image's files has begun, and not ended."""


@dataclass(frozen=True, slots=True)
class VolumeRef:
    """A volume in a task."""

    target: str
    volume: str
    is_own: bool = False
    """It was made for this task, without a name, and goes with it."""


@dataclass(frozen=True, slots=True)
class VolumeRequest:
    """A volume that a task asks for."""

    target: str
    name: str = ""
    """Empty: one of its own."""
    labels: Mapping[str, str] = field(default_factory=dict[str, str])
    options: Mapping[str, str] = field(default_factory=dict[str, str])


class _File(msgspec.Struct):
    volumes: list[Volume] = msgspec.field(default_factory=list[Volume])
    uses: dict[str, list[VolumeRef]] = msgspec.field(default_factory=dict[str, list[VolumeRef]])


def data_directory(data_root: Path, name: str) -> Path:
    """Return the directory of a volume's files, whether or not it exists."""
    return data_root / "docker" / "volumes" / name / "_data"


class Catalog:
    """The volumes of one node. Every method may wait for the disk, and raise OSError."""

    def __init__(self, data_root: Path, now: Callable[[], float]) -> None:
        """Use the node's state directory, made when it is first written to. now: Unix time."""
        self.docker_root = data_root / "docker"
        """What a task sees that binds /var/lib/docker."""
        self._directories = self.docker_root / "volumes"
        self._deleted = self.docker_root / ".deleted"
        self._staging = self.docker_root / ".staging"
        self._open_moves: set[str] = set()
        self._path = data_root / "volumes.json"
        self._now = now
        self._volumes: dict[str, Volume] = {}
        self._uses: dict[str, list[VolumeRef]] = {}
        self._is_loaded = False
        with suppress(OSError):  # earlier releases left it open; `save` reports a failure
            self.docker_root.chmod(_ROOT_MODE)

    def data(self, name: str) -> Path:
        """Return where a volume's files are."""
        return data_directory(self.docker_root.parent, name)

    def volumes(self) -> Sequence[Volume]:
        """Return all volumes, by name."""
        self._load()
        return [volume for _, volume in sorted(self._volumes.items())]

    def find(self, name: str) -> Volume:
        """Return a volume.

        Raises:
            NotFound: there is none.
        """
        self._load()
        if name not in self._volumes:
            raise NotFoundError(f"get {name}: no such volume")
        return self._volumes[name]

    def users(self, name: str) -> list[str]:
        """Return the tasks that have a volume, ended ones included."""
        self._load()
        return [task for task, uses in self._uses.items() if any(u.volume == name for u in uses)]

    def create(self, name: str, labels: Mapping[str, str], options: Mapping[str, str]) -> Volume:
        """Return the volume of this name, made if there is none; an empty name: a new one."""
        self._load()
        volume = self._added(VolumeRequest("", name, labels, options))
        self.save()
        return volume

    def remove(self, name: str, ended: Collection[str] = ()) -> None:
        """Delete a volume; its files lie in `deleted` afterwards.

        Raises:
            NotFound: there is none. Conflict: a task has it that is not in `ended`.
        """
        self.find(name)
        if users := [task for task in self.users(name) if task not in ended]:
            raise ConflictError(f"remove {name}: volume is in use - [{', '.join(users)}]")
        self._move_to_trash([name])
        for task in self.users(name):
            self._uses[task] = [use for use in self._uses[task] if use.volume != name]
        with suppress(OSError):  # a full disk must not prevent the deletion that frees it
            self.save()

    def attach(self, task: str, requested: Sequence[VolumeRequest]) -> dict[str, Volume]:
        """Return a volume for each target, and keep them all until `release`.

        The same task gets the same volumes when it asks again.
        """
        self._load()
        held = {use.target: use for use in self._uses.get(task, ())}
        uses = [self._use(one, held.get(one.target)) for one in requested]
        if uses != self._uses.get(task, []):
            self._uses[task] = uses
            self.save()
        return {use.target: self._volumes[use.volume] for use in uses}

    def release(self, task: str) -> Sequence[str]:
        """Take a task's volumes from it, and return those that nobody uses now."""
        self._load()
        uses = self._uses.pop(task, None)
        if uses is None:
            return ()
        idle = [use for use in uses if not self.users(use.volume)]
        own = {use.volume for use in idle if use.is_own}
        self._move_to_trash(sorted(own))
        self.save()
        return [use.volume for use in idle if use.volume not in own]

    def set_being_filled(self, name: str, *, is_being_filled: bool) -> None:
        """Note that the copy of an image's files begins or has ended."""
        self._volumes[name] = replace(self.find(name), is_being_filled=is_being_filled)
        self.save()

    def deleted(self) -> Sequence[Path]:
        """Return the directories of deleted volumes: whoever has time deletes them."""
        parents = filter(Path.exists, (self._deleted, self._staging))
        return [
            it for parent in parents for it in parent.iterdir() if it.name not in self._open_moves
        ]

    def open_staging(self, move: str, size_bytes: int) -> None:
        """Allow incoming copies for a move, if the disk has room for `size_bytes`."""
        check_name(move)
        self._load()
        self.save()
        check_space(self.docker_root, size_bytes)
        self._open_moves.add(move)

    def close_staging(self, move: str) -> None:
        """Hand the copies that were not installed over to `deleted`."""
        self._open_moves.discard(move)

    def staged(self, move: str, name: str) -> Path:
        """Return the directory for an incoming copy.

        Raises:
            NotFound: If the move's staging area is not open.
        """
        check_name(name)
        if move not in self._open_moves:
            raise NotFoundError("the move was interrupted")
        return self._staging / move / name / "_data"

    def install(self, move: str, volume: Volume) -> None:
        """Turn a staged copy into a volume, atomically and durably.

        Raises:
            Conflict: If the name is taken.
        """
        staged, final = self.staged(move, volume.name).parent, self._directories / volume.name
        if volume.name in self._volumes or final.exists():
            raise ConflictError(f"volume {volume.name} already exists")
        kept = _File([*self._volumes.values(), volume], self._uses)
        write_private(self._path, msgspec.json.encode(kept))
        staged.rename(final)
        self._volumes[volume.name] = volume
        sync_directory(final.parent)
        sync_directory(staged.parent)

    def _use(self, requested: VolumeRequest, held: VolumeRef | None) -> VolumeRef:
        if (
            held is not None
            and requested.name in ("", held.volume)
            and held.volume in self._volumes
        ):
            return held
        return VolumeRef(requested.target, self._added(requested).name, is_own=not requested.name)

    def _added(self, requested: VolumeRequest) -> Volume:
        labels = dict(requested.labels)
        if requested.name:
            check_name(requested.name)
        else:
            labels[ANONYMOUS] = ""
        name = requested.name or secrets.token_hex(_NAME_BYTES)
        if name not in self._volumes:
            self._volumes[name] = Volume(name, self._now(), labels, dict(requested.options))
        return self._volumes[name]

    def _move_to_trash(self, names: Sequence[str]) -> None:
        for name in names:
            self._deleted.mkdir(mode=0o700, exist_ok=True)
            (self._directories / name).rename(self._deleted / secrets.token_hex(_NAME_BYTES))
            del self._volumes[name]

    def _load(self) -> None:
        if self._is_loaded:
            return
        kept = _File()
        if self._path.exists():
            try:
                kept = msgspec.json.decode(self._path.read_bytes(), type=_File)
            except msgspec.MsgspecError as error:
                raise OSError(f"{self._path} cannot be read: {error}") from error
        noted = {volume.name: volume for volume in kept.volumes}
        for data in self._directories.glob("*/_data"):
            name = data.parent.name
            self._volumes[name] = noted.get(name) or Volume(name, data.parent.stat().st_mtime)
        self._uses = kept.uses
        self._is_loaded = True

    def save(self) -> None:
        """Write the loaded catalog to disk, and create missing directories."""
        kept = _File(list(self._volumes.values()), self._uses)
        self._directories.mkdir(mode=0o711, parents=True, exist_ok=True)
        self.docker_root.chmod(_ROOT_MODE)
        self._deleted.mkdir(mode=0o700, exist_ok=True)  # impossible later, on a full disk
        write_private(self._path, msgspec.json.encode(kept))
        for name in self._volumes:
            data = self.data(name)
            if not data.is_dir():
                data.mkdir(mode=_MODE, parents=True)
                data.chmod(_MODE)  # whatever the umask
