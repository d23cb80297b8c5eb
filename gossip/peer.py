"""The facade: what the rest of the program uses of this room, with `gossip.core`.

A Peer is made, told what to attach to and publish, and run; it may be told at any time, before
`run` too. It moves opaque scopes, keys and values. Views are level-triggered: `watch` says that
something changed, `members` and `records` say what is.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import ssl
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random

from gossip.core import GossipConfig
from gossip.keys import NodeKeys, SecretKeys
from gossip.members import MemberEntry
from gossip.messages import NODE_ID_CHARS_MAX, Address, InvalidError, MemberState
from gossip.protocol import GossipProtocol
from gossip.transport import Sockets, Transport
from gossip.views import (
    Event,
    GossipStats,
    IdentityConflict,
    LogView,
    MemberChanged,
    MemberView,
    PathChanged,
    RecordView,
    ResponsivenessChanged,
    StoredView,
    TransportCounters,
)

__all__ = [
    "Address",
    "GossipConfig",
    "GossipStats",
    "InvalidError",
    "LogView",
    "MemberEntry",
    "MemberState",
    "MemberView",
    "Peer",
    "PeerStats",
    "RecordView",
    "SecretKeys",
    "StoredView",
]

logger = logging.getLogger(__name__)

_LEAVE_S = 1.0
"""Longest that `leave` waits for the news to spread."""
_LEAVE_TICK_S = 0.02


@dataclass(frozen=True, slots=True)
class PeerStats:
    """What a peer counts."""

    protocol: GossipStats
    transport: TransportCounters
    """A copy is not needed: it is replaced when the peer runs again."""


class Peer:
    """This node among the others."""

    def __init__(
        self,
        *,
        node_id: str,
        cluster_id: str,
        data_address: str,
        config: GossipConfig,
        keys: NodeKeys,
        rng: Random,
        server_ssl: Callable[[], ssl.SSLContext],
        client_ssl: Callable[[], ssl.SSLContext],
        node_of_untrusted: Callable[[bytes], str | None],
    ) -> None:
        """Begin a new life of this node. Raises InvalidError for unusable arguments.

        server_ssl, client_ssl: return the TLS context of the next stream, so that renewed
        certificates are used. node_of_untrusted: returns the node that a certificate (DER) was
        issued to; None: it is of another cluster.
        """
        if not 0 < len(node_id) <= NODE_ID_CHARS_MAX or not node_id.isascii():
            raise InvalidError(f"node id {node_id!r} is not 1 to {NODE_ID_CHARS_MAX} ASCII chars")
        _check_ip(data_address)
        self.node_id = node_id
        self.ready = asyncio.Event()
        """Set while the sockets are open."""
        self.advertised: Address | None = None
        """Where others reach this peer, once it is ready."""
        self._clock, self._data_address, self._server_ssl = time.monotonic, data_address, server_ssl
        self._client_ssl, self._node_of_untrusted = client_ssl, node_of_untrusted
        self._transport: Transport | None = None
        self._watchers: set[asyncio.Event] = set()
        self._protocol = GossipProtocol(
            node_id=node_id,
            cluster_id=cluster_id,
            config=config,
            keys=keys,
            rng=rng,
            wall_offset_s=_unix_s() - self._clock(),
        )

    async def run(self, bind: Address, advertise: Address) -> None:
        """Serve until cancelled; only once. An advertised port of 0 stands for the bound one.

        Raises OSError if the port cannot be bound, InvalidError if an address is no IP address.
        """
        _check_ip(advertise[0])
        sockets = Sockets(bind)
        transport = Transport(
            self._protocol,
            sockets,
            clock=self._clock,
            wall=_unix_s,
            on_event=self._on_event,
            server_ssl=self._server_ssl,
            client_ssl=self._client_ssl,
            node_of_untrusted=self._node_of_untrusted,
        )
        try:
            self.advertised = (advertise[0], advertise[1] or sockets.port)
            self._protocol.start(self.advertised, self._data_address, now=self._clock())
            self._transport = transport
            self.ready.set()
            logger.info("gossip serves node=%s port=%d", self.node_id, sockets.port)
            await transport.run()
        finally:
            self.ready.clear()
            sockets.close()

    def set_members(self, listed: Iterable[MemberEntry]) -> None:
        """Take the managers' list of nodes, in place of the last: nobody else is a member."""
        self._protocol.set_members(listed, now=self._clock())
        self._flush()

    def attach(self, scope: str) -> None:
        """Take part in a scope; nothing happens if this node does already. Raises InvalidError."""
        self._protocol.attach(scope, now=self._clock())
        self._flush()

    def detach(self, scope: str) -> None:
        """Leave a scope; this node's records in it are gone, for everyone."""
        self._protocol.detach(scope, now=self._clock())
        self._flush()

    def publish(self, scope: str, key: str, value: bytes) -> None:
        """Say something in an attached scope; nothing happens if it is said already.

        Raises InvalidError if the scope is not attached or a limit is passed.
        """
        self._protocol.publish(scope, key, value, now=self._clock())
        self._flush()

    def withdraw(self, scope: str, key: str) -> None:
        """Take back what was published under `key`, if anything."""
        self._protocol.withdraw(scope, key, now=self._clock())
        self._flush()

    def members(self) -> Sequence[MemberView]:
        """Return what is believed of every known node, this one first."""
        return self._protocol.members()

    def records(self, scope: str) -> Sequence[RecordView]:
        """Return the visible records of an attached scope, by owner and key, own ones included."""
        return self._protocol.records(scope)

    def logs(self) -> Sequence[LogView]:
        """Return what is held of every owner's log in every scope, by scope and owner."""
        return self._protocol.logs()

    def stored(self, scope: str) -> Sequence[StoredView]:
        """Return every record held in a scope, hidden and deleted ones included."""
        return self._protocol.stored(scope)

    def unix_s(self, at: float) -> float:
        """Return the unix time of a moment on this node's monotonic clock, by the clocks now."""
        return _unix_s() - self._clock() + at

    @contextmanager
    def watch(self) -> Generator[asyncio.Event]:
        """Lend an event that every change of members or records sets."""
        changed = asyncio.Event()
        self._watchers.add(changed)
        try:
            yield changed
        finally:
            self._watchers.discard(changed)

    async def leave(self) -> None:
        """Tell the others that this node leaves, and give the news a moment to spread."""
        self._protocol.leave(now=self._clock())
        self._flush()
        if self._transport is None:
            return
        deadline = self._clock() + _LEAVE_S
        while not self._protocol.is_idle and self._clock() < deadline:  # noqa: ASYNC110 - bounded
            await asyncio.sleep(_LEAVE_TICK_S)

    def stats(self) -> PeerStats:
        """Return the counters."""
        transport = TransportCounters() if self._transport is None else self._transport.counters
        return PeerStats(self._protocol.stats(), transport)

    def _flush(self) -> None:
        if self._transport is not None:
            self._transport.flush()

    def _on_event(self, event: Event) -> None:
        match event:
            case MemberChanged():
                logger.info("member changed node=%s state=%s", event.node_id, event.state.name)
            case PathChanged(is_relay_only=True):
                logger.warning(
                    "member is reached through others only, its address or the way there is wrong "
                    "node=%s",
                    event.node_id,
                )
            case PathChanged():
                logger.info("member is reached directly again node=%s", event.node_id)
            case ResponsivenessChanged(node_id, is_unresponsive):
                logger.info(
                    "member responsiveness changed node=%s responsive=%s",
                    node_id,
                    not is_unresponsive,
                )
            case IdentityConflict():
                logger.warning(
                    "two machines speak as one member (a copied disk?): stop one of them, "
                    "remove its state, and let it join anew node=%s",
                    event.node_id,
                )
            case _:
                pass
        self._wake()

    def _wake(self) -> None:
        for changed in self._watchers:
            changed.set()


def _unix_s() -> float:
    return time.time_ns() / 1e9


def _check_ip(host: str) -> None:
    try:
        ipaddress.ip_address(host)
    except ValueError as exc:
        raise InvalidError(f"{host!r} is not an IP address") from exc
