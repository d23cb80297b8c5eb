"""The firewall tables of the node: published ports, and the way back through the entry node (pure).

A client's connection to a published port is sent to a backend's gateway address, here or through
the ingress VXLAN, with the client's address on it. The backend's node remembers in the connection
mark which node it came in by (told by the Ethernet source), so that the reply leaves by the same
tunnel: a routing rule sends marked packets to a next hop that stands for "the entry node", and
the egress hook of the tunnel sends them on to that node's own. (Writing its MAC into the frame
would do, too, but Linux 6.18.44 refuses that in user namespaces.) Source addresses are only
translated, to the entry node's own, where the reply would not come back otherwise: loopback's,
those of a node that the backend is on, and from a sandbox to one on the same node (it may be the
same one).

The original direction of each such connection has a conntrack zone per entry node, since one
client port may reach the same backend by two of them.

The edge (`dataplane.ingress`) speaks to replicas from its clients' addresses. The answers belong to
its sockets here, though they are addressed to the clients: so such connections have a mark, by
which what comes back is routed to the node itself. Clients that are nodes or sandboxes must be
spared: a node drops what comes in from its own address.

Tunnels carry no proof of who sent a packet. So packets for one of our networks are taken from
addresses of nodes only, and tasks, whose packets leave with their node's address, speak to no
tunnel at all. `filter_rules` decides which connections are forwarded.

A connection that a backend does not answer is balanced anew when its SYN is repeated, and does not
keep its client's port bound to that backend (120 s, if the kernel has its way).

Source: nft(8); architecture, walk ii; linux/Documentation/networking/tproxy.rst.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from dataplane.addressing import (
    INGRESS_VNI,
    NODE_INDEX_MAX,
    gateway_subnet,
    ingress_address,
    ingress_mac,
)
from dataplane.kernel.names import (
    MARK,
    PROXY_MARK,
    RETURN_MAC,
    TABLE,
    port_chain,
)
from dataplane.kernel.rules import filter_rules, nft
from dataplane.kernel.rules.filter_rules import (
    FROM_INSIDE,
    FROM_OUTSIDE,
    FROM_SANDBOX,
    IS_MARKED,
    TO_INSIDE,
    TO_OUTSIDE,
    TO_SANDBOX,
    TUNNEL,
)
from dataplane.plan import Peer, Protocol
from dataplane.state import Base, IngressRules

TABLE_NAME = f"ip {TABLE}"
EGRESS_TABLE_NAME = f"netdev {TABLE}"
_BALANCER = nft.Balancer(TABLE_NAME, "ports", "inet_proto . inet_service", "rejected")
_ZONE = 0x4000
"""Conntrack zones: this plus the entry node's index."""
_VNI = "@th,96,24"
"""Behind 8 bytes of UDP and 4 of VXLAN flags (RFC 7348)."""
_BALANCE = "fib daddr type local meta l4proto . th dport vmap @ports"

_HOPS = "hops"
_SETS = {
    "nodes": ("set", "type ipv4_addr . ipv4_addr; flags interval"),
    "senders": ("set", "type ipv4_addr"),
    "zones": ("map", "typeof ether saddr : ct original zone"),
    "marks": ("map", "type ether_addr : mark"),
    _HOPS: ("map", "type mark : ipv4_addr"),
    **filter_rules.SETS,
}
"""The sets that describe other nodes and local tasks. `hops` is in the egress hook's table."""

_TIMEOUT = "unanswered"
_SYN_SENT_S = 2
"""A client repeats its SYN after 1 s and 2 s more (RFC 6298): the second time it goes elsewhere."""


def _timeout_block(others: Sequence[tuple[str, int]] = ()) -> list[str]:
    """Return the lines of the time-outs; others: see `KernelFeatures.timeouts_s`."""
    policy = {**dict(others), "syn_sent": _SYN_SENT_S}
    values = ", ".join(f"{state} : {seconds}" for state, seconds in policy.items())
    head = [f" ct timeout {_TIMEOUT} {{", "  protocol tcp", "  l3proto ip"]
    return [*head, f"  policy = {{ {values} }}", " }"]


