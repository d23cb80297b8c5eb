"""Logs the errors of our HTTP servers: one line each, and not too many.

aiohttp logs every malformed request, and every answer whose caller has hung up meanwhile, as an
exception of its own. What was wrong is all that helps; anything else that it logs is a bug of ours
and keeps its traceback.

Anybody can be refused a thousand times a second: without a limit his lines would fill the disk.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from aiohttp.http_exceptions import HttpProcessingError

from gossip.timers import TokenBucket

_REASON_CHARS_MAX = 100
"""Of the first line; aiohttp quotes what the stranger has sent below it."""
LINES, LINES_PER_S = 500, 2.0
"""Lines about callers that are logged at once, and for each second that passes: 30 MB a day."""
CLIENT_LOGGERS = (
    "aiohttp.server",
    "cluster.dispatch.handlers",
    "cluster.dispatch.listener",
    "cluster.dispatch.sessions.server",
)


class RateLimitedLog(logging.Filter):
    """Passes on only so many lines that are no warnings, and says how many it has left out."""

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__()
        self._clock = clock
        self._budget = TokenBucket(rate=LINES_PER_S, most=LINES)
        self._suppressed = 0

    def filter(self, record: logging.LogRecord) -> bool:
        """See `logging.Filter`."""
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
            _make_line(record, "malformed request refused", error.message)
        elif isinstance(error, ConnectionResetError):
            _make_line(record, "a caller did not wait for its answer", str(error))
        return True


def _make_line(record: logging.LogRecord, message: str, detail: str) -> None:
    record.levelno, record.levelname = logging.INFO, logging.getLevelName(logging.INFO)
    reason = detail.partition("\n")[0][:_REASON_CHARS_MAX]
    record.msg = f"{message}: reason=%r"
    record.args = (reason,)
    record.exc_info = None


def install_filters() -> None:
    """Let the servers of this process log so from now on."""
    logging.getLogger("aiohttp.server").addFilter(_ClientErrorFilter())
    lines = RateLimitedLog(time.monotonic)
    for name in CLIENT_LOGGERS:
        logging.getLogger(name).addFilter(lines)
