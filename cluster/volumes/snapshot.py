"""The helper process that copies a volume or host path while tasks write to it.

It is confined to the source, which it mounts read-only. Its first line of input is the manifest,
without the size. Each further line is a `Command`. It answers each line on standard output, with
frames of a length and that many bytes, of which the last is empty. The first answer is the complete
manifest, and `reads_all_files`.

Invariant: if `CAPTURE` succeeds, the archive that `END` completes has the files as they were when
that command began, because no entry changed between then and the moment at which it was read.

A change sets a file's ctime, which no program can set back, with two exceptions:

- A write through a shared mapping sets it only if the page was clean. On ext4, XFS and Btrfs,
  syncfs(2) cleans all pages. Elsewhere, as on tmpfs, no file is ever settled.
- A write sets it when it starts. Reading waits for a buffered write, which holds the inode's lock,
  but not for one with O_DIRECT.

A file is therefore settled only if its ctime precedes the latest syncfs(2) by `SETTLE_S`.
Source: inode(7), mmap(2); `docs/design/volumes.md`.
"""
# ruff: noqa: PTH112, PTH123

import hashlib
import json
import os
import struct
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum, auto
from itertools import chain
from typing import assert_never

from cluster.formats.volumes.tar_format import SINGLE_FILE, SINGLE_PASS_FORMAT, ArchiveWriter
from cluster.linux import syscalls
from cluster.linux.allowed_calls import file_filter
from cluster.linux.confinement import CAP_SYS_ADMIN, FILE_CAPABILITIES, confine, image_root
from cluster.linux.mount_table import mount_of, read_mounts
from cluster.linux.pipes import widen_pipe
from cluster.volumes.mirror import TICK_NS_MAX, Mirror
from cluster.volumes.source_tree import estimate_size_bytes

CAPTURE_BYTES_MAX = 128 * 1024**2
"""The limit on the changes that are held in memory, so that no writer waits for a link."""
MEMORY_BYTES_MAX = 4 * 1024**3
SETTLE_S = 60
"""Exceeds the duration of a direct write, for which Linux allows a disk 30 s."""
FRAME = struct.Struct(">I")
FRAME_BYTES_MIN = 256 * 1024
_TICK_S = 0.011
"""Exceeds the period of the coarse clock from which the kernel takes timestamps."""
_CAPTURE_NS_MAX = 3600 * 10**9
"""A ctime that is further ahead was set before the clock was put back."""
_CLEANING_FILE_SYSTEMS = frozenset({"ext4", "xfs", "btrfs"})
_PATH_CHARS_MAX = 200


class Role(StrEnum):
    """The purpose of a copy."""

    EXPORT = auto()
    LIVE = auto()
    """An export of one pass, which shows no single moment."""
    MOVE = auto()
    """The source of a move, which keeps access times."""
    STAGED = auto()
    """The target of a move, which is read only for `DIGEST`."""


class Command(StrEnum):
    """A line of the helper's input."""

    PASS = auto()
    """Send the next part of the archive: all files the first time, and then their changes."""
    CAPTURE = auto()
    """Read the changes into memory, while the writers are frozen. Answers with an `Outcome`."""
    CAPTURE_TWICE = auto()
    """Like `CAPTURE`, and then check the contents again, because nothing is frozen."""
    END = auto()
    """Send the rest of the archive."""
    DIGEST = auto()
    """Read the changes without sending them, and answer with the hash of all files."""


class Outcome(StrEnum):
    """The result of a capture."""

    CAPTURED = auto()
    TOO_LARGE = auto()
    CHANGED = auto()


def main(source: str, role: str, seed: str) -> None:
    """Answer the commands for a directory or a regular file, until the input ends."""
    hashlib.sha256()  # OpenSSL may read files on first use
    cleans_pages = mount_of(os.path.realpath(source), read_mounts()).kind in _CLEANING_FILE_SYSTEMS
    widen_pipe(1)
    is_file = not os.path.isdir(source)
    if is_file:
        source = _directory_with(source)
    # Without CAP_SYS_ADMIN, it would not see `trusted.*` attributes, and lose them silently.
    confine(
        image_root(source, is_read_only=True),
        FILE_CAPABILITIES | CAP_SYS_ADMIN,
        seccomp=file_filter(),
        memory_bytes=MEMORY_BYTES_MAX,
    )
    try:
        manifest = json.loads(sys.stdin.buffer.readline().decode())
        manifest |= {"size_bytes": estimate_size_bytes(), "is_file": is_file}
        session = _Session(Role(role), manifest, int(seed), cleans_pages=cleans_pages)
        _answer([json.dumps(manifest | {"reads_all_files": not cleans_pages}).encode()])
        for line in sys.stdin.buffer:
            _answer(session.run(Command(line.decode().strip())))
    except MemoryError:
        sys.exit(f"too many files: their list exceeds {MEMORY_BYTES_MAX // 1024**3} GiB of memory")


