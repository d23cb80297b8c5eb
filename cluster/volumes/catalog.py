"""Stores the volumes of a node and their use by tasks: one JSON file and a directory per volume.

`store` calls this module from a single thread. The layout in the node's data root is:

    volumes.json                   labels, options, users and disks; replaced atomically
    docker/volumes/NAME/_data      Docker's layout, so that tools that look for volumes find them
    docker/.deleted/               removed volumes whose files are not yet deleted
    docker/.staging/MOVE/NAME      an incoming copy of `volume move` or `volume restore`
    docker/volumes/.restore-*      a copy of `stack restore` (`restore_staging`)

If docker/volumes is on a disk of its own, it also holds the last two (`transit`).

Invariants:
- A volume exists if its directory exists. The directory is created after the JSON entry, and moved
  away before the entry is removed, so a crash leaves either the whole volume or nothing.
- A directory without an entry is also a volume. It was put there by a user, for example when
  migrating from Docker or restoring a backup.
- The anonymous volumes that were created for a task are deleted with it, unless they are marked as
  kept, or another task has mounted them by name. No other volume is deleted automatically.
- A named volume that a task has mounted is not created again if its directory disappears, and a
  slot does not mount a volume that was moved away from it. `create` overrides both.
- If the JSON file is damaged or lost, the options of all volumes are unknown. Such a volume is only
  listed, until `create` declares it again. The first declaration renames the damaged file, and
  nothing is written before it.
- While the directory of all volumes lacks its disk, or something else is in its place, no volume is
  used or deleted, and only the release of a task's volumes is written. If something else is in
  place of one volume's directory, only that volume is unusable.
- No method accesses a file system that is mounted at a volume's directory, or linked from there.
"""

import secrets
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from posixpath import normpath

import msgspec

from cluster.formats.volumes.driver import BoundDirectory, FileSystem, backing, check_name
from cluster.linux.atomic_file import sync_directory, write_private
from cluster.linux.damage import DamagedFileError, is_not_a_directory
from cluster.linux.file_tree import remove_tree
from cluster.linux.free_space import check_space
from cluster.linux.mount_table import is_in
from cluster.linux.state_version import encode_json, read_json
from cluster.migrations.anonymous_volumes import volumes_to_retain
from cluster.model.errors import ClusterError, ConflictError, NotFoundError
from cluster.model.faults import Fault, FaultKind, is_name_of
from cluster.model.stack.image_volumes import SERVICE_LABEL, SLOT_LABEL, is_random_name
from cluster.model.task import Task
from cluster.volumes.disk_records import DiskRecord, DiskUnavailableError
from cluster.volumes.own_disk import find_disk_error, new_disk_record
from cluster.volumes.ownership import labels_after_use
from cluster.volumes.plan import MountPoint
from cluster.volumes.transit import Transit
from cluster.volumes.volume_directories import VolumeDirectories

ANONYMOUS = "com.docker.volume.anonymous"
"""Docker's label for an anonymous volume."""
_DAMAGED_FILE = "volumes.json.damaged"
_REPLACED_FILE = "replaced.json"
"""The entry of the volume that a staged copy replaces. It is deleted with the staging directory."""
_NAME_BYTES = 32
DIRECTORY_MODE = 0o755
"""Mode of a new volume's directory, as in Docker."""
_ROOT_MODE = 0o700
"""Mode of the directory that contains all volumes.

Volumes hold private data and setuid programs, and an existing data root may be accessible to all
local users (CVE-2021-41091).
"""


@dataclass(frozen=True, slots=True)
class Volume:
    """Metadata of a volume on this node."""

    name: str
    created_at: float
    """Creation time, in Unix seconds."""
    labels: dict[str, str] = field(default_factory=dict)
    options: dict[str, str] = field(default_factory=dict)
    """Options of the `local` driver; see `driver.backing`."""
    is_being_filled: bool = False
    """Whether copying an image's files into the volume has started but not finished."""
    is_unknown: bool = False
    """Whether the labels and options were lost, so that the data may really be elsewhere."""


