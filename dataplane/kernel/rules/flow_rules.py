"""Renders the nftables sets in which a sandbox counts its connections (pure).

Each element is a peer's address, a protocol and a port, with a counter and a timeout. The table
never changes, because replacing it would empty the sets. It decides nothing about any packet.

Invariant: no rule that updates a set has a verdict. A full set would end the rule before it.

Source: nft(8); `docs/design/data-plane.md`.
"""

from collections.abc import Iterable

from dataplane.addressing import Address
from dataplane.flows import TIMEOUT_S
from dataplane.kernel.names import FLOW_TABLE, GUEST_DEVICE, UPLINK_MAC
from dataplane.kernel.rules import nft
from dataplane.kernel.rules.family import IPV4, IPV6, Family

ACCEPTED, REFUSED, OPENED = "accepted", "refused", "opened"
ELEMENTS_MAX = 3000
"""The kernel allocates each set's hash table in advance. Up to this size, that takes 32 KiB."""
AGE, AGE_TIMEOUT_S = "age", 3650 * 24 * 3600
"""A set with one element, whose remaining time shows when the table was created."""
_ANY = {IPV4: "0.0.0.0", IPV6: "::"}  # noqa: S104
_HAS_NO_PORTS = "meta l4proto != tcp meta l4proto != udp meta l4proto != sctp"
"""Not a set, which would take longer to create."""
_IS_FIRST = "ct state new ct status ! confirmed"
_HANDSHAKE = "tcp flags & (syn | ack)"
_SKIP_OPEN = "tcp flags & syn == 0 accept"
"""A shortcut for most packets. No rule counts a TCP segment without SYN."""


def set_name(name: str, family: Family) -> str:
    """Return the name of the set `ACCEPTED`, `REFUSED` or `OPENED` for an address family."""
    return f"{name}_{family.ip}"


def inbound_blocks(name: str) -> list[str]:
    """Return the sets `name`, and a chain of that name that counts an arriving packet in them."""
    is_uplink, is_overlay = (f"ether saddr {it} {UPLINK_MAC}" for it in ("==", "!="))
    rules = [
        f"{_HANDSHAKE} != syn return",  # a late segment is not a call
        *_updates(name, f"{is_overlay} {_HAS_NO_PORTS}", "saddr", "th dport & 0"),
        f"{_HAS_NO_PORTS} return",
        *_updates(name, is_overlay, "saddr", "th dport"),
        # Without the client's address, or the Internet would fill the set.
        *_updates(name, is_uplink, "saddr & {any}", "th dport"),
    ]
    return [*_sets(name), *nft.chain_block(name, rules)]


def table() -> str:
    """Return nftables commands that create a sandbox's table, or replace it with an empty one."""
    # A TCP connection counts once it is answered, which one that an egress policy denies never is.
    is_answer = f"{_HANDSHAKE} == syn | ack ct direction reply ct status ! dnat"
    arriving = [f"{_IS_FIRST} goto {ACCEPTED}", *_updates(OPENED, is_answer, "saddr", "th sport")]
    leaving = [
        *_updates(OPENED, _HAS_NO_PORTS, "daddr", "th dport & 0"),
        f"{_HAS_NO_PORTS} return",
        *_updates(OPENED, "meta l4proto != tcp", "daddr", "th dport"),
    ]
    inbound = [_SKIP_OPEN, 'iifname "eth*" goto arriving']
    to_guest = [_SKIP_OPEN, f'oifname "{GUEST_DEVICE}" iifname "eth*" goto arriving']
    outbound = [f'{_IS_FIRST} ct status ! dnat oifname "eth*" goto leaving']
    body = [
        *nft.set_block(AGE, _timed("inet_proto", "timeout", AGE_TIMEOUT_S), ["0"]),
        *_sets(OPENED),
        *inbound_blocks(ACCEPTED),
        *nft.chain_block("arriving", arriving),
        *nft.chain_block("leaving", leaving),
        # After the access policy.
        *nft.chain_block("input", inbound, "type filter hook input priority 10"),
        *nft.chain_block("forward", to_guest, "type filter hook forward priority 10"),
        # Later packets skip a NAT chain. So does the first, if an earlier chain has translated it.
        *nft.chain_block("postrouting", outbound, "type nat hook postrouting priority -199"),
    ]
    return nft.replace_table(f"inet {FLOW_TABLE}", body)


def forget_opened(family: Family, keys: Iterable[tuple[Address, int, int]]) -> str:
    """Return commands that delete outbound records, each by address, protocol and port."""
    listed = ", ".join(f"{address} . {protocol} . {port}" for address, protocol, port in keys)
    elements = f"element inet {FLOW_TABLE} {set_name(OPENED, family)} {{ {listed} }}"
    return f"add {elements}\ndelete {elements}\n"  # deleting a missing element would fail


def _sets(name: str) -> list[str]:
    lines: list[str] = []
    for family in _ANY:
        key = f"{family.address_type} . inet_proto . inet_service"
        kind = f"{_timed(key, 'dynamic,timeout', TIMEOUT_S)}; size {ELEMENTS_MAX}"
        lines += nft.set_block(set_name(name, family), kind, ())
    return lines


def _timed(key: str, flags: str, timeout_s: int) -> str:
    # By default, the kernel would scan every set once per second.
    return f"type {key}; flags {flags}; timeout {timeout_s // 3600}h; gc-interval 10m"


def _updates(name: str, match: str, address: str, port: str) -> list[str]:
    return [
        f"{match} update @{set_name(name, family)} "
        f"{{ {family.ip} {address.format(any=zero)} . meta l4proto . {port} counter }}"
        for family, zero in _ANY.items()
    ]
