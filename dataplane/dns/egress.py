"""Applies a sandbox's egress policy to the DNS queries that leave the cluster.

A name that the policy does not list is never forwarded. For a listed one, each public address is
opened before the task learns it, by a *grant*: a datagram from a socket that the daemon has marked.
An nftables rule adds the address to a set during `sendto`, and drops the datagram. This needs
neither privileges nor the daemon (see `dataplane.kernel.rules.egress_rules`).
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Iterable
from ipaddress import ip_address
from itertools import product

from dataplane.addressing import Address
from dataplane.dns.codec import (
    AnswerRecords,
    MalformedQueryError,
    Query,
    Rcode,
    decode_addresses_untrusted,
    encode_response,
    without_extras,
)
from dataplane.dns.history import History, Lookups
from dataplane.egress import GRANT_TIMEOUT_S, EgressPolicy, is_public

GRANT_ADDRESS = "127.72.87.2"
TTL_S_MAX = GRANT_TIMEOUT_S // 2
"""Limit on the TTL that a restricted task sees, so that it asks again before a grant expires."""


class EgressGuard:
    """Filters and records the forwarded queries of one sandbox."""

    def __init__(self, sandbox_id: str) -> None:
        self._sandbox_id = sandbox_id
        self._socket: socket.socket | None = None
        self.policy: EgressPolicy | None = None
        """None allows all names."""
        self.history = History()

    def start_grants(self, marked: socket.socket) -> None:
        """Take ownership of the socket for grants, after the kernel's rules have been written."""
        self.close()
        self._socket, self.history.is_full = marked, False
        self._grant_history()

    def restore(self, lookups: Lookups) -> None:
        """Take over the history of the previous sidecar."""
        self.history.restore(lookups, time.monotonic())
        self._grant_history()

    def close(self) -> None:
        """Close the socket for grants."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def admits(self, query: Query) -> bool:
        """Return whether a query may be forwarded, and record it if not."""
        if self.policy is None or self.policy.ports_of(query.name):
            return True
        self.history.add_denied(query.name, time.monotonic())
        return False

    def outbound(self, query: Query, data: bytes) -> bytes:
        """Return the message to forward. A restricted task cannot add data to its question."""
        return data if self.policy is None else without_extras(query)

    def inbound(self, query: Query, response: bytes, bytes_max: int) -> bytes:
        """Record and grant the addresses in an upstream's response, and return the one to send."""
        try:
            addresses, ttl_s = decode_addresses_untrusted(response, query)
        except MalformedQueryError:
            return response  # it opens nothing
        self.history.add_resolved(query.name, map(str, addresses))
        if self.policy is None or not addresses:
            return response
        self._grant(query.name, addresses)
        answer = AnswerRecords(addresses, min(ttl_s, TTL_S_MAX))
        return encode_response(query, Rcode.NOERROR, answer, bytes_max=bytes_max)

    def _grant_history(self) -> None:
        """Open the addresses that the task may have cached, as far as the policy lists them."""
        for address, name in self.history.resolved:
            with contextlib.suppress(ValueError):  # from the history of another process
                self._grant(name, [ip_address(address)])

    def _grant(self, name: str, addresses: Iterable[Address]) -> None:
        if self.policy is None or self._socket is None:
            return
        key = self.policy.grant_key(self._sandbox_id)
        for port, address in product(self.policy.ports_of(name), filter(is_public, addresses)):
            # The rule drops a datagram that it has recorded, which makes `sendto` fail.
            with contextlib.suppress(OSError):
                self._socket.sendto(key + address.packed, (GRANT_ADDRESS, port))
                self.history.is_full = True