EGRESS_HOOK_PROBE = (
    "table netdev hivewire_probe {\n chain egress {\n"
    '  type filter hook egress device "lo" priority 0\n'
    "  fwd ip to meta mark map { 1 : 192.0.2.1 } device meta oif\n }\n}\n"
)
"""To be checked, not applied: passes where the kernel can forward at egress."""


def timeouts_probe(others: Sequence[tuple[str, int]] = ()) -> str:
    """Return what passes where the kernel has time-outs of their own for connections."""
    return "\n".join(["table ip hivewire_probe {", *_timeout_block(others), "}\n"])


@dataclass(frozen=True, slots=True)
class KernelFeatures:
    """What a kernel may lack; `preflight` says what must be there."""

    has_egress_hook: bool = True
    """NETFILTER_EGRESS, Linux 5.16."""
    has_timeouts: bool = True
    """NF_CONNTRACK_TIMEOUT."""
    timeouts_s: tuple[tuple[str, int], ...] = ()
    """The node's own TCP time-outs (sysctl), by nft's names of the states, to be kept but for one:
    nft gives those that are not named values of its own. Sorted."""


MINIMAL_FEATURES = KernelFeatures(has_egress_hook=False, has_timeouts=False)
"""What every kernel has that will do."""


@dataclass(frozen=True, slots=True)
class Rendered:
    """What the node's tables hold for some rules."""

    rules: IngressRules
    kernel: KernelFeatures
    targets: tuple[nft.Target, ...]
    digest: str


def render(rules: IngressRules, kernel: KernelFeatures) -> Rendered:
    """Return what the node's tables hold for these rules."""
    limits = {Protocol.TCP: f"ct timeout set {_TIMEOUT} "} if kernel.has_timeouts else {}
    targets = tuple(
        nft.Target(
            chain=port_chain(port.protocol, port.port),
            key=f"{port.protocol} . {port.port}",
            match=f"meta l4proto {port.protocol} {limits.get(port.protocol, '')}",
            backends=tuple(f"{b.address} . {b.port}" for b in port.backends),
            may_be_datagrams=port.protocol is Protocol.UDP,
        )
        for port in rules.ports
    )
    some_peer = frozenset({Peer(NODE_INDEX_MAX, rules.base.address)})
    example = _tables(replace(rules, peers=some_peer), kernel, (nft.EXAMPLE,), (), 0)
    peers = sorted(f"{peer.index} {peer.address}" for peer in rules.peers)
    digest = nft.digest(example, (*peers, *nft.describe(targets)))
    return Rendered(rules, kernel, targets, digest)


def full(rendered: Rendered, rotation: int, *, is_new: bool = False) -> str:
    """Return the commands that make both tables so, whatever they were; is_new: never any."""
    generation = nft.chain_block(nft.generation_chain(rendered.digest), [])
    first = [*generation, *nft.datagrams_block(is_new=is_new)]
    return _tables(rendered.rules, rendered.kernel, rendered.targets, first, rotation)


def build(rendered: Rendered, rotation: int, *, is_new: bool) -> tuple[str, ...]:
    """Return the transactions that make both tables where there are none; is_new: nor ever were."""
    if len(rendered.targets) <= nft.TARGETS_MAX:
        return (full(rendered, rotation, is_new=is_new),)
    first = nft.datagrams_block(is_new=is_new)
    empty = _tables(rendered.rules, rendered.kernel, (), first, rotation)
    generation = f"add chain {TABLE_NAME} {nft.generation_chain(rendered.digest)}"
    parts = nft.additions(_BALANCER, rendered.targets, rotation)
    return nft.transactions([empty], parts, [generation], parts_max=1)


