"""Remembers what a copy of a volume contains, and encodes the changes that bring it up to date.

Runs in a helper that is confined to the volume. The mirror has each entry's metadata, and a hash of
each block of each file. A pass compares the volume with it, and yields the difference.

Invariants: whatever tasks do meanwhile, the mirror describes exactly the tree that results from
unpacking all members so far. So after a pass during which nothing changed, that tree equals the
volume. A pass skips a file only if it is *settled*: it cannot have changed without a new ctime.

Example: a task renames `a` to `b` and changes one block. The pass finds a known inode at `b`, and
yields a hard link from `b` to `a`, a patch of `b`, and at its end the deletion of `a`. If `b` is
instead a new file that reuses the inode number, the patch is just larger.
"""

import contextlib
import os
import stat
import time
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from xxhash import xxh3_128, xxh3_128_digest

from cluster.formats.volumes.record import Record
from cluster.formats.volumes.tar_format import ChangeEncoder, encode_member
from cluster.linux.file_tree import Entry
from cluster.volumes.source_tree import (
    CHUNK_BYTES,
    OPEN_FLAGS,
    REPLACED,
    Chunk,
    entries,
    find_spans,
    read_chunks,
    read_record,
)

BLOCK_BYTES = 16 * 1024
"""The unit in which changes are found and sent."""
SMALL_BYTES_MAX = 64 * 1024
"""A file of up to this size is sent whole when it changes, which plain tar can apply."""
TICK_NS_MAX = 2 * 10**9
"""The coarsest resolution of timestamps. Two changes within one tick may have the same ctime."""
_HASH_BYTES = 16
_TYPE = 0xFFFF
"""The bits of an inode's identity that hold its type."""
_ZEROS = bytes(BLOCK_BYTES)
_HASH_OF_ZEROS = bytes(_HASH_BYTES)
"""Stands for zeros of any length, so that they equal a hole."""


@dataclass(slots=True, eq=False)
class _File:
    """An inode of the copy that is not a directory."""

    source: int
    """Identifies the inode in the volume."""
    metadata: bytes = b""
    """The hash of its record."""
    hashes: dict[int, bytes] = field(default_factory=dict)
    """The concatenated hashes of each chunk's blocks, by offset. A missing block has zeros."""
    ctime_ns: int = 0
    size_bytes: int = 0
    is_settled: bool = False
    is_aged: bool = False
    """Whether its ctime was a tick old when it was read, so that its metadata is settled."""
    read_in: int = 0
    """The number of the latest pass that has read it."""
    paths: dict[str, None] | None = None
    """Its paths in the copy, as an ordered set, if it is listed in `Mirror._linkable`."""

    def has_stamp(self, status: os.stat_result) -> bool:
        """Compare the ctime, which a write sets at its start, and the size, which it sets later."""
        return self.ctime_ns == status.st_ctime_ns and self.size_bytes == status.st_size


@dataclass(slots=True, eq=False)
class _Directory:
    """A directory of the copy. The path of the root is empty."""

    parent: _Directory | None
    path: str
    record: Record
    children: dict[str, _File | _Directory] = field(default_factory=dict)


