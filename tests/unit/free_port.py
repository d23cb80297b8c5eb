"""Port selection for tests that must configure a port before anything listens on it."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress
from random import Random


def free_port() -> int:
    """Return a port that is free for TCP and UDP, and below the ephemeral range.

    Linux assigns client ports from 32768 up (`ip_local_port_range`), so no client takes this one.
    """
    for port in Random().sample(range(20_000, 32_768), 100):
        with suppress(OSError), ExitStack() as held:
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                held.enter_context(socket.socket(type=kind)).bind(("", port))
            return port
    raise AssertionError("no port is free")
