"""Copies a task's log to journald or a syslog server.

The forwarder is a process next to the shim. It stays in the daemon's namespaces, which the shim may
leave, and it may block, which the shim must not. The shim sends it log records through a socket
pair, whose kernel buffer is the only queue. It sends back notices for the task's own log.

Invariants:
- The shim never waits for the forwarder. Records that do not fit in the queue are counted, and are
  still written to the task's own log.
- A task's output controls only the text of a message, never its fields or its boundaries.
- The forwarder exits within about `FLUSH_S` after the shim.

Source: systemd's "Native Journal Protocol", RFC 3164, RFC 5424, RFC 6587 section 3.4.2.
"""

import contextlib
import gc
import os
import select
import signal
import socket
import time

from cluster.linux import syscalls
from cluster.runtime.shim.config import LogForwarding, LogReceiver
from cluster.runtime.shim.log_format import HEADER, LINE_BYTES_MAX, STDERR, LogWriter

JOURNAL = "journal"
"""The format of journald. All others are values of the option `syslog-format`."""
QUEUE_BYTES_MAX = 2 * 1024 * 1024
"""Requested size of the queue. The kernel doubles it, to allow for its overhead."""
SYSLOG_BYTES_MAX = 8000
"""Size limit of a syslog message. rsyslog would parse the rest of a longer one as a new message."""
TIMEOUT_S = 10.0
RETRY_S = 1.0
FLUSH_S = 10
NOTICE_INTERVAL_S = 600.0
"""Minimum time between two notices that the receiver fails."""
_BATCH_RECORDS_MAX, _BATCH_BYTES_MAX = 1024, 128 * 1024
"""That many records from one read of the shim always fit in that many bytes."""
_SO_SNDBUFFORCE = 32
_ERROR, _INFO = 3, 6
_CONTROL_CODES = {code: f"#{code:03o}" for code in (*range(32), 127) if code != ord("\t")}
"""Replacements for control characters, in rsyslog's notation."""


def start(forwarding: LogForwarding, daemon: socket.socket) -> socket.socket:
    """Fork a forwarder that does not keep `daemon` open, and return the shim's connection to it."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        try:
            ours.close()
            daemon.close()
            syscalls.set_name("hw-log")
            syscalls.set_undumpable()  # it has inherited the task's secrets
            syscalls.set_capabilities(0)
            gc.enable()
            _forward(theirs, forwarding)
        finally:
            os._exit(0)
    theirs.close()
    ours.setblocking(False)
    for option in (socket.SO_SNDBUF, _SO_SNDBUFFORCE):  # only root may exceed net.core.wmem_max
        with contextlib.suppress(PermissionError):
            ours.setsockopt(socket.SOL_SOCKET, option, QUEUE_BYTES_MAX)
    return ours


class LogQueue:
    """The shim's end of the queue. The shim passes the poll events of `descriptor` to `serve`."""

    def __init__(self, forwarder: socket.socket, log: LogWriter, poll: select.poll) -> None:
        self.descriptor = forwarder.fileno()
        self._forwarder = forwarder
        self._log = log
        self._poll = poll
        self._dropped = 0
        log.on_records = self._send
        poll.register(forwarder, select.POLLIN)

    def serve(self, events: int) -> None:
        """Log the forwarder's notice, and the number of dropped lines once there is room again."""
        self._poll.register(self._forwarder, select.POLLIN)
        if events & select.POLLHUP:
            self._poll.unregister(self._forwarder)
            self._log.on_records = None
            self._log.note(b"log forwarding stopped: its process was killed", time.time_ns())
        if events & select.POLLOUT and self._dropped:
            count, self._dropped = self._dropped, 0
            notice = b"%d lines were not forwarded: the receiver is slow or unreachable" % count
            self._log.note(notice, time.time_ns())
        with contextlib.suppress(OSError):
            if notice := self._forwarder.recv(_BATCH_BYTES_MAX):
                self._log.note(notice, time.time_ns())

    def _send(self, records: list[bytes]) -> None:
        for at in range(0, len(records), _BATCH_RECORDS_MAX):
            batch = records[at : at + _BATCH_RECORDS_MAX]
            try:
                self._forwarder.send(b"".join(batch))
            except OSError:
                self._dropped += len(batch)
        if self._dropped:
            self._poll.register(self._forwarder, select.POLLIN | select.POLLOUT)


