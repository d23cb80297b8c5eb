"""Renders the egress policy of one sandbox as an nftables table (pure).

The table is in the node's namespace, out of reach of a task with CAP_NET_ADMIN, and recognizes the
task by the outer end of its uplink. It filters before routing and DNAT, so the node's own addresses
and the published ports are destinations like any other. Each sandbox has its own sets, so it can
fill only those.

Every packet is checked, so a stricter policy also ends open connections. Ranges are plain rules,
because kernels disagree about overlapping intervals in sets.

A grant (`dataplane.dns.egress`) is a UDP datagram to the allowed port. Its payload is the policy's
`grant_key` and the address. The sets use raw header fields, because nft does not convert types.

Invariant: no verdict that denies a packet shares a rule with a set update, which fails and ends the
rule if the set is full.

Source: nft(8); `docs/design/data-plane.md`.
"""

from collections.abc import Iterator

from dataplane.egress import GRANT_TIMEOUT_S
from dataplane.kernel import names
from dataplane.kernel.rules import nft
from dataplane.kernel.rules.family import IPV4, IPV6, Family
from dataplane.kernel.rules.filter_rules import CHECK_PRIORITY, clear_mark
from dataplane.state import EgressState

GRANTS_MAX = 12_000
"""Size of a set. The kernel allocates a hash table for 4/3 of it, rounded up to a power of 2."""
USED_TIMEOUT_S = 24 * 3600
"""Time for which a granted address stays open after its last packet. Some clients never resolve a
name again.
"""
DENIED_MAX = 3000
DENIED_TIMEOUT_S = 8 * 24 * 3600
SETTLE_S = 5
"""Time after a change in which a running task's denied packets are dropped instead of refused.

The DNS sidecar meanwhile grants the addresses that the task has cached, and TCP retransmits.
"""
SETTLE_EACH_S = 1
"""Additional time for each of `SetEgress.others`, because the sidecar serves the tasks in turn."""
_FAMILIES = (IPV4, IPV6)
_ADDRESS = {IPV4: (128, 32), IPV6: (192, 128)}
"""The offset and length, in bits, of the destination address in the network header."""
_GRANT_HEADER_BYTES = 16
"""The UDP header and the key."""
_HAS_PORTS = "meta l4proto { tcp, udp }"
_COUNTED_PORTS = (
    ("meta l4proto { tcp, udp, sctp }", "th dport"),
    # In other protocols those bytes vary, so that each ping would take an element.
    ("meta l4proto != { tcp, udp, sctp }", "th dport & 0"),
)


def denied_set(family: Family) -> str:
    """Return the name of the set that counts denied attempts by address, protocol and port."""
    return f"denied_{family.ip}"


def uplink(sandbox: str, state: EgressState) -> str:
    """Return the quoted name of the node's interface from which the task's packets arrive."""
    return f'"{names.port_name(sandbox, state.uplink)}"'


def generation(sandbox: str, state: EgressState) -> str:
    """Return the name of the empty chain that identifies the table's contents after a restart."""
    return nft.generation_chain(nft.digest("", _body(sandbox, state)))


def replace(sandbox: str, state: EgressState, others: int = 0, *, is_running: bool) -> str:
    """Return commands that atomically create or replace a sandbox's table.

    `is_running` is whether the task may already have resolved names.
    """
    table = f"inet {names.egress_table(sandbox)}"
    body = [*nft.chain_block(generation(sandbox, state), []), *_body(sandbox, state)]
    return nft.replace_table(table, body) + (_settle(table, state, others) if is_running else "")


def update(sandbox: str, before: EgressState, after: EgressState, others: int) -> str:
    """Return commands that atomically change a table. Grants remain unless a name is removed."""
    table = f"inet {names.egress_table(sandbox)}"
    stale = ["settling", *map(denied_set, _FAMILIES)]
    if not before.policy.names <= after.policy.names:
        stale += (f"granted_{family.ip}" for family in _FAMILIES)
    lines = (
        f"flush table {table}",
        f"delete chain {table} {generation(sandbox, before)}",
        *(f"flush set {table} {name}" for name in stale),
        f"table {table} {{",
        *nft.chain_block(generation(sandbox, after), []),
        *_body(sandbox, after),
        "}\n",
    )
    return "\n".join(lines) + _settle(table, after, others)


