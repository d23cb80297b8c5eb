"""The daemon's side of a speaker."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from dataplane.sidecar.client import ControlClient
from dataplane.wireguard.messages import (
    Command,
    PeerState,
    WireGuardPeer,
    WireGuardRequest,
    WireGuardStatus,
    decode_status,
    encode_request,
)

SOCKET, LOG = "speaker.sock", "speaker.log"
"""In the run directory."""
_PROGRAM = Path(__file__).with_name("__main__.py")


class WireGuardClient(ControlClient):
    """A connection to a running speaker."""

    name = "speaker"
    socket_name = SOCKET
    log_name = LOG

    @classmethod
    def start(cls, directory: Path, tunnel: int, wire: int) -> WireGuardClient:
        """Start a speaker, where none runs, and return it once it works.

        Args:
            directory: the run directory.
            tunnel: a TUN device without packet information. Stays the caller's, as the next one.
            wire: a bound UDP socket.

        Raises:
            OSError: it does not start.
        """
        # The process sees no site-packages by itself; it imports what the daemon would.
        places = [place for place in sys.path if Path(place).is_absolute()]
        arguments = [str(tunnel), str(wire), *places]
        return cls._launch(_PROGRAM, directory, cls.public_key, arguments, (tunnel, wire))

    def public_key(self) -> bytes:
        """Return what others know it by."""
        return self.status().key

    def set_peers(self, peers: Sequence[WireGuardPeer]) -> None:
        """Let it have exactly these peers; sessions of those that stay go on."""
        self._ask(WireGuardRequest(Command.SET_PEERS, tuple(peers)))

    def peers(self) -> list[PeerState]:
        """Return how each peer is."""
        return list(self.status().peers)

    def status(self) -> WireGuardStatus:
        """Return all that it tells of itself."""
        return self._ask(WireGuardRequest(Command.STATUS))

    def stop(self) -> None:
        """Let it end, and return when the tunnel device and the socket are free."""
        self._await_end(lambda: self._ask(WireGuardRequest(Command.STOP)))
        self.close()

    def _ask(self, request: WireGuardRequest) -> WireGuardStatus:
        return self._exchange(encode_request(request), decode_status)