def _directory_with(path: str) -> str:
    """Return a private directory that contains only a mount of a regular file."""
    if not os.path.isfile(path):  # noqa: PTH113
        sys.exit(f"{path} is neither a directory nor a regular file")
    syscalls.unshare(syscalls.CLONE_NEWNS)
    syscalls.mount("none", "/", "", syscalls.MS_REC | syscalls.MS_PRIVATE)
    file = syscalls.copy_mount(path)
    directory = "/dev"  # exists on every host, and the helper does not use it
    syscalls.mount("tmpfs", directory, "tmpfs", 0, "mode=700")
    target = f"{directory}/{SINGLE_FILE}"
    open(target, "xb").close()
    syscalls.attach_mount(file, target)
    flags = syscalls.MS_RDONLY | syscalls.MS_NODEV | syscalls.MS_NOEXEC | syscalls.MS_NOSUID
    syscalls.mount("none", target, "", syscalls.MS_REMOUNT | syscalls.MS_BIND | flags)
    os.utime(directory, (0, 0))
    return directory


def _answer(pieces: Iterable[bytes]) -> None:
    output = sys.stdout.buffer
    batch: list[bytes] = []
    size_bytes = 0
    for piece in pieces:
        batch.append(piece)
        size_bytes += len(piece)
        if size_bytes >= FRAME_BYTES_MIN:
            output.writelines((FRAME.pack(size_bytes), *batch))
            batch.clear()
            size_bytes = 0
    output.writelines((FRAME.pack(size_bytes), *batch, FRAME.pack(0) if size_bytes else b""))
    output.flush()


class _Session:
    """One archive in progress."""

    def __init__(
        self, role: Role, manifest: Mapping[str, object], seed: int, *, cleans_pages: bool
    ) -> None:
        is_staged = role is Role.STAGED
        self._role = role
        self._is_file = manifest["is_file"]
        self._can_settle = cleans_pages and role is not Role.LIVE
        # The unpacker makes no direct writes.
        self._settle_ns = TICK_NS_MAX if is_staged else SETTLE_S * 10**9
        self._settled_ns = 0
        keeps_atime = role is Role.MOVE or manifest["format"] == SINGLE_PASS_FORMAT
        self._mirror = Mirror(seed, keeps_atime=keeps_atime, only_verifies=is_staged)
        self._writer = ArchiveWriter(json.dumps(manifest).encode())
        self._has_started = False
        self._held: deque[bytes] = deque()
        """The members that were read, but not sent."""
        self._interrupted: Iterator[bytes] = iter(())
        """The rest of a pass that did not fit into memory."""
        self._is_complete = False

    def run(self, command: Command) -> Iterator[bytes]:
        """Yield the answer to a command."""
        match command:
            case Command.PASS:
                self._sync()
                yield from self._send(chain(self._interrupted, self._changes()))
                self._interrupted = iter(())
                self._is_complete = self._role is Role.LIVE
            case Command.CAPTURE | Command.CAPTURE_TWICE:
                outcome = self._capture(is_repeated=command is Command.CAPTURE_TWICE)
                self._is_complete = outcome is Outcome.CAPTURED
                path = (self._mirror.moving_path or "")[:_PATH_CHARS_MAX]
                yield json.dumps({"outcome": outcome, "path": ascii(path)[1:-1]}).encode()
            case Command.END:
                if not self._is_complete:
                    raise ValueError("the last changes were not captured")
                yield from self._send(())
                yield self._writer.end()
            case Command.DIGEST:
                if self._role is Role.STAGED:
                    self._sync()
                self._is_complete = False
                deque(chain(self._interrupted, self._changes()), maxlen=0)
                yield json.dumps(self._mirror.digest()).encode()
            case _:
                assert_never(command)

    def _changes(self, watched: range = range(0)) -> Iterator[bytes]:
        return self._mirror.changes(self._settled_ns, watched)

    def _sync(self) -> None:
        """Let more files settle. This delays the whole file system, so it is not done often."""
        settled_ns = time.time_ns() - self._settle_ns
        if not self._can_settle or abs(settled_ns - self._settled_ns) < self._settle_ns:
            return
        if self._is_file:  # the root is on another file system
            with open(f"/{SINGLE_FILE}", "rb") as file:
                os.fdatasync(file)
        else:
            syscalls.sync_file_system("/")
        self._settled_ns = settled_ns

    def _send(self, members: Iterable[bytes]) -> Iterator[bytes]:
        if not self._has_started:
            self._has_started = True
            yield self._writer.start()
        while self._held:
            yield self._writer.add(self._held.popleft())
        yield from map(self._writer.add, members)

    def _capture(self, *, is_repeated: bool) -> Outcome:
        now_ns = time.time_ns()
        watched = range(now_ns, now_ns + _CAPTURE_NS_MAX)
        time.sleep(_TICK_S)
        if not self._hold(watched):
            return Outcome.TOO_LARGE
        count = len(self._held)
        if is_repeated and self._mirror.moving_path is None:
            self._hold(watched)
        is_still = self._mirror.moving_path is None and len(self._held) == count
        return Outcome.CAPTURED if is_still else Outcome.CHANGED

    def _hold(self, watched: range) -> bool:
        """Read a pass into memory, and return whether it fits."""
        size_bytes = sum(map(len, self._held))
        self._interrupted = chain(self._interrupted, self._changes(watched))
        for piece in self._interrupted:
            self._held.append(piece)
            size_bytes += len(piece)
            if size_bytes > CAPTURE_BYTES_MAX:
                return False
        return True
