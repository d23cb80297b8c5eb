"""Reads the log files that a task's shim writes in the format of `shim.log_format`.

Files are read in chunks, yielding to the event loop between them. A request for recent lines starts
near the end, and goes further back only if it must. Following a log polls the file, because the
writer is a separate process that may outlive the daemon.

Invariant: records are yielded oldest first, each at most once. If files rotate faster than a
follower reads them, a notice takes the place of the deleted files.
"""

import asyncio
import os
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import BinaryIO

from cluster.model.task import LogStream
from cluster.runtime.base import LogLine, gap_notice
from cluster.runtime.shim.log_format import (
    CURRENT,
    FIRST_FAILURE,
    HEADER,
    LINE_BYTES_MAX,
    PREVIOUS,
    STDERR,
    STDOUT,
    UNORDERED,
)

POLL_AFTER_S = 0.1
"""Polling interval when following a log."""
EARLIER_GAP = b"hivewire: earlier lines were lost to log rotation or a full disk\n"
"""The note for lines that were gone before a request. Unlike a `gap_notice`, it is no error."""
_READ_BYTES_MAX = 64 * 1024
_FIRST_WINDOW_BYTES = 64 * 1024
"""Distance from the end at which the search for recent lines starts."""
_STREAMS = {STDOUT: LogStream.STDOUT, STDERR: LogStream.STDERR}


async def read_logs(
    directory: Path,
    *,
    is_ended: Callable[[], bool],
    follow: bool,
    tail: int | None,
    since_ns: int,
    is_strict: bool = False,
) -> AsyncGenerator[list[LogLine]]:
    """Yield the log lines of a task in batches, oldest first.

    Args:
        directory: The task's directory.
        is_ended: Returns whether the task has exited, so that no more lines will be written.
        follow: Whether to keep yielding new lines until the task exits.
        tail: Number of existing lines to yield from the end, or None for all.
        since_ns: Unix time in nanoseconds. Earlier lines are skipped.
        is_strict: See `Runtime.logs`.
    """
    window_bytes = _FIRST_WINDOW_BYTES
    is_ordered = not (directory / UNORDERED).exists()
    while True:
        with closing(LogReader(directory, notes_gaps=True)) as reader:
            reader.reports_gaps = is_strict
            wants_recent = tail is not None or (is_ordered and since_ns > 0)
            start_ns = reader.start_near_end(window_bytes) if wants_recent else None
            has_all = start_ns is None or (is_ordered and start_ns < since_ns)
            window_bytes *= 4
            if tail is not None:
                last = await _last_lines(_read_available(reader, since_ns), tail)
                if not has_all and sum(map(len, last)) < tail:
                    continue
                for lines in last:
                    yield lines
            elif has_all:
                async for lines in _read_available(reader, since_ns):
                    yield lines
            else:
                continue
            reader.reports_gaps = True
            ended = not follow
            while not ended:
                ended = is_ended()  # check before reading, so that the last lines are not missed
                async for lines in _read_available(reader, since_ns):
                    yield lines
                if not ended:
                    await asyncio.sleep(POLL_AFTER_S)
            return


async def _read_available(reader: LogReader, since_ns: int) -> AsyncGenerator[list[LogLine]]:
    while lines := reader.read():
        if selected := [line for line in lines if line.written_at_ns >= since_ns]:
            yield selected
        await asyncio.sleep(0)


async def _last_lines(batches: AsyncIterator[list[LogLine]], count: int) -> deque[list[LogLine]]:
    """Return the batches that hold the last `count` lines, and no others."""
    kept = deque[list[LogLine]]()
    surplus = -count
    async for lines in batches:
        kept.append(lines)
        surplus += len(lines)
        while kept and surplus >= len(kept[0]):
            surplus -= len(kept.popleft())
    if surplus > 0:
        del kept[0][:surplus]
    return kept