class Mirror:
    """The state of one copy of the root directory.

    Args:
        seed: For the hashes. It is random, so that no stored content can be made to hide a change.
        keeps_atime: Whether members have access times.
        only_verifies: Whether only `digest` is needed. New regular files are then read from the
            disk instead of the cache, and yield no members.
    """

    def __init__(
        self, seed: int, *, keeps_atime: bool = False, only_verifies: bool = False
    ) -> None:
        self._seed = seed
        self._keeps_atime = keeps_atime
        self._only_verifies = only_verifies
        self._encoder = ChangeEncoder()
        self._root: _Directory | None = None
        self._linkable: dict[int, _File] = {}
        """The files that are large or have hard links, by their source."""
        self._entered: list[_Directory] = []
        """The directories that the reader of the archive is in."""
        self._pass = 0
        self._settled_ns = 0
        self._aged_ns = 0
        self._watched = range(0)
        self.moving_path: str | None = None
        """An entry that has changed during the latest pass, if that was watched."""

    def changes(self, settled_ns: int = 0, watched: range = range(0)) -> Iterator[bytes]:
        """Yield the members of the next pass. The previous one must have been consumed.

        Args:
            settled_ns: From now on, a file with an earlier ctime cannot change and keep it.
            watched: The ctimes that prove a change during this pass, and set `moving_path`.
        """
        self._pass += 1
        self._settled_ns = settled_ns
        self._aged_ns = time.time_ns() - TICK_NS_MAX
        self._watched = watched
        self.moving_path = None
        self._entered = []
        unseen: dict[_Directory, set[str]] = {}
        yield from self._walk(unseen)
        # Deletions come last, so that a renamed file can still be linked to its old path.
        for directory, names in unseen.items():
            for name in sorted(names):
                yield from self._delete(directory, name)

    def _walk(self, unseen: dict[_Directory, set[str]]) -> Iterator[bytes]:
        """Visit all entries, and leave the copy's other names in `unseen`."""
        parents: list[_Directory] = []
        for entry in entries(self._watch_skipped):
            if entry.depth > len(parents):  # in a directory that vanished
                continue
            if entry.is_leaving:
                self._watch_directory(entry, parents[entry.depth :])
                continue
            del parents[entry.depth :]
            parent = parents[-1] if parents else None
            try:
                if stat.S_ISDIR(entry.status.st_mode):
                    directory = yield from self._visit_directory(parent, entry)
                    parents.append(directory)
                    if directory.children:
                        unseen[directory] = set(directory.children)
                elif parent:
                    yield from self._visit_file(parent, entry)
            except _VanishedError:
                self._watch_skipped(f"{parent.path if parent else ''}/{entry.name}")
                continue
            if parent in unseen:
                unseen[parent].discard(entry.name)

    def digest(self) -> str:
        """Return a hash of the copy, without access times and regardless of where holes are."""
        digest = xxh3_128(seed=self._seed)
        first_paths: dict[_File, str] = {}
        pending = [self._root] if self._root else []
        while pending:
            directory = pending.pop()
            digest.update(ascii((directory.path, self._metadata(directory.record))).encode())
            for name, child in sorted(directory.children.items()):
                if isinstance(child, _Directory):
                    pending.append(child)
                    continue
                path = f"{directory.path}/{name}"
                first = first_paths.setdefault(child, path) if child.paths else path
                hashes = sorted(child.hashes.items())
                digest.update(ascii((path, first, child.metadata, hashes)).encode())
        return digest.hexdigest()

    def _visit_directory(
        self, parent: _Directory | None, entry: Entry
    ) -> Generator[bytes, None, _Directory]:
        record = self._record(entry)
        known = parent.children.get(entry.name) if parent else self._root
        if isinstance(known, _Directory):
            if self._metadata(known.record) != self._metadata(record):
                known.record = record
                yield from self._enter(known)
            return known
        directory = _Directory(parent, f"{parent.path}/{entry.name}" if parent else "", record)
        if parent is None:
            self._root = directory
        else:
            yield from self._delete(parent, entry.name)
            parent.children[entry.name] = directory
        yield from self._enter(directory)
        return directory

    def _visit_file(self, parent: _Directory, entry: Entry) -> Iterator[bytes]:
        old = parent.children.get(entry.name)
        if isinstance(old, _Directory):
            yield from self._delete(parent, entry.name)
        elif old and self._find(parent, entry) is old and self._is_unchanged(old, entry):
            return
        if not stat.S_ISREG(entry.status.st_mode):
            yield from self._update(parent, entry, None)
            self._watch(parent, entry.name, entry.status)
            return
        try:
            file = os.open(entry.name, OPEN_FLAGS, dir_fd=entry.parent)
        except OSError as error:
            raise _vanished_or(error) from None
        try:
            status = os.fstat(file)  # a task may have replaced the file
            if not stat.S_ISREG(status.st_mode):
                raise _VanishedError
            yield from self._update(parent, Entry(entry.parent, entry.name, status, 0), file)
            if self._watched:
                self._watch(parent, entry.name, os.fstat(file))
        finally:
            os.close(file)

    def _find(self, parent: _Directory, entry: Entry) -> _File | None:
        """Return the file of the copy that has an entry's inode as its source."""
        source = _source(entry.status)
        known = self._linkable.get(source) or parent.children.get(entry.name)
        return known if isinstance(known, _File) and known.source == source else None

    def _is_current(self, known: _File, status: os.stat_result) -> bool:
        return known.has_stamp(status) and (known.is_settled or known.read_in == self._pass)

    def _is_unchanged(self, known: _File, entry: Entry) -> bool:
        """Return whether a quick check shows no change. This shortens a pause for small files."""
        if self._is_current(known, entry.status):
            return True
        can_settle = known.ctime_ns < self._settled_ns  # that takes a full reading
        is_small = known.size_bytes <= SMALL_BYTES_MAX and stat.S_ISREG(entry.status.st_mode)
        if can_settle or not (is_small and known.is_aged and known.has_stamp(entry.status)):
            return False
        try:
            file = os.open(entry.name, OPEN_FLAGS, dir_fd=entry.parent)
            try:
                content = os.pread(file, known.size_bytes, 0)
            finally:
                os.close(file)
        except OSError:  # the full reading tells whether it has vanished
            return False
        return self._hashes(content) == known.hashes.get(0, b"")

    def _update(self, parent: _Directory, entry: Entry, file: int | None) -> Iterator[bytes]:
        """Bring one path up to date. `file` is the descriptor of a regular file."""
        record, status = self._record(entry, file), entry.status
        known = self._find(parent, entry)
        if known and self._is_current(known, status):
            yield from self._link(parent, record, known)
            return
        if self._pass == 1:  # it may be the only pass, so it must have no patches
            known = None
        is_large = known and min(known.size_bytes, record.size_bytes) > SMALL_BYTES_MAX
        if known and is_large and file is not None:
            yield from self._link(parent, record, known)
            yield from self._patch(parent, record, known, file)
        elif known and self._is_equal(known, record, file):
            yield from self._link(parent, record, known)
        else:
            known = _File(_source(status), self._metadata(record))
            yield from self._send(parent, record, known, file)
        known.ctime_ns = status.st_ctime_ns
        known.size_bytes = status.st_size
        known.is_settled = status.st_ctime_ns < self._settled_ns
        known.is_aged = status.st_ctime_ns < self._aged_ns
        known.read_in = self._pass
        is_shared = status.st_nlink > 1 or known.source in self._linkable
        if is_shared or record.size_bytes > SMALL_BYTES_MAX:
            known.paths = known.paths or {f"{parent.path}/{record.name}": None}
            self._linkable[known.source] = known

    def _is_equal(self, known: _File, record: Record, file: int | None) -> bool:
        if known.metadata != self._metadata(record):
            return False
        hashes = ((it.offset, self._hashes(it.content)) for it in _chunks(file, record.size_bytes))
        return known.hashes == {offset: it for offset, it in hashes if it}

    def _send(
        self, parent: _Directory, record: Record, new: _File, file: int | None
    ) -> Iterator[bytes]:
        def data(chunks: Iterator[Chunk]) -> Iterator[bytes]:
            for offset, content, pieces in chunks:
                if hashes := self._hashes(content):
                    new.hashes[offset] = hashes
                yield from pieces

        path = f"{parent.path}/{record.name}"
        old = parent.children.get(record.name)
        # Some programs extract a member into the existing file, and thus into its other links.
        is_plain = isinstance(old, _File) and not old.paths and stat.S_ISREG(old.source & _TYPE)
        if old and (not is_plain or file is None):
            yield from self._delete(parent, record.name)
        yield from self._enter(parent)
        parent.children[record.name] = new
        if file is None:
            yield from encode_member(path, record)
            return
        if self._only_verifies:
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        spans = find_spans(file, record.size_bytes)
        chunks = read_chunks(file, spans, record.size_bytes)
        if self._only_verifies:
            deque(data(chunks), maxlen=0)
        else:
            yield from encode_member(path, record, spans, data(chunks))

    def _link(self, parent: _Directory, record: Record, known: _File) -> Iterator[bytes]:
        """Make the record's name refer to `known`, unless it already does."""
        if known.paths is None or parent.children.get(record.name) is known:
            return
        yield from self._delete(parent, record.name)
        yield from self._enter(parent)
        path = f"{parent.path}/{record.name}"
        yield from encode_member(path, record._replace(hard_link=next(iter(known.paths))))
        parent.children[record.name] = known
        known.paths[path] = None

    def _patch(
        self, parent: _Directory, record: Record, known: _File, file: int
    ) -> Iterator[bytes]:
        path = f"{parent.path}/{record.name}"
        metadata = self._metadata(record)
        for offset, data in self._changed_blocks(known, file, record.size_bytes):
            yield from self._enter(parent)
            yield self._encoder.patch(path, record, offset, data)
            known.metadata = metadata
        if known.metadata != metadata:
            yield from self._enter(parent)
            yield self._encoder.patch(path, record, 0, b"")
            known.metadata = metadata

    def _changed_blocks(
        self, known: _File, file: int, size_bytes: int
    ) -> Iterator[tuple[int, bytes]]:
        """Yield the offset and data of each run of changed blocks, and update the hashes."""
        before, known.hashes = known.hashes, {}
        for offset, content, _ in _chunks(file, size_bytes):
            old, new = before.pop(offset, b""), self._hashes(content)
            if new:
                known.hashes[offset] = new
            if new != old:
                yield from _differences(offset, content, old, new)
        for offset, old in before.items():  # now holes, or beyond the end
            content = bytes(max(0, min(CHUNK_BYTES, size_bytes - offset)))
            yield from _differences(offset, content, old, b"")

    def _delete(self, parent: _Directory, name: str) -> Iterator[bytes]:
        """Delete an entry of the copy, if it exists."""
        if name not in parent.children:
            return
        yield from self._enter(parent)
        yield self._encoder.delete(f"{parent.path}/{name}")
        pending = [(f"{parent.path}/{name}", parent.children.pop(name))]
        while pending:
            path, node = pending.pop()
            if isinstance(node, _Directory):
                pending += ((f"{path}/{key}", child) for key, child in node.children.items())
            elif node.paths:
                del node.paths[path]
                if not node.paths and self._linkable.get(node.source) is node:
                    del self._linkable[node.source]

    def _enter(self, directory: _Directory) -> Iterator[bytes]:
        """Yield the members that lead the reader from its current directory to this one."""
        if self._entered and self._entered[-1] is directory:
            return
        chain = [directory]
        while parent := chain[-1].parent:
            chain.append(parent)
        chain.reverse()
        for depth, step in enumerate(chain):
            if self._entered[depth : depth + 1] != [step]:
                yield from encode_member(step.path or "/", step.record)
        self._entered = chain

    def _record(self, entry: Entry, file: int | None = None) -> Record:
        try:
            return read_record(entry, file, has_atime=self._keeps_atime)
        except OSError as error:
            raise _vanished_or(error) from None

    def _metadata(self, record: Record) -> bytes:
        _, mode, uid, gid, _, mtime_ns, attributes, size_bytes, symlink, *_ = record
        fields = (mode, uid, gid, mtime_ns, attributes, size_bytes, symlink)
        return xxh3_128_digest(ascii(fields).encode(), self._seed)

    def _hashes(self, content: bytes) -> bytes:
        """Return the hashes of a chunk's blocks, without those of the zeros at its end."""
        if len(content) <= BLOCK_BYTES:  # only faster
            return b"" if _ZEROS.startswith(content) else xxh3_128_digest(content, self._seed)
        view = memoryview(content)
        blocks = [view[at : at + BLOCK_BYTES] for at in range(0, len(content), BLOCK_BYTES)]
        while blocks and _ZEROS.startswith(blocks[-1]):
            blocks.pop()
        hashes = [
            _HASH_OF_ZEROS if _ZEROS.startswith(block) else xxh3_128_digest(block, self._seed)
            for block in blocks
        ]
        return b"".join(hashes)

    def _watch_directory(self, entry: Entry, visited: Sequence[_Directory]) -> None:
        """Check a directory after its contents: an entry that has vanished shows only here."""
        if self._watched and visited:
            with contextlib.suppress(FileNotFoundError):  # its parent shows that
                self._watch(visited[0], "", os.lstat(entry.name, dir_fd=entry.parent))

    def _watch_skipped(self, path: str) -> None:
        """Count a skipped entry as a change: an error such as ESTALE can persist without one."""
        if self._watched:
            self.moving_path = self.moving_path or path

    def _watch(self, parent: _Directory, name: str, status: os.stat_result) -> None:
        # The traffic of a FIFO sets its ctime, and is not stored.
        if status.st_ctime_ns in self._watched and not stat.S_ISFIFO(status.st_mode):
            self.moving_path = self.moving_path or f"{parent.path}/{name}"


