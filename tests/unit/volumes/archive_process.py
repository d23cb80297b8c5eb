"""Runs the programs that copy volumes."""

import json
import os
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Self

from cluster.volumes.snapshot import FRAME
from tests.unit.prepared_helpers import prepared
from tests.unit.volumes.exports import MANIFEST

ROOTLESS = ("unshare", "--user", "--map-root-user")


class Snapshot:
    """A running `cluster.volumes.snapshot`. Its methods raise EOFError if it has failed."""

    def __init__(
        self, source: Path, role: str = "export", prefix: tuple[str, ...] = (), setup: str = ""
    ) -> None:
        command = prepared(setup, "cluster.volumes.snapshot", str(source), role, "7")
        pipe = subprocess.PIPE
        self.process = subprocess.Popen([*prefix, *command], stdin=pipe, stdout=pipe, stderr=pipe)
        self.archive = bytearray()
        self._is_started = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()

    def next_pass(self, *, is_paused: bool = False) -> int:
        """Return the size of a pass. If it `is_paused`, only read its start, until `resume`."""
        self.send("pass")
        if is_paused:
            self.archive += self._frame()
            return 0
        return self.resume()

    def resume(self) -> int:
        self.archive += (data := self._answer())
        return len(data)

    def capture(self, command: str = "capture") -> str:
        return self.ask(command)["outcome"]

    def end(self) -> bytes:
        self.send("end")
        self.resume()
        return bytes(self.archive)

    def ask(self, command: str):
        self.send(command)
        return self.result()

    def result(self):
        return json.loads(self._answer())

    def send(self, line: str) -> None:
        if not self._is_started:
            self._is_started = True
            self.ask(json.dumps(json.loads(MANIFEST) | {"format": 2}))
        with suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), f"{line}\n".encode())

    def _answer(self) -> bytes:
        return b"".join(iter(self._frame, b""))

    def _frame(self) -> bytes:
        if not (head := self.process.stdout.read(FRAME.size)):
            raise EOFError(self.process.stderr.read())
        return self.process.stdout.read(FRAME.unpack(head)[0])


def helper(
    verb: str, directory: Path, stdin: bytes = b"", prefix: tuple[str, ...] = (), *, setup: str = ""
) -> subprocess.CompletedProcess[bytes]:
    """Run `restore`, `export`, `export-live` or `digest` from start to end."""
    if not directory.exists():
        directory.mkdir()
    if verb == "restore":
        command = prepared(setup, "cluster.volumes.archive", str(directory))
        return subprocess.run([*prefix, *command], input=stdin, capture_output=True, check=False)
    role = {"export": "export", "export-live": "live", "digest": "staged"}[verb]
    with Snapshot(directory, role, prefix, setup) as snapshot:
        try:
            if verb == "digest":
                return subprocess.CompletedProcess(verb, 0, snapshot.ask(verb).encode(), b"")
            snapshot.next_pass()
            if verb == "export":
                snapshot.capture()
            return subprocess.CompletedProcess(verb, 0, snapshot.end(), b"")
        except EOFError as error:
            return subprocess.CompletedProcess(verb, 1, bytes(snapshot.archive), error.args[0])


def describe(root: Path) -> dict[Path, object]:
    """Return all that a copy preserves, which excludes sockets."""
    first_paths: dict[int, Path] = {}

    def details(path: Path) -> object:
        it = path.lstat()
        first = first_paths.setdefault(it.st_ino, path.relative_to(root))
        metadata = (it.st_mode, it.st_uid, it.st_gid, it.st_mtime_ns, it.st_nlink, first)
        if path.is_symlink():
            return metadata, path.readlink()
        attributes = {key: os.getxattr(path, key) for key in os.listxattr(path)}
        return metadata, attributes, path.is_file() and hash(path.read_bytes())

    paths = (it for it in (root, *sorted(root.rglob("*"))) if not it.is_socket())
    return {path.relative_to(root): details(path) for path in paths}


def extracted(archive: bytes, directory: Path) -> Path:
    """Return the volume that GNU tar extracts from an archive."""
    directory.mkdir()
    command = ("tar", "-xp", "--xattrs", "--xattrs-include=*", "-C", directory)
    subprocess.run(command, input=archive, check=True, capture_output=True)
    return directory / "data"
