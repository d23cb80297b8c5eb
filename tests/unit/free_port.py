"""Port selection for tests that must configure a port before anything listens on it."""

import os
import socket
from contextlib import ExitStack, suppress
from random import Random

PORTS = range(20_000, 32_768)
"""Linux assigns client ports from 32768 up (`ip_local_port_range`), so no client takes these."""
_reservations: list[int] = []
"""File descriptors."""


def free_port(candidates: range = PORTS) -> int:
    """Return a port that is free for TCP and UDP, and that no running test has been given.

    The name of an abstract Unix socket reserves the port. Like a port, it is unique in the network
    namespace, so it also excludes the tests of other processes and users.
    """
    for port in Random().sample(candidates, min(100, len(candidates))):
        with suppress(OSError), ExitStack() as held:
            reservation = held.enter_context(socket.socket(socket.AF_UNIX))
            reservation.bind(f"\0hivewire-test-port-{port}")
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                held.enter_context(socket.socket(type=kind)).bind(("", port))
            _reservations.append(reservation.detach())
            return port
    raise AssertionError("no port is free")


def release_ports() -> None:
    """End the reservations of this process, after a test."""
    while _reservations:
        os.close(_reservations.pop())


def free_range(count: int) -> int:
    """Return the first of `count` consecutive free ports."""
    while True:
        first = free_port(PORTS[: len(PORTS) - count + 1])
        try:
            for following in range(first + 1, first + count):
                free_port(range(following, following + 1))
        except AssertionError:
            continue
        return first