@dataclass(frozen=True, slots=True)
class VolumeRef:
    """A task's use of a volume at one mount target."""

    target: str
    """Empty if the task's mounts were lost, so that it only may be using the volume."""
    volume: str
    is_own: bool = False
    """Whether the volume was created anonymously for this task, and is deleted with it."""
    is_kept: bool = False
    """Whether the volume stays nevertheless, as with `docker rm` without `--volumes`."""


@dataclass(frozen=True, slots=True)
class VolumeRequest:
    """A volume that a task needs, with the labels and options to use if it must be created."""

    target: str
    name: str = ""
    """Name of the volume, or empty for a new anonymous volume."""
    labels: Mapping[str, str] = field(default_factory=dict)
    options: Mapping[str, str] = field(default_factory=dict)
    slot: str = ""
    """The `slot_key` of the task."""
    stack: str = ""
    """Name of the task's stack, if it has one."""


class _File(msgspec.Struct):
    volumes: list[Volume]
    uses: dict[str, list[VolumeRef]]
    expected: list[str] = []
    departed: dict[str, list[str]] = {}
    disks: dict[str, DiskRecord] = {}


class _TaskMounts(msgspec.Struct):
    """The file `mounts.json`, which the runtime writes into a task's directory."""

    mounts: list[MountPoint]


def data_directory(data_root: Path, name: str) -> Path:
    """Return the directory of a volume's files, whether or not it exists."""
    return data_root / "docker" / "volumes" / name / "_data"


