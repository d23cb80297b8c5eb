"""Acts as the writers of a stack, and checks their data through exports, restores and moves.

Each of `WRITERS` appends to a file in its own volume. All writes are numbered in one sequence, so
an archive shows one moment exactly if it has every write up to its highest number.
"""

import asyncio
import io
from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster.formats.volumes.pause import PAUSE_S
from cluster.formats.volumes.stack_archive import StackDecoder
from cluster.formats.volumes.tar_format import ArchiveReader
from cluster.runtime.base import RunSpec
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import bindings_of
from cluster.volumes.catalog import data_directory
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.random_faults.observations import latest_state, processes
from tests.simulation.simulator.world import World

WRITERS = ("db", "files")
"""The services with data. Each has a volume with its own name."""
WRITE_PERIOD_S = 0.25
_FILE = "writes"

type Contents = dict[str, tuple[int, ...]]
"""The numbers of the writes in the volume of each writer."""


def read_archive(archive: bytes) -> Contents:
    """Return the data in the output of `stack export`, or raise ValueError if it is incomplete."""
    decoder, streams = StackDecoder(), defaultdict[int, bytes](bytes)
    for frame in decoder.feed_untrusted(archive):
        streams[frame.stream.number] += frame.data
    manifest = decoder.finish()
    contents: Contents = {}
    for number, volume in enumerate(manifest.volumes):
        text = b""
        for record, extents in ArchiveReader(io.BytesIO(streams[number])).members_untrusted():
            if record.name == _FILE:
                text = b"".join(data for _, data in extents)
        contents[volume.name.removeprefix(f"{manifest.stack}_")] = tuple(map(int, text.split()))
    return contents


