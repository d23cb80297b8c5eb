"""Tells a replica who asks, and that it was by https: edits heads of HTTP/1.1 requests (pure).

The edge sets `X-Forwarded-For`, `-Proto`, `-Host`, `-Port` and `Forwarded`, and removes those that
the client has sent, in trailers too. Bodies and all other fields pass as they are. A request for a
host that the connection's service does not own is rejected (RFC 9110, 7.4).

**Invariants**: no request reaches the replica unedited; the way in which bytes are cut changes
nothing; what two readers might frame differently is refused.

A connection that changes its protocol (WebSockets) passes as it is from then on. That is safe only
if the replica has agreed, so its answer decides. The answer is known for sure only if it is the
first one on a connection: a later request that asks for an upgrade gets a new connection.

Source: RFC 9112 (2.2, 3, 5, 6, 7.1), RFC 9110 (7.8), RFC 7239.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import Enum, auto

HEAD_BYTES_MAX = 32 * 1024
"""Of a request line and its fields, as nginx takes by default."""
_CHUNK_LINE_BYTES_MAX = 256
EMPTY_LINES_MAX = 4
"""Before a request; RFC 9112 (2.2) asks servers to tolerate one."""
STEPS_MAX = 256
"""Heads, lines and chunks that one call parses, which bounds its CPU time."""
STATUS_BYTES = len(b"HTTP/1.1 101")
"""Of an answer: they tell whether the protocol changes."""

_FIELD = rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]++:[^\r\n\0]*+\r\n"
_HEAD = re.compile(
    rb"(?!CONNECT )[!-~]++ (?:(?=/|\* )|(?i:https?)://(?P<authority>[^/? ]++))"
    rb"[!-~\x80-\xff]*+ HTTP/1\.[01]\r\n(?:" + _FIELD + rb")*+\r\n"
)
"""CONNECT would make the replica a proxy for any bytes."""
_TRAILER = re.compile(rb"(?:" + _FIELD + rb"|\r\n)")
_CHUNK = re.compile(rb"([0-9a-fA-F]{1,15})(?:;[^\r\n\0]*)?\r\n")
_REMOVED = re.compile(
    rb"\n(?:(?:forwarded|x[^a-z0-9:](?:forwarded[^:]*|real[^a-z0-9:]ip)"
    rb"|content[^a-z0-9:-]length|transfer[^a-z0-9:-]encoding):|upgrade:[^\r]*h2c)[^\r]*\r",
    re.IGNORECASE,
)
"""Fields that a client may not set. CGI-style servers map any punctuation in a name to `_`, so
`X.Forwarded.For` counts too. After an upgrade to h2c, requests would pass unedited."""
_READ = re.compile(
    rb"\n(host|connection|content-length|transfer-encoding|upgrade):([^\r]*+)\r",
    re.IGNORECASE,
)
_HOST = re.compile(rb"([\w-][\w.-]*+|\[[0-9a-fA-F:.]++\])(?::\d{0,5})?")


class MalformedRequestError(Exception):
    """A request that two readers might understand differently, or that is too large."""


class MisdirectedRequestError(Exception):
    """A request names a host that the connection's service does not own."""


class _Stage(Enum):
    """What comes next."""

    HEAD = auto()
    BODY = auto()
    CHUNK = auto()
    CHUNK_DATA = auto()
    CHUNK_END = auto()
    TRAILER = auto()
    OTHER_PROTOCOL = auto()