def _tables(
    rules: IngressRules,
    kernel: KernelFeatures,
    targets: Sequence[nft.Target],
    first: Sequence[str],
    rotation: int,
) -> str:
    has_hook = kernel.has_egress_hook
    table = nft.replace_table(
        TABLE_NAME,
        [
            *first,
            *_timeouts(kernel),
            *(line for name in _SETS if name != _HOPS for line in _set(name, rules)),
            *nft.balancer_blocks(_BALANCER, targets, rotation),
            *_hooks(rules, has_egress_hook=has_hook),
        ],
    )
    if not has_hook:
        return table
    hook = f"type filter hook egress device {TUNNEL} priority 0"
    egress = [*_set(_HOPS, rules), *nft.chain_block("egress_mac", _EGRESS, hook)]
    return table + nft.replace_table(EGRESS_TABLE_NAME, egress)


def delta(before: Rendered, after: Rendered, rotation: int) -> tuple[str, ...]:
    """Return the transactions that lead from one to the other; both have the same base."""
    commands = [f"delete chain {TABLE_NAME} {nft.generation_chain(before.digest)}"]
    if before.rules.vnis != after.rules.vnis:
        commands.extend(_rewritten("prerouting_raw", _raw(after.rules)))
    if before.rules.host_forwarding != after.rules.host_forwarding:
        commands.extend(_rewritten("transit", filter_rules.transit(after.rules)))
    if before.rules.peers != after.rules.peers:
        commands.extend(_changed_sets(_peer_elements, before.rules, after))
    commands.extend(_changed_sets(filter_rules.elements, before.rules, after))
    return nft.transactions(
        commands,
        nft.changes(_BALANCER, before.targets, after.targets, rotation),
        [f"add chain {TABLE_NAME} {nft.generation_chain(after.digest)}"],
        parts_max=nft.TARGETS_MAX,
    )


def remove() -> str:
    """Return the commands that remove both tables."""
    return nft.delete_table(TABLE_NAME) + nft.delete_table(EGRESS_TABLE_NAME)


def _timeouts(kernel: KernelFeatures) -> list[str]:
    return _timeout_block(kernel.timeouts_s) if kernel.has_timeouts else []


def _hooks(rules: IngressRules, *, has_egress_hook: bool) -> list[str]:
    blocks = [
        *nft.chain_block(
            "prerouting_raw", _raw(rules), "type filter hook prerouting priority -300"
        ),
        *nft.chain_block(
            "output_raw",
            [f"udp dport {rules.base.port} notrack"],
            "type filter hook output priority -300",
        ),
        *nft.chain_block("prerouting_mark", _MARKING, "type filter hook prerouting priority -150"),
        # What the node itself answers for a sandbox (reset, unreachable) goes back the same way.
        *nft.chain_block(
            "output_mark",
            [f"ct mark {IS_MARKED} meta mark set ct mark", _FROM_A_CLIENT],
            "type route hook output priority -150",
        ),
        # A NAT chain sees only the first packet of a connection, which keeps the check cheap.
        *nft.chain_block(
            "prerouting_nat",
            [*filter_rules.drop_forged_sources(rules.base), _BALANCE],
            "type nat hook prerouting priority -100",
        ),
        *nft.chain_block("output_nat", [_BALANCE], "type nat hook output priority -100"),
        *filter_rules.blocks(rules),
        *nft.chain_block(
            "postrouting_nat",
            [*_COUNTING, *_sources(rules.base)],
            "type nat hook postrouting priority 100",
        ),
    ]
    if not has_egress_hook:
        # The mark must not reach the routing of what the tunnel sends: that would loop.
        rule = f"oifname {TUNNEL} meta mark {IS_MARKED} meta mark set 0"
        hook = "type filter hook postrouting priority -150"
        blocks.extend(nft.chain_block("postrouting_mark", [rule], hook))
    return blocks