class LogReader:
    """Reads the log files of a task in order, across rotations."""

    def __init__(self, directory: Path, *, notes_gaps: bool = False) -> None:
        """With `notes_gaps`, missed lines get `EARLIER_GAP` until `reports_gaps` is set."""
        self._notes_gaps = notes_gaps
        self.reports_gaps = False
        """Whether missed lines get a notice. It is set when the writer overtakes this reader."""
        self._last_ns: int | None = None
        self._directory = directory
        self._file: BinaryIO | None = None
        self._rest = b""
        self._is_complete = False
        """Whether the open file was rotated before the last read, so that it cannot grow."""

    def start_near_end(self, size_bytes: int) -> int | None:
        """Before the first read, skip all but about the last `size_bytes` of the log.

        Returns:
            The Unix time in nanoseconds of the first remaining record, or None if all remain.
        """
        for name in (CURRENT, PREVIOUS):
            if (file := self._open(name)) is None:
                continue
            with ExitStack() as stack:
                stack.enter_context(file)
                offset = os.fstat(file.fileno()).st_size - size_bytes
                if offset <= 0:
                    size_bytes = -offset
                    continue
                data = os.pread(file.fileno(), _READ_BYTES_MAX, offset)
                if (start := find_record(data)) is None:
                    return None
                file.seek(offset + start)
                self._file = file
                self._last_ns = int(HEADER.unpack_from(data, start)[1])
                stack.pop_all()
                return self._last_ns
        return None

    def read(self) -> list[LogLine]:
        """Return the next log lines, or an empty list if there are no new ones."""
        while True:
            data = self._file.read(_READ_BYTES_MAX) if self._file else b""
            if data:
                records, self._rest = split_records(self._rest + data)
                if lines := list(self._without_marks(records)):
                    return lines
            elif not self._advance():
                return []

    def close(self) -> None:
        """Close the file that is being read."""
        if self._file is not None:
            self._file.close()

    def _without_marks(self, records: list[LogLine]) -> Iterator[LogLine]:
        for record in records:
            follows_gap = record.written_at_ns != self._last_ns
            if record.data:
                yield record
            elif follows_gap and self.reports_gaps:
                yield gap_notice(record.written_at_ns)
            elif follows_gap and self._notes_gaps:
                yield LogLine(LogStream.STDERR, record.written_at_ns, EARLIER_GAP)
            self._last_ns = record.written_at_ns

    def _advance(self) -> bool:
        """At the end of a file, switch to the next if it was rotated.

        Return whether to read again.
        """
        if self._file is None:
            following = self._open_first_failure() or self._open(PREVIOUS) or self._open(CURRENT)
        elif self._is_current(self._file):
            return False
        elif not self._is_complete:
            self._is_complete = True
            return True
        else:
            self.reports_gaps |= not os.fstat(self._file.fileno()).st_nlink
            following = self._open(PREVIOUS) or self._open(CURRENT)
        if following is None:
            return False
        self.close()
        self._file = following
        self._rest = b""
        self._is_complete = False
        return True

    def _is_current(self, file: BinaryIO) -> bool:
        try:
            current = (self._directory / CURRENT).stat()
        except FileNotFoundError:  # between the two steps of a rotation, or removed
            return True
        return os.path.samestat(current, os.fstat(file.fileno()))

    def _open_first_failure(self) -> BinaryIO | None:
        """Open the file of the first failure if it has been rotated, which makes it the oldest."""
        file = self._open(FIRST_FAILURE)
        if file is not None and self._is_current(file):
            file.close()
            return None
        return file

    def _open(self, name: str) -> BinaryIO | None:
        """Open a log file, or return None if it is missing or is already the open file."""
        try:
            file = (self._directory / name).open("rb", buffering=0)
        except FileNotFoundError:
            return None
        if self._file is not None and os.path.sameopenfile(file.fileno(), self._file.fileno()):
            file.close()
            return None
        return file


def find_record(data: bytes) -> int | None:
    """Return an offset at which a record is certain to start, in bytes from the middle of a file.

    A task's newline always ends a record, so only a newline byte in a header can mislead.
    """
    at = HEADER.size
    while (at := data.find(b"\n", at + 1, len(data) - HEADER.size)) >= 0:
        may_be_in_header = any(_is_header(data, at - back) for back in range(HEADER.size))
        if _is_header(data, at + 1) and not may_be_in_header:
            return at + 1
    return None


def _is_header(data: bytes, at: int) -> bool:
    length, _, stream = HEADER.unpack_from(data, at)
    return length <= LINE_BYTES_MAX and stream in _STREAMS


def split_records(data: bytes) -> tuple[list[LogLine], bytes]:
    """Parse the complete log records at the start of `data`.

    Returns:
        The lines, and the remaining bytes of an incomplete record. An invalid header indicates
        corruption, so everything from there on is discarded.
    """
    lines: list[LogLine] = []
    at = 0
    while len(data) - at >= HEADER.size:
        length, written_at_ns, stream = HEADER.unpack_from(data, at)
        if length > LINE_BYTES_MAX or stream not in _STREAMS:
            return lines, b""
        end = at + HEADER.size + length
        if end > len(data):
            break
        content = data[at + HEADER.size : end]
        lines.append(LogLine(_STREAMS[stream], written_at_ns, content))
        at = end
    return lines, data[at:]
