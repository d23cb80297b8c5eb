"""The speaker itself: moves packets between the tunnel and the wire, and does what a daemon asks.

One thread, one epoll set. Each wake-up takes a bounded number of packets from each side, so a large
burst delays a request by milliseconds.

Invariants: trouble with a request ends its connection, trouble with a packet costs that packet;
the process ends with its tunnel device, and when no daemon can find it any more.
"""

from __future__ import annotations

import gc
import os
import select
import socket
from collections.abc import Callable, Sequence
from time import monotonic

from dataplane.sidecar.privileges import WIREGUARD, drop_privileges
from dataplane.sidecar.server import ORPHAN_CHECK_S, ControlServer, log, prepare_process
from dataplane.wireguard.device import Device
from dataplane.wireguard.messages import Command, WireGuardStatus, decode_request, encode_status
from dataplane.wireguard.udp import UdpSocket

FILE_BYTES_MAX = 16 * 1024 * 1024
"""Of the log, and of an answer: thousands of peers."""
PACKETS_MAX = 44
"""That are read from the tunnel at once: as many full ones make one bundle for the wire."""
RECEIVES_MAX = 8
"""Bundles that are taken from the wire at once."""
_PACKET_BYTES_MAX = 65535


def run(listening: socket.socket, arguments: Sequence[str]) -> None:
    """Drop privileges and forward packets until the sidecar is stopped.

    Args:
        listening: The listening control socket.
        arguments: The descriptor numbers of the TUN device and of the UDP socket.
    """
    tunnel, udp = map(int, arguments)
    prepare_process(FILE_BYTES_MAX)
    process = WireGuardProcess(listening, tunnel, UdpSocket(socket.socket(fileno=udp)))
    drop_privileges(WIREGUARD)
    gc.collect()
    gc.freeze()
    process.run()


class WireGuardProcess:
    """The loop around a `Device`."""

    def __init__(self, listening: socket.socket, tunnel: int, udp: UdpSocket) -> None:
        """Take over the descriptors."""
        self._device = Device(os.urandom)
        self._control = ControlServer(listening, self._handle_request)
        self._tunnel, self._udp = tunnel, udp
        self._check_at = 0.0
        self._is_stopping = False
        self._refused = 0
        """Packets that the tunnel device did not take."""
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[], None]] = {}
        os.set_blocking(tunnel, False)
        self._watch(tunnel, self._read_tunnel)
        self._watch(udp.fileno(), self._read_udp)
        self._watch(self._control.fileno(), self._control.handle_events)

    def run(self) -> None:
        """Serve until told to stop."""
        device, poll, handlers = self._device, self._epoll.poll, self._handlers
        while not self._is_stopping:
            for descriptor, _ in poll(max(0.0, min(device.wake_at, self._check_at) - monotonic())):
                handlers[descriptor]()
                self._flush()
            now = monotonic()
            if device.wake_at <= now:
                device.tick(now)
                self._flush()
            if self._check_at <= now:
                self._check_at = now + ORPHAN_CHECK_S
                self._stop_if_orphaned()
        os.close(self._tunnel)
        self._udp.close()  # before daemons see that their connections end
        self._control.close()

    def _watch(self, descriptor: int, handler: Callable[[], None]) -> None:
        self._handlers[descriptor] = handler
        self._epoll.register(descriptor, select.EPOLLIN)

    def _stop_if_orphaned(self) -> None:
        """End if nobody can find this process: it would keep the device from the next one."""
        if self._control.is_orphaned():
            log("the socket has gone, ending")
            self._is_stopping = True

    def _flush(self) -> None:
        for burst in self._device.take_outgoing():
            self._udp.send(burst.datagrams, burst.address)

    def _read_tunnel(self) -> None:
        packets: list[bytes] = []
        try:
            while len(packets) < PACKETS_MAX:
                packets.append(os.read(self._tunnel, _PACKET_BYTES_MAX))
        except BlockingIOError:
            pass
        except OSError as error:
            log(f"the tunnel device has gone, ending: {error!r}")
            self._is_stopping = True
        if packets:
            self._device.send(packets, monotonic())

    def _read_udp(self) -> None:
        write, tunnel = os.write, self._tunnel
        for _ in range(RECEIVES_MAX):
            received = self._udp.receive()
            if received is None:
                return
            for packet in self._device.receive_untrusted(
                received.data, received.size, received.source, monotonic()
            ):
                try:
                    write(tunnel, packet)
                except OSError:  # the device is down
                    self._refused += 1

    def _handle_request(
        self, message: bytes, sockets: list[socket.socket]
    ) -> tuple[bytes, Sequence[int]]:
        for unexpected in sockets:
            unexpected.close()
        request = decode_request(message)
        match request.command:
            case Command.SET_PEERS:
                self._device.set_peers(request.peers, monotonic())
            case Command.STOP:
                self._is_stopping = True
            case Command.STATUS:
                pass
        return encode_status(self._status()), ()

    def _status(self) -> WireGuardStatus:
        dropped = {
            **self._device.dropped, "unsendable": self._udp.failed, "refused": self._refused
        }  # fmt: skip
        peers = tuple(self._device.peers(monotonic()))
        return WireGuardStatus(self._device.public_key, peers, dropped)