_FROM_A_CLIENT = f"{TO_INSIDE} ct state new fib saddr type != local ct mark set {PROXY_MARK:#x}"
_MARKING = [
    f"iifname {TUNNEL} ct state new ct mark set ether saddr map @marks",
    f"{FROM_INSIDE} ct mark {IS_MARKED} meta mark set ct mark",
    f"{FROM_INSIDE} ct direction reply ct mark {PROXY_MARK:#x} meta mark set ct mark",
]
# Not by its name: that would be the number of a device that may be made anew (Linux 6.16).
_TO_ENTRY_NODE = "fwd ip to meta mark map @hops device meta oif"
_EGRESS = [
    f"ether daddr {RETURN_MAC} meta mark {IS_MARKED} {_TO_ENTRY_NODE}",
    # It comes by again, with that node's MAC. Its mark must not reach the tunnel's own routing.
    f"meta mark {IS_MARKED} meta mark set 0",
]
# nft knows the type of `proto-dst` only behind a match of one protocol.
_COUNTING = [
    f"meta l4proto {protocol} ct status dnat {TO_INSIDE} "
    f"add @{nft.BALANCED} {{ meta l4proto . ct original proto-dst counter }}"
    for protocol in Protocol
]


def _sources(base: Base) -> list[str]:
    own, subnet = base.address, gateway_subnet(base.index, base.pool)
    return [
        f"ct status & dnat != 0 ip saddr 127.0.0.0/8 {TO_INSIDE} snat to {own}",
        f"ct status & dnat != 0 oifname {TUNNEL} ip saddr . ip daddr @nodes snat to {own}",
        f"ct status & dnat != 0 {FROM_SANDBOX} {TO_SANDBOX} snat to {own}",
        f"ct status & dnat == 0 ip saddr {subnet} {TO_OUTSIDE} masquerade",
    ]


def _raw(rules: IngressRules) -> list[str]:
    port, vnis = rules.base.port, ", ".join(map(str, sorted({INGRESS_VNI, *rules.vnis})))
    return [
        f"{FROM_INSIDE} ip daddr 127.0.0.0/8 drop",
        f"{FROM_SANDBOX} udp dport {port} drop",
        # Others may use the port as well (Docker, Calico), with networks of their own.
        f"{FROM_OUTSIDE} udp dport {port} {_VNI} {{ {vnis} }} ip saddr != @senders drop",
        f"{FROM_OUTSIDE} udp dport {port} notrack",
        f"iifname {TUNNEL} ct original zone set ether saddr map @zones",
    ]


def _rewritten(chain: str, rules: Sequence[str]) -> Iterator[str]:
    yield f"flush chain {TABLE_NAME} {chain}"
    yield from (f"add rule {TABLE_NAME} {chain} {rule}" for rule in rules)


def _changed_sets(
    elements_of: Callable[[IngressRules], dict[str, frozenset[str]]],
    before: IngressRules,
    rendered: Rendered,
) -> Iterator[str]:
    was, will_be = elements_of(before), elements_of(rendered.rules)
    for name in was:
        if name == _HOPS and not rendered.kernel.has_egress_hook:
            continue
        table = EGRESS_TABLE_NAME if name == _HOPS else TABLE_NAME
        old, new = was[name], will_be[name]
        for verb, elements in (("delete", old - new), ("add", new - old)):
            if elements:
                yield f"{verb} element {table} {name} {{ {', '.join(sorted(elements))} }}"


def _set(name: str, rules: IngressRules) -> list[str]:
    keyword, kind = _SETS[name]
    elements_of = filter_rules.elements if name in filter_rules.SETS else _peer_elements
    return nft.set_block(name, kind, sorted(elements_of(rules)[name]), keyword)


def _peer_elements(rules: IngressRules) -> dict[str, frozenset[str]]:
    """Return the elements of the sets that describe other nodes."""
    pool, peers = rules.base.pool, rules.peers
    return {
        "nodes": frozenset(f"{p.address} . {gateway_subnet(p.index, pool)}" for p in peers),
        "senders": frozenset(str(p.address) for p in peers),
        "zones": frozenset(f"{ingress_mac(p.index)} : {_ZONE + p.index}" for p in peers),
        "marks": frozenset(f"{ingress_mac(p.index)} : {MARK + p.index:#x}" for p in peers),
        _HOPS: frozenset(f"{MARK + p.index:#x} : {ingress_address(p.index, pool)}" for p in peers),
    }