class RequestRewriter:
    """The requests of one client's connection."""

    __slots__ = (
        "_empty_lines", "_fields", "_held", "_host", "_is_first", "_left", "_owns", "_stage",
        "_status", "has_backlog", "needs_connection", "requests",
    )  # fmt: skip

    def __init__(self, client: str, port: int, owns: Callable[[str], bool]) -> None:
        """Expect the first request.

        Args:
            client: its address.
            port: that it has connected to.
            owns: Returns whether a hostname (lower case, no port) belongs to the service.
        """
        self._owns = owns
        self._host = b""
        """The last `Host` that was accepted; most connections use only one."""
        node = f'"[{client}]"' if ":" in client else client
        self._fields = (
            f"X-Forwarded-For: {client}\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Port: {port}\r\n"
            f"Forwarded: for={node};proto=https"
        ).encode()
        self._held = b""
        self._stage = _Stage.HEAD
        self._left = 0
        """Bytes of a body or chunk that are still to come, or that trailers may still use."""
        self._empty_lines = 0
        self.has_backlog = False
        """Whether parsing stopped at `STEPS_MAX`. Feed empty data until it is false."""
        self._is_first = True
        """Whether the next request is the first one on the replica's connection."""
        self._status: bytes | None = None
        """Start of the answer to an upgrade; None: none is awaited."""
        self.needs_connection = False
        """Whether the next request waits for a new connection to a replica: see `reconnected`."""
        self.requests = 0

    @property
    def is_partial(self) -> bool:
        """Return whether a part of a request waits for the rest."""
        return bool(self._held)

    @property
    def awaits_head(self) -> bool:
        """Return whether the client has yet to complete a request head that it has begun."""
        return bool(self._held) and self._stage is _Stage.HEAD and not self.has_backlog

    @property
    def is_in_body(self) -> bool:
        """Return whether a request body is incomplete."""
        return self._stage not in (_Stage.HEAD, _Stage.OTHER_PROTOCOL)

    @property
    def is_upgraded(self) -> bool:
        """Return whether the connection has switched to another protocol."""
        return self._stage is _Stage.OTHER_PROTOCOL

    @property
    def awaits_response(self) -> bool:
        """Return whether `read_response` must see what the replica sends."""
        return self._status is not None

    def feed_untrusted(self, data: bytes) -> bytes:
        """Return what to send on to the replica of `data` and of what was held.

        Raises:
            MalformedRequest: answer 400 and close.
            MisdirectedRequestError: answer 421 and close.
        """
        if self._held:
            data, self._held = self._held + data, b""
        passed: list[bytes] = []
        at = steps = 0
        while at < len(data):
            steps += 1
            size = self._take(data, at, passed) if steps <= STEPS_MAX else 0
            if not size:
                self._held = data[at:]
                break
            at += size
        self.has_backlog = steps > STEPS_MAX
        if len(self._held) > HEAD_BYTES_MAX and not self.has_backlog:
            raise MalformedRequestError("too long")
        return passed[0] if len(passed) == 1 else b"".join(passed)

    def reconnected(self) -> None:
        """Go on with a new connection to a replica; what is held can be fed now."""
        self.needs_connection, self._is_first = False, True

    def read_response(self, data: bytes) -> None:
        """Learn from the first bytes of an answer whether the replica changes the protocol."""
        self._status = ((self._status or b"") + data)[:STATUS_BYTES]
        if len(self._status) == STATUS_BYTES:
            if self._status.startswith(b"HTTP/1.") and self._status.endswith(b" 101"):
                self._stage = _Stage.OTHER_PROTOCOL
            self._status = None

    def _take(self, data: bytes, at: int, passed: list[bytes]) -> int:
        """Pass on the next part of a request; return how long it was, 0: it is not whole."""
        match self._stage:
            case _Stage.HEAD:
                return self._take_head(data, at, passed)
            case _Stage.BODY | _Stage.CHUNK_DATA:
                size = min(self._left, len(data) - at)
                self._left -= size
                if not self._left:
                    is_chunk = self._stage is _Stage.CHUNK_DATA
                    self._stage = _Stage.CHUNK_END if is_chunk else _Stage.HEAD
            case _Stage.OTHER_PROTOCOL:
                size = len(data) - at
            case _:
                return self._take_line(data, at, passed)
        passed.append(data[at : at + size])
        return size

    def _take_head(self, data: bytes, at: int, passed: list[bytes]) -> int:
        if self._status is not None or self.needs_connection:
            return 0
        if data.startswith(b"\r\n", at):
            self._empty_lines += 1
            if self._empty_lines > EMPTY_LINES_MAX:
                raise MalformedRequestError("too many empty lines")
            return 2
        end = data.find(b"\r\n\r\n", at)
        if end < 0:
            return 0
        head = data[at : end + 4]
        if len(head) > HEAD_BYTES_MAX or (found := _HEAD.fullmatch(head)) is None:
            raise MalformedRequestError("head")
        head = _REMOVED.sub(b"", head)
        fields = _read_fields(head)
        host = fields.get(b"host", b"")
        if host and host != self._host:
            self._check_host(host)
            self._host = host
        if found.lastindex:  # servers prefer the host of an absolute target (RFC 9112, 3.2.2)
            self._check_host(found["authority"])
        if b"upgrade" in fields:
            if not self._is_first:
                self.needs_connection = True
                return 0
            self._status = b""
        self._expect_body(fields)
        self._is_first, self._empty_lines = False, 0
        self.requests += 1
        line_end = head.index(b"\n") + 1
        added = b'%b;host="%b"\r\nX-Forwarded-Host: %b\r\n' % (self._fields, host, host)
        passed.append(head[:line_end] + added + head[line_end:])
        return end + 4 - at

    def _check_host(self, authority: bytes) -> None:
        found = _HOST.fullmatch(authority)
        if found is None:
            raise MalformedRequestError("host")
        if not self._owns(found[1].decode().lower().removesuffix(".")):
            raise MisdirectedRequestError

    def _expect_body(self, fields: dict[bytes, bytes]) -> None:
        coding, length = fields.get(b"transfer-encoding"), fields.get(b"content-length")
        if coding is not None:
            if coding.lower() != b"chunked" or length is not None:
                raise MalformedRequestError("length of the body")
            self._stage = _Stage.CHUNK
        elif length is not None:
            if not length.isdigit() or len(length) > 18:  # noqa: PLR2004  (fits 64 bits)
                raise MalformedRequestError("length of the body")
            self._left = int(length)
            self._stage = _Stage.BODY if self._left else _Stage.HEAD

    def _take_line(self, data: bytes, at: int, passed: list[bytes]) -> int:
        """Take a line of a chunked body."""
        limit = self._left if self._stage is _Stage.TRAILER else _CHUNK_LINE_BYTES_MAX
        end = data.find(b"\n", at, at + limit) + 1
        if not end:
            if len(data) - at >= limit:
                raise MalformedRequestError("line of a chunk")
            return 0
        line = data[at:end]
        match self._stage:
            case _Stage.CHUNK:
                found = _CHUNK.fullmatch(line)
                if found is None:
                    raise MalformedRequestError("chunk")
                size = int(found[1], 16)
                self._left = size or HEAD_BYTES_MAX
                self._stage = _Stage.CHUNK_DATA if size else _Stage.TRAILER
            case _Stage.TRAILER:
                self._left -= len(line)
                if _TRAILER.fullmatch(line) is None:
                    raise MalformedRequestError("trailer")
                if line == b"\r\n":
                    self._stage = _Stage.HEAD
                elif _REMOVED.match(b"\n" + line) or _READ.match(b"\n" + line):
                    line = b""  # some servers merge trailers into the header fields
            case _:
                if line != b"\r\n":
                    raise MalformedRequestError("end of a chunk")
                self._stage = _Stage.CHUNK
        passed.append(line)
        return end - at


def _read_fields(head: bytes) -> dict[bytes, bytes]:
    """Return the fields that matter here, names in lower case."""
    fields: dict[bytes, bytes] = {}
    for found, value in _READ.findall(head):
        name = found.lower()
        if name not in fields:
            fields[name] = value.strip(b" \t")
        elif name == b"connection":
            fields[name] += b"," + value
        else:
            raise MalformedRequestError("field sent twice")
    if b"forwarded" in fields.get(b"connection", b"").lower():
        raise MalformedRequestError("a proxy behind this one would remove what is set here")
    if b"transfer-encoding" in fields and b" HTTP/1.0\r" in head[: head.index(b"\n")]:
        raise MalformedRequestError("HTTP/1.0 has no chunks")
    return fields
