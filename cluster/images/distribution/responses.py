"""Interprets the untrusted responses of a registry, and decides on retries (pure).

Sources: OCI distribution-spec 1.1, "Error Codes"; RFC 9110, 10.2.3 and 11.6.1.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus

import msgspec

from cluster.images.distribution.messages import Cause

BACKOFF_S = (0.25, 0.5, 1.0, 2.0)
"""The delays before the retries of a request that makes no progress."""
WAIT_S_MAX = 8.0
"""Limit on the sum of those delays. A longer `Retry-After` is reported instead of awaited."""
TOKEN_LIFETIME_S = 60.0
"""The lifetime of a token that states none, as in the specification."""
_TRANSIENT = (408, 429, 500, 502, 503, 504, *range(520, 525))
"""The statuses that are worth a retry. The last ones are Cloudflare's."""
_CAUSES = {
    401: (Cause.UNAUTHORIZED, "unauthorized: authentication required"),
    403: (Cause.DENIED, "denied: requested access to the resource is denied"),
    404: (Cause.NOT_FOUND, "manifest unknown"),
    429: (Cause.LIMITED, "toomanyrequests"),
}
"""The cause of each status, and its text if the response has no body, as after HEAD."""
_CHALLENGE_PART = re.compile(r'([\w-]+)(?:\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,]*)))?')


class RequestError(Exception):
    """A request has failed."""

    def __init__(
        self, cause: Cause, text: str, retry_after_s: float | None = None, status: int = 0
    ) -> None:
        """Set `retry_after_s` to the least delay before a retry, or to None if none would help."""
        super().__init__(text)
        self.cause = cause
        self.retry_after_s = retry_after_s
        self.status = status


class Backoff:
    """The retries that remain for one request."""

    def __init__(self) -> None:
        self._delays_s: list[float] = []

    def reset(self) -> None:
        """Allow all retries again, because the request has made progress."""
        self._delays_s.clear()

    def next_delay_s(self, error: RequestError) -> float | None:
        """Return the delay before the next attempt, or None to give up."""
        if error.retry_after_s is None or len(self._delays_s) == len(BACKOFF_S):
            return None
        self._delays_s.append(max(error.retry_after_s, BACKOFF_S[len(self._delays_s)]))
        return self._delays_s[-1] if sum(self._delays_s) <= WAIT_S_MAX else None


class _Error(msgspec.Struct):
    code: str = ""
    message: str = ""


class _Errors(msgspec.Struct):
    errors: list[_Error] = []
    details: str = ""
    """The message of Docker Hub's token server."""


class _Token(msgspec.Struct):
    token: str | None = None
    access_token: str | None = None
    expires_in: float | str | None = None


def read_error_untrusted(status: int, headers: Mapping[str, str], body: bytes) -> RequestError:
    """Return the error that a response stands for."""
    cause, text = _CAUSES.get(status, (Cause.OTHER, ""))
    with suppress(msgspec.MsgspecError, ValueError, RecursionError):
        found = msgspec.json.decode(body, type=_Errors)
        text = found.details or text
        for error in found.errors[:1]:
            code = error.code.lower().replace("_", " ")
            text = ": ".join(filter(None, dict.fromkeys((code, error.message)))) or text
    if cause is Cause.OTHER:
        text = f"HTTP status {status}: {text}".removesuffix(": ")
    retry_after_s = _retry_after_s(headers) if status in _TRANSIENT else None
    if retry_after_s and retry_after_s > WAIT_S_MAX:
        text += f" (retry after {retry_after_s:.0f} s)"
    # Docker Hub's pull limit lasts for hours, unlike a limit on the requests per second.
    is_used_up = headers.get("RateLimit-Remaining", "").partition(";")[0] == "0"
    if status == HTTPStatus.TOO_MANY_REQUESTS and is_used_up and not retry_after_s:
        retry_after_s = None
    return RequestError(cause, text, retry_after_s, status)


def _retry_after_s(headers: Mapping[str, str]) -> float:
    value = headers.get("Retry-After", "")
    if re.fullmatch(r"[0-9]{1,9}", value):
        return int(value)
    try:
        delay = parsedate_to_datetime(value) - parsedate_to_datetime(headers.get("Date", ""))
    except ValueError, TypeError, OverflowError:
        return 0
    return max(0, delay.total_seconds())


def read_challenges_untrusted(header: str) -> dict[str, dict[str, str]]:
    """Return the parameters of each scheme in `WWW-Authenticate`. Names are in lowercase."""
    challenges: dict[str, dict[str, str]] = {}
    parameters: dict[str, str] = {}
    for part in _CHALLENGE_PART.finditer(header):
        name, quoted, plain = part.groups()
        if quoted is None and plain is None:
            parameters = challenges.setdefault(name.lower(), {})
        else:
            parameters[name.lower()] = plain or re.sub(r"\\(.)", r"\1", quoted or "")
    return challenges


def read_token_untrusted(body: bytes) -> tuple[str, float]:
    """Return a token server's bearer token and its lifetime in seconds, or raise `RequestError`."""
    with suppress(msgspec.MsgspecError, ValueError, RecursionError):
        found = msgspec.json.decode(body, type=_Token)
        if re.fullmatch(r"[!-~]+", token := found.token or found.access_token or ""):
            stated_s = found.expires_in if isinstance(found.expires_in, float) else 0
            return token, stated_s if stated_s > 0 else TOKEN_LIFETIME_S
    raise RequestError(Cause.OTHER, "invalid response of the token server: expected a token")
