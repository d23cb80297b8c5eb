"""The asyncio I/O layer for `GossipProtocol`: one UDP socket, one TCP listener and one timer.

This module contains no protocol logic. After every input, `flush` delivers the protocol's events,
sends its output and resets the timer. Streams are one-way and use mutual TLS, so the certificate
identifies the remote node. Each frame has a 4-byte big-endian length prefix.

Invariants:
    Socket errors and invalid input are counted and are never fatal. A bug terminates `run`.
    Timers run after the datagrams that were waiting, unless a flood keeps the socket full.
    At most one host check (a TCP connection that a suspect's kernel accepts) is open per member.
    At most `STREAMS_MAX` streams are open in each direction, each for at most `_STREAM_S`.
    At most `HANDSHAKES_MAX` TLS handshakes from members' addresses are in progress, and as many
        from other addresses. A client that opens more evicts only its own (see `connections`).
"""

import asyncio
import contextlib
import logging
import socket
import ssl
import struct
from collections.abc import Callable, Generator

from gossip.connections import AcceptQueue, ConnectionLimit
from gossip.messages import Address
from gossip.outbox import StreamPush
from gossip.protocol import GossipProtocol
from gossip.views import Event, TransportCounters

logger = logging.getLogger(__name__)

type Contexts = Callable[[], ssl.SSLContext]
"""A function that returns the TLS context for each connection, so that renewed certificates apply.
"""

_DATAGRAM_BYTES_MAX = 9216
_BATCH = 64
"""Maximum number of datagrams read before the responses are sent."""
_BATCHES_PER_TIMER = 4
_DEFERRALS_MAX = 8
"""Number of loop turns that a timer may wait for queued datagrams. They empty a full buffer."""
_HOST_CHECK_S = 1.0
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
"""Value of `SO_LINGER`. The listener defers `accept`, so a reset connection never wakes it."""
_SEND_TRIES = 3
"""A send can fail with the ICMP error of an earlier datagram, and is then repeated."""
_BUFFER_BYTES = 1 << 20
"""Size of the UDP socket's receive buffer."""
STREAMS_MAX = 16
_STREAMS_PER_NODE_MAX = 4
HANDSHAKES_MAX = 64
"""Maximum number of concurrent inbound TLS handshakes, each of which holds large buffers.

The limit applies once to the addresses of cluster members, and once to all other addresses.
"""
_HANDSHAKE_S = 5.0
_STREAM_S = 10.0
"""Limit on the lifetime of a stream, including its handshake."""
_LENGTH_BYTES = 4
"""Size of a frame's length prefix."""
_FRAME_BYTES_MAX = 4 << 20
_STREAM_BYTES_MAX = 20 << 20
_PORT_TRIES = 32
"""Number of free UDP ports that are tried for port 0, until one is also free for TCP."""
_ACCEPT_PAUSE_S = 0.1
_IP_FREEBIND = 15
"""Socket option that allows binding an address that is not usable yet (see ip(7))."""


class Sockets:
    """A node's gossip UDP socket and TCP listener, bound to the same port."""

    def __init__(self, bind: Address) -> None:
        """Bind both sockets. Port 0 selects a port that is free for both UDP and TCP.

        Raises:
            OSError: If the address cannot be bound.
        """
        host, port = bind
        for attempt in range(_PORT_TRIES):
            self.udp = _open(host, port, socket.SOCK_DGRAM)
            try:
                self.tcp = _open(host, self.udp.getsockname()[1], socket.SOCK_STREAM)
            except OSError:
                self.udp.close()
                if port or attempt == _PORT_TRIES - 1:
                    raise
            else:
                self.accepting = AcceptQueue(
                    self.tcp, waiting_max=HANDSHAKES_MAX, defer_accept_s=_HANDSHAKE_S
                )
                return

    @property
    def port(self) -> int:
        """The port number of both sockets."""
        return int(self.udp.getsockname()[1])

    def close(self) -> None:
        """Close the UDP socket, the TCP listener and all queued connections."""
        self.udp.close()
        self.accepting.close()


