"""Renders the node's nftables tables, which implement the ingress routing mesh (pure).

A connection to a published port is translated (DNAT) to a backend's gateway address, either locally
or across the ingress VXLAN, and keeps the client's source address.

Replies must return through the entry node. The backend's node identifies that node by the frame's
source MAC address, and stores it in the connection mark. A routing rule sends marked packets to a
placeholder next hop, and the VXLAN device's egress hook forwards them to the real entry node.
(Rewriting the destination MAC would also work, but Linux 6.18.44 rejects that in user namespaces.)
The original direction of each connection uses one conntrack zone per entry node, because the same
client port may reach the same backend through two entry nodes.

The source is translated (SNAT) to the entry node's address only if replies could not return
otherwise: for loopback clients, for clients on the backend's own node, and between sandboxes on the
same node, including a sandbox that reaches itself.

The HTTPS proxy (`dataplane.ingress`) connects to replicas from its clients' addresses. Those
connections are marked, so that replies are routed to the proxy's local sockets instead of to the
client. The proxy must not do this for clients that are nodes or sandboxes, because a node drops
incoming packets that have its own source address.

VXLAN does not authenticate senders. Packets for hivewire's VNIs are therefore accepted only from
node addresses. Tasks may not send to the VXLAN port at all, because their packets leave with the
node's address. `filter_rules` decides which connections are forwarded.

A short conntrack timeout for unanswered SYNs (the kernel's default is 120 s) lets a retransmitted
SYN be load-balanced again, instead of staying bound to an unresponsive backend.

Source: nft(8); linux/Documentation/networking/tproxy.rst.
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
"""Base of the conntrack zone IDs. The entry node's index is added to it."""
_VNI = "@th,96,24"
"""Expression for the VNI, which follows the 8-byte UDP header and 4 bytes of flags (RFC 7348)."""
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
"""Conntrack timeout for an unanswered SYN. Clients retransmit after 1 s and after another 2 s (RFC
6298), so the second retransmission is load-balanced again.
"""


def _timeout_block(others: Sequence[tuple[str, int]] = ()) -> list[str]:
    """Return the conntrack timeout policy's definition. `others` is `KernelFeatures.timeouts_s`."""
    policy = {**dict(others), "syn_sent": _SYN_SENT_S}
    values = ", ".join(f"{state} : {seconds}" for state, seconds in policy.items())
    head = [f" ct timeout {_TIMEOUT} {{", "  protocol tcp", "  l3proto ip"]
    return [*head, f"  policy = {{ {values} }}", " }"]


EGRESS_HOOK_PROBE = (
    "table netdev hivewire_probe {\n chain egress {\n"
    '  type filter hook egress device "lo" priority 0\n'
    "  fwd ip to meta mark map { 1 : 192.0.2.1 } device meta oif\n }\n}\n"
)
"""An nftables ruleset that tests whether the kernel can forward packets from the egress hook.

It is only submitted as a dry run, and never installed.
"""


def timeouts_probe(others: Sequence[tuple[str, int]] = ()) -> str:
    """Return a ruleset whose dry run succeeds only if the kernel has conntrack timeout policies.

    Args:
        others: The (TCP state, seconds) pairs to include in the policy.
    """
    return "\n".join(["table ip hivewire_probe {", *_timeout_block(others), "}\n"])


@dataclass(frozen=True, slots=True)
class KernelFeatures:
    """Optional kernel features that the driver uses if available.

    The required features are checked by `preflight`.
    """

    has_egress_hook: bool = True
    """Whether the netfilter egress hook is supported (CONFIG_NETFILTER_EGRESS, Linux 5.16)."""
    has_timeouts: bool = True
    """Whether conntrack timeout policies are supported (CONFIG_NF_CONNTRACK_TIMEOUT)."""
    timeouts_s: tuple[tuple[str, int], ...] = ()
    """The host's conntrack TCP timeouts from sysctl, as sorted (TCP state, seconds) pairs.

    hivewire installs an nftables timeout policy to shorten the timeout of unanswered SYNs. That
    policy must list these values too, because nft would use its own defaults for any omitted state.
    """


MINIMAL_FEATURES = KernelFeatures(has_egress_hook=False, has_timeouts=False)
"""The feature set of a kernel that meets only the minimum requirements."""


@dataclass(frozen=True, slots=True)
class Rendered:
    """The node's rules prepared for nftables: their load-balancing targets and content digest."""

    rules: IngressRules
    kernel: KernelFeatures
    targets: tuple[nft.Target, ...]
    digest: str


def render(rules: IngressRules, kernel: KernelFeatures) -> Rendered:
    """Compute the load-balancing targets and the content digest of the node's nftables tables."""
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
    """Return nftables commands that atomically replace the node's tables.

    Args:
        rendered: The desired contents, from `render`.
        rotation: Offset of the backend at which each round robin starts.
        is_new: Whether these are the node's first load-balancing rules. If so, no earlier UDP flows
            exist that might need to be flushed from conntrack.
    """
    generation = nft.chain_block(nft.generation_chain(rendered.digest), [])
    first = [*generation, *nft.datagrams_block(is_new=is_new)]
    return _tables(rendered.rules, rendered.kernel, rendered.targets, first, rotation)


def build(rendered: Rendered, rotation: int, *, is_new: bool) -> tuple[str, ...]:
    """Return the nftables transactions that create the node's tables when they do not exist yet.

    Large tables are split into several transactions.

    Args:
        rendered: The desired contents, from `render`.
        rotation: Offset of the backend at which each round robin starts.
        is_new: Whether the node has never load-balanced traffic, so it has no UDP flows to flush.
    """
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
    """Return the nftables transactions that update the node's tables incrementally.

    Args:
        before: The installed contents.
        after: The desired contents. The node-wide settings (`Base`), such as the node's address and
            MTU, must be the same as in `before`.
        rotation: Offset of the backend at which each rewritten round robin starts.
    """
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
    """Return nftables commands that delete the node's `ip` and `netdev` tables, if they exist."""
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
        # Resets and ICMP errors that the node sends for a sandbox also return via the entry node.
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
        # Clear the mark before encapsulation, or the outer VXLAN packet would be routed in a loop.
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
# Use `meta oif`. A device name would be stored as an index, which is stale once the device is
# re-created (Linux 6.16).
_TO_ENTRY_NODE = "fwd ip to meta mark map @hops device meta oif"
_EGRESS = [
    f"ether daddr {RETURN_MAC} meta mark {IS_MARKED} {_TO_ENTRY_NODE}",
    # The forwarded packet passes this hook again with the entry node's MAC. Clear its mark, so that
    # the mark does not affect the routing of the outer VXLAN packet.
    f"meta mark {IS_MARKED} meta mark set 0",
]
# nft can infer the type of `proto-dst` only after a match on a single protocol.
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
        # Match only hivewire's VNIs, because Docker or Calico may use the same UDP port.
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
