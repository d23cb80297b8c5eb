"""Reads the connections that one sandbox has counted (see `rules.flow_rules`).

A task with CAP_NET_ADMIN can forge the sets in its sandbox, so every value is checked or clamped.

Source: `docs/design/data-plane.md`.
"""

import re
import socket
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from dataplane.addressing import Address
from dataplane.dns.history import NO_ADDRESS, Lookups
from dataplane.dual_stack import SubnetPair
from dataplane.flows import (
    COUNT_MAX,
    HOST_PATTERN,
    NAMES_MAX,
    OTHER_RECORDS_PORT,
    TIMEOUT_S,
    Event,
    Record,
    SandboxFlows,
)
from dataplane.kernel import names
from dataplane.kernel.netlink import conntrack, nft_dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netns import run_in_namespace
from dataplane.kernel.rules import egress_rules, flow_rules
from dataplane.kernel.rules.family import IPV4, IPV6, Family
from dataplane.plan import NodePlan, Sandbox

CONNTRACK_ENTRIES_MAX = 65_536
_NFPROTO_INET = 1
_HAS_PORTS = (socket.IPPROTO_TCP, socket.IPPROTO_UDP, socket.IPPROTO_SCTP)
_SETS = (
    (Event.ACCEPTED, names.FLOW_TABLE, flow_rules.ACCEPTED),
    (Event.REFUSED, names.FILTER_TABLE, flow_rules.REFUSED),
    (Event.OPENED, names.FLOW_TABLE, flow_rules.OPENED),
)
_KEY_SIZES_BYTES = (12, 24)
"""An IPv4 or IPv6 address, then the protocol and the port, each padded to 4 bytes."""