class _VanishedError(Exception):
    """A task has removed or replaced the entry that is being visited, before any of it was sent."""


def _vanished_or(error: OSError) -> Exception:
    return _VanishedError() if error.errno in REPLACED else error


def _source(status: os.stat_result) -> int:
    """Return an inode's identity. Its number alone is unique only for a device and a time."""
    return status.st_dev << 80 | status.st_ino << 16 | stat.S_IFMT(status.st_mode)


def _chunks(file: int | None, size_bytes: int) -> Iterator[Chunk]:
    if file is None:
        return iter(())
    return read_chunks(file, find_spans(file, size_bytes), size_bytes)


def _differences(
    offset: int, content: bytes, old: bytes, new: bytes
) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and data of each run of blocks in a chunk whose hashes differ."""
    starts = range(0, len(content), BLOCK_BYTES)
    old, new = (it.ljust(len(starts) * _HASH_BYTES, b"\0") for it in (old, new))
    changed = [
        start
        for start, at in zip(starts, range(0, len(new), _HASH_BYTES), strict=True)
        if old[at : at + _HASH_BYTES] != new[at : at + _HASH_BYTES]
    ]
    # Within a run, a block's start advances with its position in the list.
    for _, run in groupby(enumerate(changed), lambda it: it[1] - it[0] * BLOCK_BYTES):
        blocks = [start for _, start in run]
        yield offset + blocks[0], content[blocks[0] : blocks[-1] + BLOCK_BYTES]
