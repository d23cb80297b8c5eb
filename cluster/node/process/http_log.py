"""Shortens and rate-limits the log records that clients of the HTTP servers can cause.

aiohttp logs a traceback for every malformed request and every client that disconnects early. These
become single INFO lines. Any other exception is a bug and keeps its traceback. The rate limit
prevents unauthenticated clients from filling the disk.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from aiohttp.http_exceptions import HttpProcessingError

from gossip.timers import TokenBucket

_REASON_CHARS_MAX = 100
"""Maximum length of the reason. Only its first line is kept; aiohttp quotes client data below it.
"""
LINES, LINES_PER_S = 500, 2.0
"""Burst size and sustained rate of client-caused log lines, which allows about 30 MB per day."""
CLIENT_LOGGERS = (
    "aiohttp.server",
    "cluster.dispatch.handlers",
    "cluster.dispatch.listener",
    "cluster.dispatch.sessions.server",
)


class RateLimitedLog(logging.Filter):
    """A log filter that rate-limits records of level INFO and below."""

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__()
        self._clock = clock
        self._budget = TokenBucket(rate=LINES_PER_S, burst=LINES)
        self._suppressed = 0

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to emit the record, adding the number of records suppressed before it."""
        if record.levelno > logging.INFO:
            return True
        if not self._budget.take(1, now=self._clock()):
            self._suppressed += 1
            return False
        if self._suppressed:
            arguments = record.args
            if not arguments or not isinstance(arguments, tuple):
                record.msg, arguments = "%s", (record.getMessage(),)
            record.msg = f"{record.msg} suppressed=%d"
            record.args = (*arguments, self._suppressed)
            self._suppressed = 0
        return True


class _ClientErrorFilter(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        if isinstance(error, HttpProcessingError):
            _make_line(record, "malformed request rejected", error.message)
        elif isinstance(error, ConnectionResetError):
            _make_line(record, "client disconnected before the response", str(error))
        return True


def _make_line(record: logging.LogRecord, message: str, detail: str) -> None:
    record.levelno, record.levelname = logging.INFO, logging.getLevelName(logging.INFO)
    reason = detail.partition("\n")[0][:_REASON_CHARS_MAX]
    record.msg = f"{message}: reason=%r"
    record.args = (reason,)
    record.exc_info = None


def install_filters() -> None:
    """Install the shortening and rate-limiting filters on the loggers of the HTTP servers."""
    logging.getLogger("aiohttp.server").addFilter(_ClientErrorFilter())
    lines = RateLimitedLog(time.monotonic)
    for name in CLIENT_LOGGERS:
        logging.getLogger(name).addFilter(lines)