class FlowReader:
    """Collects the records of one sandbox. It is used once."""

    def __init__(
        self, plan: NodePlan, sandbox: Sandbox, lookups: Lookups, clock: Callable[[], float]
    ) -> None:
        self._sandbox = sandbox
        self._lookups = lookups
        self._clock = clock
        attached = {it.network for it in sandbox.interfaces}
        self._networks = [it for it in plan.networks if it.id in attached]
        self._pairs = [it.dual_stack for it in self._networks if it.dual_stack]
        if plan.underlay is not None and plan.underlay.pool6 is not None:
            self._pairs.append(SubnetPair(plan.underlay.pool, plan.underlay.pool6))
        self._names: dict[str, list[str]] = {}
        for address, name in lookups.resolved:
            self._names.setdefault(address, []).append(_safe(name))
        self.records: list[Record] = []
        self._is_full = lookups.is_full

    def read(self, directory: Path, node: Path | None, *, with_open: bool) -> SandboxFlows:
        """Return the sandbox's records. This blocks.

        Args:
            directory: Directory in which network namespaces are pinned.
            node: The node's network namespace, or None for the current one.
            with_open: Also scan conntrack for open connections whose records have expired.

        Raises:
            OSError: If the sandbox cannot be read, or has no flow table.
        """
        path = names.sandbox_path(directory, self._sandbox.id)
        started_at = run_in_namespace(path, partial(self._read_sandbox, with_open=with_open))
        if self._sandbox.egress is not None:
            run_in_namespace(node, self._read_blocked)
        for name, count, age_s in self._lookups.denied:
            at = self._clock() - min(age_s, TIMEOUT_S)
            self.records.append(
                Record(Event.UNRESOLVED, _safe(name), 0, 0, min(count, COUNT_MAX), at)
            )
        used = (it.names for it in self.records if it.event is Event.OPENED)
        others = set(self._names.get(NO_ADDRESS, ()))
        for name in sorted(set[str]().union(*self._names.values()).difference(*used)):
            port = OTHER_RECORDS_PORT if name in others else 0
            self.records.append(Record(Event.RESOLVED, name, 0, port, 1, started_at))
        return SandboxFlows(started_at, tuple(self.records), self._is_full)

    def add_elements(
        self, event: Event, elements: list[nft_dumps.SetElement], size: int, timeout_s: int
    ) -> None:
        """Add the untrusted elements of a set that was declared with this size and timeout."""
        self._is_full |= len(elements) >= size
        now = self._clock()
        for it in elements[:size]:
            if len(it.key) in _KEY_SIZES_BYTES:
                at = now - max(0, timeout_s - it.expires_ms / 1e3)
                self.records += self._record(event, *_decode_key(it.key), it.packets, at)

    def _read_sandbox(self, *, with_open: bool) -> float:
        """Add the records in the current namespace, and return when their table was created."""
        opened = set(self._open_connections()) if with_open else ()  # before the sets gain theirs
        age = _elements(names.FLOW_TABLE, flow_rules.AGE)
        if not age:
            raise OSError("the sandbox has no flow table")
        started_at = self._clock() - max(0, flow_rules.AGE_TIMEOUT_S - age[0].expires_ms / 1e3)
        for event, table, name in _SETS:
            for family in (IPV4, IPV6):
                elements = _elements(table, flow_rules.set_name(name, family))
                self.add_elements(event, elements, flow_rules.ELEMENTS_MAX, TIMEOUT_S)
        # A connection without a record has been open since this time, unless a set is full.
        open_at = max(started_at, self._clock() - TIMEOUT_S)
        known = {(it.event, it.peer, it.protocol, it.port) for it in self.records}
        for event, peer, protocol, port in () if self._is_full else opened:
            if (event, str(peer), protocol, port) not in known:
                self.records += self._record(event, peer, protocol, port, 1, open_at)
        return started_at

    def _read_blocked(self) -> None:
        size, timeout_s = egress_rules.DENIED_MAX, egress_rules.DENIED_TIMEOUT_S
        for family in (IPV4, IPV6):
            self.add_elements(Event.BLOCKED, _denied(self._sandbox.id, family), size, timeout_s)

    def _open_connections(self) -> Iterator[tuple[Event, Address, int, int]]:
        with Channel(NETLINK_NETFILTER) as channel:
            request = conntrack.list_all(socket.AF_UNSPEC)
            entries = channel.dump(request, count_max=CONNTRACK_ENTRIES_MAX)
        self._is_full |= len(entries) == CONNTRACK_ENTRIES_MAX
        own = {it.address for it in self._sandbox.interfaces}
        for entry in entries:
            protocol, it = conntrack.protocol_number(entry), conntrack.read_connection(entry)
            if not it.is_open_tcp and protocol != socket.IPPROTO_UDP:
                continue
            source, destination = self._to_ipv4(it.source), self._to_ipv4(it.destination)
            if destination in own and source not in own:
                yield Event.ACCEPTED, source, protocol, it.destination_port
            elif destination != self._sandbox.gateway_address and it.backend == it.destination:
                yield Event.OPENED, it.destination, protocol, it.destination_port

    def _record(  # noqa: PLR0917  (the fields of a record)
        self, event: Event, peer: Address, protocol: int, port: int, count: int, at: float
    ) -> list[Record]:
        """Return the record for these values, or none if they do not describe a call."""
        port, count = port if protocol in _HAS_PORTS else 0, min(count, COUNT_MAX)
        if event in (Event.ACCEPTED, Event.REFUSED):
            source = "" if peer.is_unspecified else str(self._to_ipv4(peer))
            return [Record(event, source, protocol, port, count, at)]
        known = tuple(self._names.get(str(peer), ())[-NAMES_MAX:])
        if event is Event.OPENED:
            # The destination counts the connections on an overlay network.
            is_overlay = any(it.subnet_of(self._to_ipv4(peer)) for it in self._networks)
            if is_overlay or peer.is_multicast or peer.is_loopback:
                return []
            # Datagrams are counted before the egress policy sees them.
            policy = self._sandbox.egress if protocol != socket.IPPROTO_TCP else None
            if policy and not any(policy.admits(it, peer, port) for it in ("", *known)):
                return []
        return [Record(event, str(peer), protocol, port, count, at, known)]

    def _to_ipv4(self, address: Address) -> Address:
        return next(filter(None, (it.to_ipv4(address) for it in self._pairs)), address)


def denied_datagrams(sandbox: str, family: Family) -> list[tuple[Address, int, int]]:
    """Return the address, protocol and port of each denied attempt other than TCP.

    Call this on the node. It raises OSError if the sandbox has no egress policy.
    """
    attempts = (_decode_key(it.key) for it in _denied(sandbox, family))
    return [it for it in attempts if it[1] != socket.IPPROTO_TCP]


def _denied(sandbox: str, family: Family) -> list[nft_dumps.SetElement]:
    return _elements(names.egress_table(sandbox), egress_rules.denied_set(family))


def _decode_key(key: bytes) -> tuple[Address, int, int]:
    return ip_address(key[:-8]), key[-8], int.from_bytes(key[-4:-2])


def _elements(table: str, name: str) -> list[nft_dumps.SetElement]:
    with Channel(NETLINK_NETFILTER) as channel:
        return nft_dumps.read_elements(
            channel.dump(nft_dumps.list_elements(table, name, _NFPROTO_INET))
        )


def _safe(name: str) -> str:
    return name if re.match(HOST_PATTERN, name) else "?"