class Catalog:
    """Persistent list of a node's volumes and their users. Methods block, and can raise OSError."""

    def __init__(self, data_root: Path, now: Callable[[], float]) -> None:
        """Use the node's data root, which is created on the first write.

        Args:
            data_root: The node's state directory.
            now: Returns the Unix time in seconds.
        """
        self.docker_root = data_root / "docker"
        """Directory that is mounted in place of /var/lib/docker for tasks that bind that path."""
        self.directory = self.docker_root / "volumes"
        """The directory that contains all volumes."""
        self.transit = Transit(self.docker_root, self.directory)
        self._path = data_root / "volumes.json"
        self._now = now
        self._volumes: dict[str, Volume] = {}
        self._uses: dict[str, list[VolumeRef]] = {}
        self._expected: set[str] = set()
        """The named volumes whose directories may hold a task's data, until they are removed."""
        self._departed: dict[str, list[str]] = {}
        """The slots whose data is now on another node, by volume. An entry outlives its volume."""
        self.disks: Mapping[str, DiskRecord] = {}
        """The record of each directory with data, by path. Any thread may read it once loaded."""
        self.is_loaded = False
        self._is_damaged = False
        self._disk_error: DiskUnavailableError | None = None
        """Set if the directory of all volumes is not on the disk that had them."""
        self._impostors: list[Path] = []
        """The directories above all volumes in whose place something else exists."""
        self._loading = threading.Lock()
        with suppress(OSError):  # a user may have created it; `save` reports a failure
            self.docker_root.chmod(_ROOT_MODE)

    def data(self, name: str) -> Path:
        """Return the directory that holds the files of the volume `name`."""
        return data_directory(self.docker_root.parent, name)

    def source_path(self, name: str, options: Mapping[str, str]) -> str:
        """Return the host path that tasks mount for a volume, which gets `options` if it is new."""
        source = self.backing_of(name, options)
        return normpath(source.path) if isinstance(source, BoundDirectory) else str(self.data(name))

    def backing_of(
        self, name: str, options: Mapping[str, str]
    ) -> BoundDirectory | FileSystem | None:
        """Return the storage behind a volume, which gets `options` if it is new."""
        self._load()
        return backing(self._volumes[name].options if name in self._volumes else options)

    def volumes(self) -> Sequence[Volume]:
        """Return all volumes, sorted by name."""
        self._load()
        return [volume for _, volume in sorted(self._volumes.items())]

    def unknown(self) -> Sequence[str]:
        """Return the names of the volumes with unknown options, and notice a restored file."""
        with self._loading:
            if not self.is_loaded or self._is_frozen:
                self._read()
                self.is_loaded = True
        return [volume.name for volume in self._volumes.values() if volume.is_unknown]

    def faults(self) -> list[Fault]:
        """Return the reasons why volumes are unusable, and notice a repair."""
        faults = [Fault(FaultKind.VOLUME_OPTIONS_LOST, name) for name in self.unknown()]
        if self._disk_error is not None:
            faults.append(Fault(self._disk_error.kind, self._disk_error.disk))
        of_volumes = filter(None, map(self._view().impostor, self._volumes))
        paths = (str(it.relative_to(self._path.parent)) for it in (*self._impostors, *of_volumes))
        return faults + [Fault(FaultKind.VOLUME_DIRECTORY_DAMAGED, path) for path in paths]

    def find(self, name: str) -> Volume:
        """Return the volume with the given name.

        Raises:
            NotFoundError: If it does not exist.
            ConflictError: If its options are unknown.
        """
        self._load()
        if name not in self._volumes:
            raise NotFoundError(f"get {name}: no such volume")
        self._check_known(name)
        return self._volumes[name]

    def users(self, name: str) -> list[str]:
        """Return the IDs of the tasks that use a volume, including exited ones."""
        self._load()
        return [task for task, uses in self._uses.items() if any(u.volume == name for u in uses)]

    def create(self, name: str, labels: Mapping[str, str], options: Mapping[str, str]) -> Volume:
        """Create a volume, or return the existing one with that name unchanged.

        A volume whose options are unknown gets the given ones, and keeps its files. An anonymous
        volume is no longer deleted with its task.

        Args:
            name: Name of the volume. If empty, an anonymous volume with a random name is created.
            labels: Labels of a new volume.
            options: Driver options of a new volume.

        Raises:
            InvalidArgumentError: If the name is invalid.
            ConflictError: If the volume is new, and the catalog's file is damaged.
        """
        self._load()
        if (found := self._volumes.get(name)) and found.is_unknown:
            self._volumes[name] = Volume(name, found.created_at, dict(labels), dict(options))
        volume = self._added(VolumeRequest("", name, labels, options))
        self._disown(name)
        self._departed.pop(name, None)
        if self._is_lost(name):
            self._expected.remove(name)
        self.save()
        return volume

    def record_disks(self, changes: Mapping[str, DiskRecord]) -> None:
        """Add or replace records. A record that expects nothing also gives up a lost volume."""
        self._load()
        self.disks = {**self.disks, **changes}
        given_up = [path for path, it in changes.items() if it == DiskRecord()]
        for name in tuple(self._expected):
            if any(is_in(str(self.data(name)), it) for it in given_up) and self._is_lost(name):
                self._expected.remove(name)
        self.save()

    def accept_disk(self, disk: str) -> bool:
        """Give up the volumes on `disk` if the catalog waits for it, and return whether it did."""
        self.unknown()  # the disk may be back
        error = self._disk_error
        if error is None or not is_name_of(disk, error.disk):
            return False
        on_disk = [path for path, it in self.disks.items() if it.mount_point == error.disk]
        given_up = dict.fromkeys((str(self.directory), error.disk, *on_disk), DiskRecord())
        self._disk_error = None
        self.record_disks(given_up)
        return True

    def set_departed(self, name: str, slots: list[str]) -> None:
        """Replace the list of the slots whose data in the volume `name` is now on another node."""
        self._load()
        previous = self._departed.pop(name, [])
        if slots:
            self._departed[name] = slots
        if slots != previous:
            self.save()

    def keep(self, labels: Mapping[str, Mapping[str, str]]) -> None:
        """Turn anonymous volumes into named ones, which neither a task's removal nor prune deletes.

        Args:
            labels: The labels that each volume gets in place of its own, by its name.
        """
        self._load()
        found = (self._volumes[it] for it in labels if it in self._volumes)
        # A volume that was retained from release 0.4.0 has the second label instead.
        anonymous = [it for it in found if it.labels.keys() & {ANONYMOUS, SLOT_LABEL}]
        for volume in anonymous:
            self._disown(volume.name)
            self._expected.add(volume.name)
            self._volumes[volume.name] = replace(volume, labels=dict(labels[volume.name]))
        if anonymous:
            self.save()

    def retain(self, tasks: Sequence[Task]) -> None:
        """Label the volumes that `volumes_to_retain` selects, and exempt them from deletion."""
        self._load()
        for name, labels in volumes_to_retain(tasks, self.used_by).items():
            self._disown(name)
            if name in self._volumes:
                self._volumes[name] = replace(self._volumes[name], labels=labels)
        self.save()

    def retained(self) -> list[Fault]:
        """Return a fault for each retained volume. Any thread may call this."""
        return [
            Fault(FaultKind.ANONYMOUS_VOLUME, f"{volume.labels[SERVICE_LABEL]}:{volume.name}")
            for volume in tuple(self._volumes.values())
            if SERVICE_LABEL in volume.labels and is_random_name(volume.name)
        ]

    def _disown(self, name: str) -> None:
        for task in self.users(name):
            uses = self._uses[task]
            self._uses[task] = [
                replace(use, is_own=False) if use.volume == name else use for use in uses
            ]

    def remove(self, name: str, ended: Collection[str] = ()) -> None:
        """Remove a volume from the catalog, and set its directory aside for deletion.

        The files stay on disk. To free the space, delete the directories that `Transit.deleted`
        returns.

        Args:
            name: Name of the volume.
            ended: IDs of exited tasks, whose use of the volume does not prevent its removal.

        Raises:
            NotFoundError: If the volume does not exist.
            ConflictError: If another task uses it.
        """
        self._load()
        if self._is_lost(name) and set(self.users(name)).issubset(ended):
            self.create(name, {}, {})
        self.find(name)
        if users := [task for task in self.users(name) if task not in ended]:
            raise ConflictError(f"remove {name}: volume is in use - [{', '.join(users)}]")
        self._move_to_trash([name])
        for task in self.users(name):
            self._uses[task] = [use for use in self._uses[task] if use.volume != name]
        with suppress(OSError):  # a full disk must not prevent the deletion that frees it
            self.save()

    def attach(self, task: str, requested: Sequence[VolumeRequest]) -> dict[str, Volume]:
        """Reserve volumes for a task until `release`, and return them by mount target.

        Missing volumes are created. Repeating the call for the same task returns the same volumes.
        """
        self._load()
        for one in requested:
            self._check_current(one)
        held = {use.target: use for use in self._uses.get(task, ())}
        uses = [self._use(one, held.get(one.target)) for one in requested]
        new = self._with_data(uses) - self._expected
        # An interrupted call may have recorded the uses, but not yet created the directories.
        if new or uses != self._uses.get(task, []):
            self._uses[task] = uses
            self.save()
        self.record_external(requested)
        if new:  # only now do their directories exist
            self._expected |= new
            self.save()
        return {use.target: self._volumes[use.volume] for use in uses}

    def record_external(self, requested: Sequence[VolumeRequest]) -> None:
        """Remove a stack's label from the volumes that are external, or that another stack uses.

        `stack rm --volumes` selects by that label, also when the declaration is gone.
        """
        self._load()
        for one in requested:
            if (volume := self._volumes.get(one.name)) is None:
                continue
            labels = labels_after_use(volume.labels, one.stack, one.labels)
            if labels != volume.labels:
                self._volumes[volume.name] = replace(volume, labels=labels)
                self.save()

    def was_mounted_by_name(self, name: str) -> bool:
        """Return whether a task or container has ever mounted the directory of a named volume."""
        self._load()
        return name in self._expected

    def release(self, task: str) -> Sequence[str]:
        """Release a task's volumes and remove its anonymous ones.

        Returns:
            The names of its other volumes that no task uses any more.
        """
        self._load()
        uses = self._uses.pop(task, None)
        if uses is None:
            return ()
        idle = [use for use in uses if not self.users(use.volume)]
        if self._are_hidden and not self._is_damaged:  # `save` would omit the hidden volumes
            self._write(read_json(self._path, _File).volumes)
            return [use.volume for use in idle]
        own = {use.volume for use in idle if use.is_own and not use.is_kept} - self._expected
        if any(map(self._view().impostor, (use.volume for use in uses))):
            own.clear()  # they may be needed to recover the damaged volume
        self._move_to_trash(sorted(own & self._volumes.keys()))
        self.save()
        return [use.volume for use in idle if use.volume not in own]

    def used_by(self, task: str) -> dict[str, str]:
        """Return the names of a task's volumes by mount target. Any thread may call this."""
        self._load()
        return {use.target: use.volume for use in self._uses.get(task, ()) if use.target}

    def set_kept(self, task: str, *, is_kept: bool) -> None:
        """Set whether a task's anonymous volumes stay when it is released."""
        self._load()
        uses = self._uses.get(task, [])
        if any(use.is_own and use.is_kept != is_kept for use in uses):
            self._uses[task] = [replace(use, is_kept=is_kept) for use in uses]
            self.save()

    def set_being_filled(self, name: str, *, is_being_filled: bool) -> None:
        """Record that copying an image's files into a volume has started or finished."""
        self._volumes[name] = replace(self.find(name), is_being_filled=is_being_filled)
        self.save()

    def prepare_directory(self) -> None:
        """Create the directory of all volumes, or raise if it is unusable."""
        self._load()
        self._check_known("")
        self.save()

    def open_staging(self, move: str, size_bytes: int) -> None:
        """Start accepting volume data from another node, for the volume move with the ID `move`.

        Raises OSError unless the disk has space for `size_bytes`.
        """
        check_name(move)
        self.prepare_directory()
        check_space(self.directory, size_bytes)
        self.transit.open(move)

    def install(self, move: str, volume: Volume) -> None:
        """Turn the copy of a volume that was received from another node into a local volume.

        The change is atomic, and is synced to disk. `move` is the ID of the volume move.

        Raises:
            ConflictError: If a volume with the same name already exists.
        """
        self._install(self.transit.staged(move, volume.name).parent, volume)

    def swap(self, staged: Path, volume: Volume, kept_as: str, ended: Collection[str]) -> None:
        """Turn the directory `staged` into a volume, after `set_aside` for one with its name.

        A replaced volume passes on its labels. An interrupted call can be repeated.
        """
        self._load()
        self._check_known(volume.name)
        replaced = staged.with_name(_REPLACED_FILE)
        if kept_as not in self._volumes:
            if (old := self._volumes.get(volume.name)) and ANONYMOUS not in old.labels:
                # The catalog forgets a volume without a directory, also after a crash.
                write_private(replaced, encode_json(old))
            self.set_aside(volume.name, kept_as, ended)
        if replaced.exists():
            volume = replace(volume, labels=read_json(replaced, Volume).labels)
        self._install(staged, volume)

    def _install(self, staged: Path, volume: Volume) -> None:
        final = self.directory / volume.name
        if volume.name in self._volumes or final.exists():
            raise ConflictError(f"volume {volume.name} already exists")
        self._departed.pop(volume.name, None)
        self._write([*self._volumes.values(), volume])
        staged.rename(final)
        self._volumes[volume.name] = volume
        sync_directory(final.parent)
        sync_directory(staged.parent)

    def set_aside(self, name: str, new_name: str, ended: Collection[str]) -> bool:
        """Rename a volume without driver options, and return whether it existed.

        It loses its labels, so that it no longer belongs to a stack or counts as anonymous.

        Args:
            name: Name of the volume.
            new_name: An unused name.
            ended: IDs of exited tasks, whose use of the volume does not prevent this.

        Raises:
            ConflictError: If another task uses the volume, or the new name is taken.
        """
        check_name(new_name)
        self._load()
        if self._is_lost(name):
            self.create(name, {}, {})
        if name not in self._volumes:
            return False
        if new_name in self._volumes or not set(self.users(name)).issubset(ended):
            raise ConflictError(f"failed to rename volume {name}: it or {new_name} is in use")
        (self.directory / name).rename(self.directory / new_name)
        self._forget_disk(name)
        self._volumes[new_name] = Volume(new_name, self._volumes.pop(name).created_at)
        return True

    def _with_data(self, uses: Iterable[VolumeRef]) -> set[str]:
        """Return the named volumes among `uses` that store their files in the data root."""
        named = {use.volume for use in uses if not use.is_own} & self._volumes.keys()
        return {name for name in named if not self._volumes[name].options}

    def _is_lost(self, name: str) -> bool:
        return name in self._expected and not self._view().exists(name)

    def _view(self) -> VolumeDirectories:
        return VolumeDirectories(self.directory)

    def _forget_disk(self, name: str) -> None:
        with suppress(ClusterError):  # a volume with invalid options has never been mounted
            forgotten = self.source_path(name, {})
            self.disks = {path: it for path, it in self.disks.items() if path != forgotten}

    def _check_current(self, requested: VolumeRequest) -> None:
        """Refuse to give a task an empty or outdated volume in place of its data."""
        name = requested.name
        self._check_known(name)
        if requested.slot in self._departed.get(name, ()):
            raise ConflictError(
                f"volume {name} was moved to another node, which a restored cluster does not know. "
                f"Scale the service to 0, and run `hivewire volume export {name} --from NODE "
                f">FILE` and `hivewire volume restore {name} --node NODE <FILE` with that node. To "
                f"start without that data, run `sudo hivewire volume create {name}` on the task's "
                "node"
            )
        if self._is_lost(name):
            raise self.lost_error(name)

    def lost_error(self, name: str) -> ConflictError:
        """Return the error for a volume whose directory is missing."""
        return ConflictError(
            f"the directory of volume {name} is missing: put {self.data(name)} back or, to start "
            f"without its data, run `sudo hivewire volume create {name}` on the task's node"
        )

    def _use(self, requested: VolumeRequest, held: VolumeRef | None) -> VolumeRef:
        if (
            held is not None
            and requested.name in ("", held.volume)
            and held.volume in self._volumes
        ):
            self._check_known(held.volume)
            return held
        return VolumeRef(requested.target, self._added(requested).name, is_own=not requested.name)

    def _added(self, requested: VolumeRequest) -> Volume:
        self._check_known(requested.name)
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
            trash = self.transit.trash()
            trash.mkdir(mode=0o700, exist_ok=True)
            with suppress(FileNotFoundError):  # it was deleted without hivewire
                (self.directory / name).rename(trash / secrets.token_hex(_NAME_BYTES))
            self._forget_disk(name)
            del self._volumes[name]
            self._expected.discard(name)

    def _load(self) -> None:
        if self.is_loaded:
            return
        with self._loading:
            if not self.is_loaded:
                self._read()
                self.is_loaded = True

    def _read(self) -> None:
        kept, is_damaged = _File([], {}), False
        view = self._view()
        found = view.names()
        # `save` creates them in this order.
        if self._path.exists() or self.transit.usual_trash.exists():
            try:
                kept = read_json(self._path, _File)
            except DamagedFileError:
                kept, is_damaged = _File([], self._uses_of_tasks(found)), True
        noted = {volume.name: volume for volume in kept.volumes}
        found += [name for name in noted.keys() - found if view.impostor(name)]
        self._volumes = {
            name: noted.get(name) or Volume(name, view.created_at(name), is_unknown=is_damaged)
            for name in found
        }
        self._uses = kept.uses
        self._is_damaged = is_damaged
        self._expected = set(kept.expected).union(*map(self._with_data, kept.uses.values()))
        self._departed = kept.departed
        self.disks = kept.disks
        self._impostors = list(filter(is_not_a_directory, [self.docker_root, self.directory]))
        record = self.disks.get(str(self.directory))
        have_all_vanished = bool(noted) and not found
        self._disk_error = find_disk_error(view, record, have_all_vanished=have_all_vanished)

    def _uses_of_tasks(self, volumes: Collection[str]) -> dict[str, list[VolumeRef]]:
        """Rebuild the uses from the tasks' mounts. No volume is then deleted with its task.

        A task whose mounts are lost too may use any of the `volumes`, so it reserves them all.
        """
        uses: dict[str, list[VolumeRef]] = {}
        directory = Path(self._view().path)  # the sources of mounts have no symlinks
        for task in self._path.parent.glob("tasks/*/"):
            try:
                uses[task.name] = [
                    VolumeRef(mount.target, source.parent.name)
                    for mount in read_json(task / "mounts.json", _TaskMounts).mounts
                    if (source := Path(mount.source)) == directory / source.parent.name / "_data"
                ]
            except DamagedFileError:
                uses[task.name] = [VolumeRef("", name) for name in volumes]
        return uses

    @property
    def _are_hidden(self) -> bool:
        """Whether the volumes exist, but their directory does not lead to them."""
        return bool(self._impostors) or self._disk_error is not None

    @property
    def _is_frozen(self) -> bool:
        """Whether the file must stay as it is, until a declaration or the repair of a directory."""
        if self._are_hidden:
            return True
        return self._is_damaged and {it.is_unknown for it in self._volumes.values()} == {True}

    def _check_known(self, name: str) -> None:
        """Refuse a volume whose options are unknown, and any other while the catalog is frozen."""
        if (error := self._disk_error) is not None:
            raise DiskUnavailableError(error.kind, error.disk, str(self.directory))
        volume = self._volumes.get(name)
        impostor = next(iter(self._impostors), None) or (volume and self._view().impostor(name))
        if self._is_frozen or impostor or (volume and volume.is_unknown):
            path = impostor or self._path
            raise ConflictError(
                f"failed to use volume {name or 'on this node'}: {path} was damaged; `sudo "
                "hivewire doctor` on its node shows the remedy"
            )

    def _write(self, volumes: list[Volume]) -> None:
        kept = _File(volumes, self._uses, sorted(self._expected), self._departed, dict(self.disks))
        write_private(self._path, encode_json(kept))

    def save(self) -> None:
        """Write the loaded catalog to disk, and create missing directories."""
        if self._is_frozen:
            return
        self.directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        self.docker_root.chmod(_ROOT_MODE)
        if self._is_damaged and self._path.exists():
            # Its existence lets a crash show that the file was lost.
            self.transit.usual_trash.mkdir(mode=0o700, exist_ok=True)
            remove_tree(self._path.with_name(_DAMAGED_FILE))
            self._path.rename(self._path.with_name(_DAMAGED_FILE))
        view = self._view()
        if record := new_disk_record(view, self.disks.get(str(self.directory)), self._path):
            self.disks = {**self.disks, str(self.directory): record}
        self._write(list(self._volumes.values()))
        self._is_damaged = False
        for trash in (self.transit.usual_trash, self.transit.trash()):
            trash.mkdir(mode=0o700, exist_ok=True)  # impossible later, on a full disk
        for name in self._volumes.keys() - self._expected:
            data = self.data(name)
            if not view.exists(name) and not view.impostor(name):
                data.mkdir(mode=DIRECTORY_MODE, parents=True)
                data.chmod(DIRECTORY_MODE)  # regardless of the umask
                sync_directory(data.parent)  # otherwise a power loss could make it count as lost
                sync_directory(self.directory)
