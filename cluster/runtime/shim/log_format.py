"""The on-disk format of a task's log: records in two rotating files of bounded size.

The shim appends with `LogWriter`, and `cluster.runtime.logs` reads. A record is a `HEADER` followed
by one line, or by part of a line that is longer than `LINE_BYTES_MAX`. If a crash truncates a
record, nothing after it in that file can be read.

A record without data is a *mark*. It follows each rotation and each failed write, and has the time
of the record before it. A reader that has not seen that record has missed output.

Invariants:
- `CURRENT` exceeds its size limit by at most one write. By default, a log therefore takes about
  twice `FILE_BYTES_MAX`, or three times that size with `FIRST_FAILURE`.
- The lines of each stream stay in order.
"""

import os
import struct
from collections.abc import Callable

CURRENT = "output"
PREVIOUS = "output.1"
FIRST_FAILURE = "output.failed"
"""A hard link that keeps the file in which a crash loop began, after it has been rotated away."""
UNORDERED = "output.unordered"
"""An empty file that exists if the clock was set back, so that a record's time may decrease."""
HEADER = struct.Struct("<IQB")
"""Record header: data length in bytes, Unix time in nanoseconds, and `STDOUT` or `STDERR`."""
LINE_BYTES_MAX = 16 * 1024
"""Size limit of a record's data. Longer lines are split, as in Docker."""
FILE_BYTES_MAX = 5 * 1024 * 1024
FILE_BYTES_MIN = 64 * 1024
STDOUT = 1
STDERR = 2


class LogWriter:
    """Appends a task's output to its log files.

    A full or failed disk must not stop the task, so output that cannot be written is dropped and
    counted in `dropped_bytes`.
    """

    def __init__(self, directory: str, file_bytes_max: int = FILE_BYTES_MAX) -> None:
        """Open the log in `directory`. `file_bytes_max` limits each file; 0 discards all output."""
        self._current = f"{directory}/{CURRENT}"
        self._previous = f"{directory}/{PREVIOUS}"
        self._unordered = f"{directory}/{UNORDERED}"
        self._file_bytes_max = file_bytes_max
        self._partial = {STDOUT: b"", STDERR: b""}
        self._mark = b""
        """The mark for the latest record."""
        self._needs_mark = False
        self._open()
        self._written_at_ns = os.fstat(self._file).st_mtime_ns if self._size else 0
        self.dropped_bytes = 0
        self.on_records: Callable[[list[bytes]], None] | None = None
        """Gets a copy of all encoded records, even if they cannot be written."""

    def write(self, stream: int, data: bytes, now_ns: int) -> None:
        """Append output to the log, buffering an incomplete last line.

        Args:
            stream: `STDOUT` or `STDERR`.
            data: The next bytes of that stream.
            now_ns: Unix time in nanoseconds.
        """
        *lines, rest = (self._partial[stream] + data).split(b"\n")
        records = [record for line in lines for record in _records(stream, line + b"\n", now_ns)]
        while len(rest) >= LINE_BYTES_MAX:
            records += _records(stream, rest[:LINE_BYTES_MAX], now_ns)
            rest = rest[LINE_BYTES_MAX:]
        self._partial[stream] = rest
        self._append(records)

    def note(self, text: bytes, now_ns: int) -> None:
        """Append a line of hivewire's own to stderr, with the Unix time `now_ns`."""
        self._append(_records(STDERR, b"hivewire: %s\n" % text, now_ns))

    def close(self, now_ns: int) -> None:
        """Write any incomplete lines with the Unix time `now_ns`, and close the log."""
        for stream, rest in self._partial.items():
            if rest:
                self._append(_records(stream, rest, now_ns))
        self._append([])  # the mark of a failed write may still fit
        os.close(self._file)

    def _open(self) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
        self._file = os.open(self._current, flags, 0o600)
        self._size = os.fstat(self._file).st_size

    def _append(self, records: list[bytes]) -> None:
        if self.on_records is not None:
            self.on_records(records)
        data = b"".join(records)
        if not (data or self._needs_mark) or not self._file_bytes_max:
            return
        written = 0
        try:
            if records:
                self._note_time(HEADER.unpack_from(data)[1])
            if self._size + len(data) > self._file_bytes_max and self._size:
                self._rotate()
                self._needs_mark = True
            marked = self._mark + data if self._needs_mark else data
            written = os.write(self._file, marked)
            self._size += written
            self._needs_mark = written < len(marked)
        except OSError:
            self._needs_mark = True
        if self._needs_mark:
            self._undo(written)
            self.dropped_bytes += len(data)
        if records:
            self._mark = HEADER.pack(0, HEADER.unpack_from(records[-1])[1], STDERR)

    def _note_time(self, now_ns: int) -> None:
        if now_ns < self._written_at_ns:
            os.close(os.open(self._unordered, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
        self._written_at_ns = now_ns

    def _rotate(self) -> None:
        os.rename(self._current, self._previous)  # noqa: PTH104
        old = self._file
        self._open()
        os.close(old)

    def _undo(self, written: int) -> None:
        """Truncate a partially written record, which would make all later records unreadable."""
        if written:
            self._size -= written
            os.ftruncate(self._file, self._size)


def file_bytes_max(log_bytes_max: str) -> int:
    """Return the size in bytes at which a task's log file is rotated.

    A task's log consists of a current file and one rotated file. Each gets half of the total limit,
    but at least `FILE_BYTES_MIN`.

    Args:
        log_bytes_max: Total size limit of the log in bytes, as a decimal string. An empty string
            selects the default file size. `0` disables logging, and the result is then 0.
    """
    if not log_bytes_max:
        return FILE_BYTES_MAX
    both = int(log_bytes_max)
    return max(both // 2, FILE_BYTES_MIN) if both else 0


def _records(stream: int, line: bytes, now_ns: int) -> list[bytes]:
    if len(line) <= LINE_BYTES_MAX:
        return [HEADER.pack(len(line), now_ns, stream) + line]
    pieces = [line[at : at + LINE_BYTES_MAX] for at in range(0, len(line), LINE_BYTES_MAX)]
    return [HEADER.pack(len(piece), now_ns, stream) + piece for piece in pieces]