def _settle(table: str, state: EgressState, others: int) -> str:
    timeout = f"timeout {SETTLE_S + others * SETTLE_EACH_S}s"
    command = f"add element {table} settling {{ tcp {timeout}, udp {timeout} }}\n"
    return command if state.policy.names else ""


def _body(sandbox: str, state: EgressState) -> list[str]:
    lines = nft.set_block("settling", f"type inet_proto; flags timeout; timeout {SETTLE_S}s", ())
    for family in _FAMILIES:
        granted = f"typeof {_granted_key(family)}; {_dynamic(GRANT_TIMEOUT_S, GRANTS_MAX)}"
        denied = f"type {family.address_type} . inet_proto . inet_service"
        lines += nft.set_block(f"granted_{family.ip}", granted, ())
        lines += nft.set_block(
            denied_set(family), f"{denied}; {_dynamic(DENIED_TIMEOUT_S, DENIED_MAX)}", ()
        )
    enter = f"iifname {uplink(sandbox, state)} {clear_mark(names.NEEDS_EGRESS_BIT)} goto restrict"
    key = state.policy.grant_key(sandbox).hex()
    # Only root's sockets: a process with CAP_NET_RAW, such as the HTTPS proxy, may set marks.
    grant = f"meta mark {names.GRANT_MARK:#x} meta skuid 0 meta l4proto udp @th,64,64 0x{key}"
    return [
        *lines,
        *nft.chain_block("restrict", list(_restrict(state))),
        *nft.chain_block("grant", list(map(_grant, _FAMILIES))),
        *nft.chain_block(
            "prerouting", [enter], f"type filter hook prerouting priority {CHECK_PRIORITY}"
        ),
        *nft.chain_block(
            "output", [f"{grant} goto grant"], "type filter hook output priority -310"
        ),
    ]


def _dynamic(timeout_s: int, size: int) -> str:
    return f"flags dynamic,timeout; timeout {timeout_s}s; gc-interval 1m; size {size}"


def _granted_key(family: Family) -> str:
    offset, length = _ADDRESS[family]
    return f"@nh,{offset},{length} . th dport"


def _grant(family: Family) -> str:
    _, length = _ADDRESS[family]
    element = f"@th,{8 * _GRANT_HEADER_BYTES},{length} . th dport"
    size = _GRANT_HEADER_BYTES + length // 8
    return f"udp length {size} update @granted_{family.ip} {{ {element} }} drop"


def _restrict(state: EgressState) -> Iterator[str]:
    # `rp_filter` comes too late: a refusal would quote the packet to its forged source. The node's
    # table, or `flush_guard` in its absence, has already checked IPv6 sources.
    yield f"ip saddr != {state.address} drop"
    # Not `related`: a task could forge ICMP errors, with any payload, for the node's connections.
    yield "ct direction reply ct state established accept"
    # A reset in response to a late segment would end an inbound connection.
    yield "ct state invalid drop"
    yield "meta pkttype != host drop"  # the kernel's MLD reports, which are not counted as denied
    for it in state.policy.destinations:
        if not isinstance(it.host, str):
            ip = (IPV4 if it.host.version == IPV4.version else IPV6).ip
            port = f" {_HAS_PORTS} th dport {it.port}" if it.port else ""
            yield f"{ip} daddr {it.host}{port} accept"
    for family in _FAMILIES:
        key, name = _granted_key(family), f"granted_{family.ip}"
        yield (
            f"meta nfproto ipv{family.version} {_HAS_PORTS} {key} @{name} "
            f"update @{name} {{ {key} timeout {USED_TIMEOUT_S}s }} accept"
        )
    yield "meta l4proto @settling drop"
    yield "ct state related drop"  # an ICMP error, such as the kernel sends for a late reply
    yield "tcp flags & (syn | ack) != syn reject with tcp reset"  # not an attempt to connect
    for family in _FAMILIES:
        for match, port in _COUNTED_PORTS:
            attempt = f"{family.ip} daddr . meta l4proto . {port}"
            yield f"{match} update @{denied_set(family)} {{ {attempt} counter }}"
    yield "meta l4proto tcp reject with tcp reset"
    yield "reject"
