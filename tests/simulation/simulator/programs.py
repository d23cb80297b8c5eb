"""Stands in for the programs that a daemon starts.

Only the helpers that copy volumes exist (`cluster.volumes.snapshot` and `cluster.volumes.archive`),
because the real ones need namespaces. They use the real format, but copy only the regular files at
the top of a volume, and send a changed file whole.
"""

import asyncio
import errno
import hashlib
import io
import json
import os
import stat
from collections.abc import Callable
from pathlib import Path

from cluster.formats.volumes.record import Action, Record
from cluster.formats.volumes.tar_format import (
    ArchiveReader,
    ArchiveWriter,
    ChangeEncoder,
    encode_member,
)
from cluster.volumes.snapshot import FRAME, Command, Outcome
from tests.simulation.simulator.system.disk import BLOCK_BYTES, DISK

RUN_S = 0.2
COMMAND_S = 0.02

type NoteStep = Callable[[str], None]


async def start_program(note_step: NoteStep, *command: str, **_: object) -> _Helper:
    """See `asyncio.create_subprocess_exec`."""
    for module, kind in (("archive", _Unpacker), ("snapshot", _Snapshot)):
        if any(f"cluster.volumes.{module} " in it for it in command):
            return kind(Path(command[command.index("-c") + 3]), note_step)
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), command[0])


class _Helper:
    """An `asyncio.subprocess.Process`."""

    def __init__(self, directory: Path, note_step: NoteStep) -> None:
        self.stdin = self
        self.stdout = asyncio.StreamReader()
        self.stderr = asyncio.StreamReader()
        self.returncode: int | None = None
        self._directory = directory
        self._note_step = note_step
        self._exited = asyncio.Event()

    async def drain(self) -> None:
        pass

    def kill(self) -> None:
        if self.returncode is None:
            self._exit(-9)

    async def wait(self) -> None:
        await self._exited.wait()

    async def communicate(self) -> tuple[bytes, bytes]:
        return await self.stdout.read(), await self.stderr.read()

    def _schedule(self, delay_s: float, step, *arguments: object) -> None:
        def run() -> None:
            try:
                if self.returncode is None:
                    step(*arguments)
            except (OSError, ValueError) as error:
                self.stderr.feed_data(str(error).encode())
                self._exit(1)

        asyncio.get_running_loop().call_later(delay_s, run)

    def _exit(self, code: int) -> None:
        self.returncode = code
        self.stdout.feed_eof()
        self.stderr.feed_eof()
        self._exited.set()


class _Unpacker(_Helper):
    """Runs once its input is complete."""

    _input = b""

    def write(self, data: bytes) -> None:
        self._input += data

    def close(self) -> None:
        self._schedule(RUN_S, self._unpack)

    def _unpack(self) -> None:
        disk = DISK.get()
        assert disk is not None
        disk.allocate()
        reader = ArchiveReader(io.BytesIO(self._input))
        for record, extents in reader.members_untrusted():
            path = self._directory / record.name
            if record.action is Action.DELETE:
                path.unlink()
            elif record.has_data:
                path.write_text(b"".join(data for _, data in extents).decode())
        disk.sync_all()
        self.stdout.feed_data(json.dumps({"labels": reader.labels, "is_file": False}).encode())
        self._exit(0)
        self._note_step("archive unpacked")


class _Snapshot(_Helper):
    """Answers one line after another."""

    def __init__(self, directory: Path, note_step: NoteStep) -> None:
        super().__init__(directory, note_step)
        self._writer: ArchiveWriter | None = None
        self._encoder = ChangeEncoder()
        self._known: dict[str, bytes] | None = None
        self._held = b""

    def write(self, line: bytes) -> None:
        self._schedule(COMMAND_S, self._reply, line.decode().strip())

    def _reply(self, line: str) -> None:
        command = "open" if self._writer is None else line
        answer = self._answer(line)
        self.stdout.feed_data(FRAME.pack(len(answer)) + answer + (FRAME.pack(0) if answer else b""))
        self._note_step(f"snapshot command done: {command}")

    def _answer(self, line: str) -> bytes:
        if self._writer is None:
            found = {"size_bytes": BLOCK_BYTES * len(self._files()), "is_file": False}
            manifest = json.dumps(json.loads(line) | found).encode()
            self._writer = ArchiveWriter(manifest)
            self._held = self._writer.start()
            return manifest
        command = Command(line)
        if command is Command.DIGEST:
            return json.dumps(hashlib.sha256(repr(self._files()).encode()).hexdigest()).encode()
        self._held += self._writer.end() if command is Command.END else self._changes()
        if command in (Command.PASS, Command.END):
            answer, self._held = self._held, b""
            return answer
        return json.dumps({"outcome": Outcome.CAPTURED, "path": ""}).encode()

    def _files(self) -> dict[str, bytes]:
        return {it.name: it.read_text().encode() for it in sorted(self._directory.iterdir())}

    def _changes(self) -> bytes:
        files, known = self._files(), self._known or {}
        if files == self._known:
            return b""
        self._known = files
        members = [*encode_member("/", Record("", stat.S_IFDIR | 0o755, 0, 0, 0, 0, {}))]
        members += (self._encoder.delete(f"/{name}") for name in known if name not in files)
        for name, data in files.items():
            if known.get(name) != data:
                record = Record(name, stat.S_IFREG | 0o644, 0, 0, 0, 0, {}, len(data))
                members += encode_member(f"/{name}", record, [(0, len(data))], [data])
        return self._writer.add(b"".join(members))