class Transport:
    """Connects a `GossipProtocol` to its sockets and to the event loop's timer."""

    def __init__(
        self,
        protocol: GossipProtocol,
        sockets: Sockets,
        *,
        clock: Callable[[], float],
        wall: Callable[[], float],
        on_event: Callable[[Event], None],
        server_ssl: Contexts,
        client_ssl: Contexts,
        node_of_untrusted: Callable[[bytes], str | None],
    ) -> None:
        """Create a transport that is idle until `run` is called.

        Args:
            protocol: The state machine to drive.
            sockets: Bound sockets, which the caller must close.
            clock: Returns monotonic time, in seconds.
            wall: Returns Unix time, in seconds.
            on_event: Called with each protocol event.
            server_ssl: Returns the TLS context for an inbound stream.
            client_ssl: Returns the TLS context for an outbound stream.
            node_of_untrusted: Returns the node ID in a DER certificate, or None if the certificate
                belongs to another cluster.
        """
        self.counters = TransportCounters()
        self._protocol = protocol
        self._sockets = sockets
        self._clock = clock
        self._wall = wall
        self._on_event = on_event
        self._server_ssl = server_ssl
        self._client_ssl = client_ssl
        self._node_of_untrusted = node_of_untrusted
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")
        self._streams_in = ConnectionLimit[socket.socket](STREAMS_MAX, _STREAMS_PER_NODE_MAX)
        """Inbound streams, by node ID."""
        self._member_handshakes = ConnectionLimit[socket.socket](HANDSHAKES_MAX)
        self._other_handshakes = ConnectionLimit[socket.socket](HANDSHAKES_MAX)
        """TLS handshakes in progress from addresses of non-members, by source address."""
        self._streams_out = 0
        self._deferrals = 0
        """Number of consecutive times that the timer was postponed for queued datagrams."""
        self._host_checks: dict[str, tuple[socket.socket, float]] = {}
        """The connecting socket and the start time of each host check, by node ID."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._group: asyncio.TaskGroup | None = None
        self._failure: asyncio.Future[None] | None = None

    async def run(self) -> None:
        """Send and receive gossip traffic until canceled."""
        loop = self._loop = asyncio.get_running_loop()
        self._failure = loop.create_future()
        loop.add_reader(self._sockets.udp, self._call, self._on_readable)
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                try:
                    group.create_task(self._accept(group))
                    self.flush()
                    await self._failure
                finally:
                    self._group = None  # it refuses new tasks while it waits for the old ones
        finally:
            self._loop = None
            loop.remove_reader(self._sockets.udp)
            self._end_host_checks(float("inf"))
            if self._timer is not None:
                self._timer.cancel()

    def flush(self) -> None:
        """Deliver the protocol's events, send its pending output, and reset the timer.

        Must be called after every call that changes the protocol's state.
        """
        if self._loop is None:
            return
        for event in self._protocol.events():
            self._on_event(event)
        for data, address in self._protocol.datagrams_to_send():
            self._send(data, address)
        for push in self._protocol.streams_to_send():
            self._start_push(push)
        for node_id, address in self._protocol.hosts_to_check().items():
            self._start_host_check(node_id, address)
        due = self._protocol.next_timer()
        if self._timer is None or due != self._timer_at:
            if self._timer is not None:
                self._timer.cancel()  # cheaper than a needless wakeup
            self._timer_at = due
            delay_s = max(0.0, due - self._clock())
            self._timer = self._loop.call_later(delay_s, self._call, self._on_timer)

    def _send(self, data: bytes, address: Address) -> None:
        for _ in range(_SEND_TRIES):
            try:
                self._sockets.udp.sendto(data, address)
            except ConnectionRefusedError:  # ICMP error for an earlier datagram, so retry
                pass
            except OSError:  # no route, no buffer or wrong address family: treat as packet loss
                break
            else:
                return
        self.counters.send_errors += 1

    def _call(self, callback: Callable[[], None]) -> None:
        """Run an event loop callback. Any exception is a bug, and is re-raised by `run`."""
        try:
            callback()
        except Exception as exc:  # noqa: BLE001 - the event loop would only log it
            if self._failure is not None and not self._failure.done():
                self._failure.set_exception(exc)

    def _on_timer(self) -> None:
        """Read the queued datagrams, and then run the protocol's timers.

        In the other order, a probe would time out although its reply has arrived. If datagrams are
        left, the timers stay due, and `flush` schedules another call for the next loop turn.
        """
        self._timer = None
        is_deferred = not self._drain_socket() and self._deferrals < _DEFERRALS_MAX
        self._deferrals = self._deferrals + 1 if is_deferred else 0
        now = self._clock()
        self._protocol.set_wall_offset(self._wall() - now)
        self._end_host_checks(now)
        if not is_deferred and self._protocol.next_timer() <= now:
            self._protocol.handle_timer(now=now)
        self.flush()

    def _start_host_check(self, node_id: str, address: Address) -> None:
        """Connect to a suspect's port. Its kernel accepts even while its daemon is stalled."""
        if node_id in self._host_checks:
            self._host_checks.pop(node_id)[0].close()
        with contextlib.suppress(OSError):  # the suspect is then pinged instead
            connection = _socket(address[0], socket.SOCK_STREAM)
            self._host_checks[node_id] = connection, self._clock()
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            connection.connect_ex(address)

    def _end_host_checks(self, now: float) -> None:
        """Report the established connections, and close them along with the expired ones.

        The sockets are polled, because a task would learn the result several loop turns later.
        """
        for node_id, (connection, started_at) in list(self._host_checks.items()):
            try:
                connection.getpeername()
            except OSError:
                if now < started_at + _HOST_CHECK_S:
                    continue
            else:
                self._protocol.host_accepted(node_id)
            self._host_checks.pop(node_id)[0].close()

    def _on_readable(self) -> None:
        self._receive_batch()
        self.flush()

    def _drain_socket(self) -> bool:
        """Receive up to `_BATCHES_PER_TIMER` batches, and return whether no datagram is left."""
        return any(self._receive_batch() for _ in range(_BATCHES_PER_TIMER))

    def _receive_batch(self) -> bool:
        """Pass queued datagrams to the protocol, and return whether none are left."""
        for _ in range(_BATCH):
            try:
                data, address = self._sockets.udp.recvfrom(_DATAGRAM_BYTES_MAX)
            except BlockingIOError, InterruptedError:
                return True
            except OSError:  # an ICMP error of an earlier datagram
                self.counters.receive_errors += 1
                continue
            source = (str(address[0]), int(address[1]))
            self._protocol.receive_datagram(data, source, now=self._clock())
        return False

    async def _accept(self, group: asyncio.TaskGroup) -> None:
        while True:
            try:
                connection, source = await self._sockets.accepting.accept()
            except OSError as exc:  # out of file descriptors, or the client disconnected
                self.counters.receive_errors += 1
                logger.warning("failed to accept gossip connection error=%s", exc)
                await asyncio.sleep(_ACCEPT_PAUSE_S)
            else:
                self.counters.streams_shed = self._sockets.accepting.shed
                group.create_task(self._serve(connection, source))

    async def _serve(self, connection: socket.socket, source: Address) -> None:
        self._sockets.accepting.claim(connection)
        context = self._server_ssl()
        reader = asyncio.StreamReader()
        transport: asyncio.BaseTransport | None = None
        self.counters.streams_in += 1
        try:
            async with asyncio.timeout(_STREAM_S):
                with self._counted(self._handshakes_at(source[0]), source[0], connection):
                    transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                        lambda: asyncio.StreamReaderProtocol(reader),
                        connection,
                        ssl=context,
                        ssl_handshake_timeout=_HANDSHAKE_S,
                    )
                peer = self._peer(transport)
                with self._counted(self._streams_in, peer, connection):
                    await self._read_frames(reader, peer)
        except (OSError, TimeoutError, asyncio.IncompleteReadError, _InvalidStreamError) as exc:
            self.counters.streams_broken += 1
            logger.debug("inbound gossip stream failed peer=%s error=%r", source[0], exc)
            exc.__traceback__ = None  # break a reference cycle that would retain TLS buffers
        finally:
            _abort(transport)
            connection.close()

    def _handshakes_at(self, host: str) -> ConnectionLimit[socket.socket]:
        is_member = self._protocol.is_member_host(host)
        return self._member_handshakes if is_member else self._other_handshakes

    @contextlib.contextmanager
    def _counted(
        self, limit: ConnectionLimit[socket.socket], holder: str, connection: socket.socket
    ) -> Generator[None]:
        """Register a connection with `limit`, and shut down any connection that this evicts."""
        surplus = limit.add(holder, connection)
        if surplus is not None:
            self.counters.streams_refused += 1
            with contextlib.suppress(OSError):  # already closed
                surplus.shutdown(socket.SHUT_RDWR)
        try:
            yield
        finally:
            limit.remove(holder, connection)

    def _peer(self, transport: asyncio.BaseTransport) -> str:
        """Return the node ID from the remote side's TLS certificate."""
        tls = transport.get_extra_info("ssl_object")
        peer = self._node_of_untrusted(tls.getpeercert(binary_form=True) or b"")
        if peer is None:
            raise _InvalidStreamError(
                "the peer's certificate does not belong to a node of this cluster"
            )
        return peer

    def _check_peer(self, transport: asyncio.BaseTransport, node_id: str) -> None:
        peer = self._peer(transport)
        if peer != node_id:
            self.counters.streams_wrong_peer += 1
            raise _InvalidStreamError(
                f"connected to the wrong node: expected {node_id}, got {peer}"
            )

    async def _read_frames(self, reader: asyncio.StreamReader, peer: str) -> None:
        total = 0
        while True:
            head = await reader.read(_LENGTH_BYTES)
            if not head:
                return
            head += await reader.readexactly(_LENGTH_BYTES - len(head))
            size = int.from_bytes(head, "big")
            total += size
            if size > _FRAME_BYTES_MAX or total > _STREAM_BYTES_MAX:
                raise _InvalidStreamError(
                    f"node {peer} sent too much gossip data: a frame of {size} bytes "
                    f"(limit {_FRAME_BYTES_MAX}), {total} bytes in total (limit "
                    f"{_STREAM_BYTES_MAX})"
                )
            frame = await reader.readexactly(size)
            if not self._protocol.receive_frame(frame, peer=peer, now=self._clock()):
                raise _InvalidStreamError(
                    f"node {peer} sent malformed gossip data, or is not a member of this cluster"
                )
            self.flush()
            await asyncio.sleep(0)  # yield, because many small frames may be buffered

    def _start_push(self, push: StreamPush) -> None:
        if self._group is None or self._streams_out >= STREAMS_MAX:
            self._protocol.stream_done(push.node_id, is_sent=False, now=self._clock())
            return
        self._streams_out += 1
        self._group.create_task(self._push(push))

    async def _push(self, push: StreamPush) -> None:
        context = self._client_ssl()
        is_sent = False
        writer: asyncio.StreamWriter | None = None
        try:
            async with asyncio.timeout(_STREAM_S):
                host, port = push.address
                _, writer = await asyncio.open_connection(host, port, ssl=context)
                self._check_peer(writer.transport, push.node_id)
                for frame in push.frames:
                    writer.write(len(frame).to_bytes(_LENGTH_BYTES, "big") + frame)
                    await writer.drain()
                writer.close()
                await writer.wait_closed()
                is_sent = True
        except (OSError, TimeoutError, _InvalidStreamError) as exc:
            logger.debug("failed to send gossip stream peer=%s error=%r", push.address[0], exc)
        finally:
            self._streams_out -= 1
            if writer is not None:
                _abort(writer.transport)
            self._protocol.stream_done(push.node_id, is_sent=is_sent, now=self._clock())


class _InvalidStreamError(Exception):
    """A gossip stream contains invalid data, or is connected to the wrong node."""


def _abort(transport: asyncio.BaseTransport | None) -> None:
    if isinstance(transport, asyncio.WriteTransport):
        with contextlib.suppress(OSError):
            transport.abort()


def _socket(host: str, kind: socket.SocketKind) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.socket(family, kind | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)


def _open(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    opened = _socket(host, kind)
    try:
        if kind == socket.SOCK_STREAM:
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        if opened.family is socket.AF_INET6:  # duplicate address detection may still be in progress
            opened.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        opened.bind((host, port))
    except OSError:
        opened.close()
        raise
    return opened