class StackData:
    """The data that one stack must have. A violated invariant fails the simulation."""

    def __init__(self, world: World, name: str, *, starts_empty: bool = True) -> None:
        self.name = name
        self.last_write = 0
        self.restores = 0
        """How many times the tasks have started on the data of an archive."""
        self.permitted: Contents | None = None
        """The data of the archive that a restore may install."""
        self.stopped: set[str] = set()
        """The services that must not start."""
        self._world = world
        self._current: Contents | None = dict.fromkeys(WRITERS, ()) if starts_empty else None
        self._replaced: list[Contents] = []
        self._frozen_at: dict[str, float] = {}
        self._state = Snapshot()

    @contextmanager
    def watched(self) -> Generator[None]:
        """Write and check during the block: periodically, and at each step of any operation."""

        async def keep_writing() -> None:
            while True:
                self._write_all()
                await asyncio.sleep(WRITE_PERIOD_S)

        world = self._world
        writing = world.start(keep_writing())
        world.start_observers.append(self._on_start)
        world.step_observers.insert(0, self._write_all)
        try:
            yield
        finally:
            world.step_observers.remove(self._write_all)
            world.start_observers.remove(self._on_start)
            writing.cancel()

    def hosts(self, service: str) -> list[Machine]:
        return [machine for machine, _ in self._processes(service)]

    def is_writing(self) -> bool:
        return all(map(self.hosts, WRITERS)) and not self._frozen_at

    def check_export(self, exported: Contents, acknowledged: int) -> None:
        """Check an export that has begun when `last_write` was `acknowledged`."""
        assert self._current is not None
        moment = max((number for it in exported.values() for number in it), default=0)
        expected = _until(self._current, moment)
        assert exported == expected, f"the export shows no single moment: {_ends(exported)}"
        is_complete = _until(exported, acknowledged) == _until(self._current, acknowledged)
        assert is_complete, f"the export lacks writes up to {acknowledged}: {_ends(exported)}"

    def check_all_or_none(self) -> bool:
        """Check the bound volumes, and return whether they have data that no task has seen yet."""
        found = self._bound_contents()
        old = self._current or dict.fromkeys(WRITERS, ())
        assert found in (old, self.permitted), f"only some volumes are restored: {_ends(found)}"
        return found != old

    def check_nothing_deleted(self) -> None:
        for writer in WRITERS:
            pattern = f"docker/volumes/{self.name}_{writer}*/_data/{_FILE}"
            machines = self._world.machines.values()
            kept = {_read(path) for it in machines for path in it.config.data_root.glob(pattern)}
            for old in self._replaced:
                assert old[writer] in {*kept, ()}, f"a restore has deleted the data of {writer}"

    def _on_start(self, machine: Machine, task: RunSpec) -> None:
        stack, _, service = task.name.partition(".")[0].partition("_")
        if stack != self.name:
            return
        fail = self._world.fail
        if service in self.stopped:
            fail(f"{task.name} has started, although its service was stopped")
        found = self._bound_contents()
        if service in WRITERS:
            found[service] = _read(self._path(machine, service))
            if len(hosts := self.hosts(service)) > 1:
                fail(f"{self.name}_{service} has two writers: on {hosts}")
        if found == self._current:
            return
        if found != self.permitted:
            fail(f"{task.name} has started on mixed, missing or outdated data: {_ends(found)}")
        elif any(other is not task for _, _, other in self._writers()):
            fail(f"{task.name} has started on restored data beside a writer of the old data")
        else:
            self._replaced += [self._current] if self._current else []
            self._current = found
            self.restores += 1

    def _write_all(self, _step: str = "") -> None:
        now, frozen_at = self._world.loop.now, dict[str, float]()
        self._observe_state()
        for writer, machine, task in self._writers():
            if not machine.runtime.is_frozen(task.task_id):
                self._write(machine, writer)
                continue
            frozen_at[task.task_id] = self._frozen_at.get(task.task_id, now)
            if now - frozen_at[task.task_id] > PAUSE_S:
                self._world.fail(f"{task.name} has been frozen for over {PAUSE_S:g} s")
        self._frozen_at = frozen_at

    def _write(self, machine: Machine, writer: str) -> None:
        path = self._path(machine, writer)
        if self._current is None or _read(path) != self._current[writer]:
            self._world.fail(f"the data of {self.name}_{writer} has changed under its running task")
        elif not machine.disk.is_full:
            self.last_write += 1
            with path.open("ab", buffering=0) as file:
                file.write(b"%d\n" % self.last_write)
                machine.disk.store(file.fileno(), has_metadata=False)
            self._current = self._current | {writer: (*self._current[writer], self.last_write)}

    def _bound_contents(self) -> Contents:
        self._observe_state()
        contents: Contents = dict.fromkeys(WRITERS, ())
        for writer in WRITERS:
            for binding in bindings_of(self._state, f"{self.name}_{writer}"):
                machine = self._world.machines[binding.node_name]
                contents[writer] = _read(self._path(machine, writer))
        return contents

    def _observe_state(self) -> None:
        """Keep the newest state, because the managers that know it may fail."""
        latest = latest_state(self._world.machines.values())
        self._state = max(self._state, latest, key=lambda it: it.index)

    def _writers(self) -> Iterator[tuple[str, Machine, RunSpec]]:
        return ((name, *it) for name in WRITERS for it in self._processes(name))

    def _processes(self, service: str) -> list[tuple[Machine, RunSpec]]:
        return processes(self._world.machines.values(), f"{self.name}_{service}")

    def _path(self, machine: Machine, writer: str) -> Path:
        return data_directory(machine.config.data_root, f"{self.name}_{writer}") / _FILE


def _read(path: Path) -> tuple[int, ...]:
    return tuple(map(int, path.read_bytes().split())) if path.exists() else ()


def _until(contents: Contents, last: int) -> Contents:
    return {name: tuple(it for it in writes if it <= last) for name, writes in contents.items()}


def _ends(contents: Contents) -> str:
    return ", ".join(f"{name} ends with {list(it[-3:])}" for name, it in contents.items())
