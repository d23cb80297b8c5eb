"""Regular expressions in API filters, matched with RE2 (pure).

Docker uses Go's `regexp`, which has the syntax and the linear matching time of RE2. Python's `re`
backtracks, so a short pattern from an untrusted client could block the daemon indefinitely.

Source: https://github.com/google/re2/wiki/Syntax.
"""

from __future__ import annotations

import re2

from cluster.model.errors import InvalidArgumentError

PATTERN_LENGTH_MAX = 1024
"""The maximum number of characters in a regular expression.

It limits the cost of parsing the expression, which RE2's own memory limit does not cover.
"""
MEMORY_BYTES_MAX = 64 * 1024
"""The memory limit for one compiled regular expression and its cache (RE2's `max_mem` option)."""
_QUOTED_LENGTH_MAX = 80


class Pattern:
    """A compiled regular expression from an untrusted client."""

    def __init__(self, text: str) -> None:
        """Compile a pattern in RE2 syntax.

        Raises:
            InvalidArgumentError: If the pattern is malformed, too long or too large to compile.
        """
        if len(text) > PATTERN_LENGTH_MAX:
            raise _invalid(text, f"expected at most {PATTERN_LENGTH_MAX} characters")
        options = re2.Options()
        options.max_mem = MEMORY_BYTES_MAX
        options.never_capture = True
        options.log_errors = False  # otherwise clients could write to the daemon's stderr
        try:
            self._compiled = re2.compile(text.encode(), options)
        except UnicodeError:
            raise _invalid(text, "expected valid UTF-8") from None
        except re2.error as error:
            cause = error.args[0]
            reason = cause.decode(errors="replace") if isinstance(cause, bytes) else str(cause)
            raise _invalid(text, reason[:_QUOTED_LENGTH_MAX]) from None
        finally:
            re2.purge()  # the module's cache would keep the pattern in memory after the request

    def matches(self, text: str) -> bool:
        """Return whether the pattern matches any substring of `text`."""
        return self._compiled.search(text.encode(errors="replace")) is not None


def _invalid(pattern: str, reason: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"invalid regular expression {pattern[:_QUOTED_LENGTH_MAX]!r}: {reason}"
    )
