"""Output streams of a task, and the options for reading its logs (pure)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class LogStream(StrEnum):
    """The output stream to which a task wrote a log line."""

    STDOUT = "stdout"
    STDERR = "stderr"


@dataclass(frozen=True, slots=True)
class LogOptions:
    """Options that select the log lines to return, as in `docker logs`."""

    follow: bool = False
    tail: int | None = None
    """Number of most recent lines to return for each task, or None for all lines."""
    since_ns: int = 0
    """Lines written before this Unix time, in nanoseconds, are omitted."""
    stdout: bool = True
    stderr: bool = True

    def has(self, stream: LogStream) -> bool:
        """Return whether the options select the lines of `stream`."""
        return self.stdout if stream is LogStream.STDOUT else self.stderr