def journal_field(name: str, value: bytes) -> bytes:
    """Encode a field with an explicit length, so that its value may contain any bytes."""
    return b"%s\n%s%s\n" % (name.encode(), len(value).to_bytes(8, "little"), value)


def messages(forwarding: LogForwarding, stream: int, time_ns: int, line: bytes) -> list[bytes]:
    """Return the messages for a line that a task wrote to `stream` at the Unix time `time_ns`."""
    _, style, facility, origin = forwarding
    severity = _ERROR if stream == STDERR else _INFO
    is_partial = len(line) == LINE_BYTES_MAX and not line.endswith(b"\n")
    if not is_partial:
        line = line.rstrip(b"\r\n")
    if style == JOURNAL:
        fields = f"PRIORITY={severity}\nSYSLOG_TIMESTAMP={_rfc3339(time_ns, is_precise=True)}\n"
        if is_partial:
            fields += "CONTAINER_PARTIAL_MESSAGE=true\n"
        return [fields.encode() + origin + journal_field("MESSAGE", line)]
    if style.startswith("rfc5424"):
        stamp = f"1 {_rfc3339(time_ns, is_precise=style == 'rfc5424micro')}"
    else:
        stamp = time.strftime("%b %e %H:%M:%S", time.localtime(time_ns // 10**9))
    header = b"<%d>%s %s " % (8 * facility + severity, stamp.encode(), origin)
    text = line.decode("latin-1").translate(_CONTROL_CODES).encode("latin-1")
    size = SYSLOG_BYTES_MAX - len(header) - 1
    return [header + text[at : at + size] + b"\n" for at in range(0, len(text), size)]


def _rfc3339(time_ns: int, *, is_precise: bool) -> str:
    seconds, microseconds = divmod(time_ns // 1000, 10**6)
    fraction = f".{microseconds:06}" if is_precise else ""
    return time.strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z", time.gmtime(seconds))


def _forward(shim: socket.socket, forwarding: LogForwarding) -> None:
    sender = _Sender(shim, forwarding[0])
    sender.send(b"")  # reports a wrong address even if the task exits at once
    while batch := shim.recv(_BATCH_BYTES_MAX):
        at = 0
        while at < len(batch):
            length, time_ns, stream = HEADER.unpack_from(batch, at)
            at += HEADER.size + length
            for message in messages(forwarding, stream, time_ns, batch[at - length : at]):
                sender.send(message)


class _Sender:
    """A connection to the receiver, which is opened again after an error."""

    def __init__(self, shim: socket.socket, receiver: LogReceiver) -> None:
        self._shim = shim
        self._receiver = receiver
        self._connection: socket.socket | None = None
        self._failures = 0
        self._next_notice_at = 0.0
        self._shim_exit = select.poll()
        self._shim_exit.register(shim, select.POLLHUP)

    def send(self, message: bytes) -> None:
        """Connect and send a message, unless it is empty. Retry until that succeeds."""
        while True:
            if self._shim_exit.poll(0):
                self._shim_exit.unregister(self._shim)
                signal.alarm(FLUSH_S)  # terminates this process
            try:
                connection = self._connected()
                if message:
                    connection.sendall(message)
            except OSError as error:
                self._fail(error)
            else:
                return

    def _connected(self) -> socket.socket:
        if (old := self._connection) is not None:
            # The first write to a connection that the receiver has closed would be lost silently.
            if not select.select([old], [], [], 0)[0] or old.recv(_BATCH_BYTES_MAX):
                return old
            old.close()
        transport, host, port = self._receiver
        kind = socket.SOCK_STREAM if transport in ("tcp", "unix") else socket.SOCK_DGRAM
        address: str | tuple[object, ...]
        family, address = socket.AF_UNIX, host
        if port:  # a `str` would need the codec idna, which can no longer be imported
            found = socket.getaddrinfo(host.encode(), port, type=kind)
            family, _, _, _, address = found[self._failures % len(found)]
        self._connection = socket.socket(family, kind)
        self._connection.settimeout(TIMEOUT_S)
        self._connection.connect(address)
        return self._connection

    def _fail(self, error: OSError) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        self._failures = self._failures + 1
        if time.monotonic() >= self._next_notice_at:
            self._next_notice_at = time.monotonic() + NOTICE_INTERVAL_S
            with contextlib.suppress(OSError):
                self._shim.send(f"failed to forward the log, retrying: {error}".encode())
        time.sleep(RETRY_S)
