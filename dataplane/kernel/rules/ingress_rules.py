"""Renders the node's nftables tables, which implement the ingress routing mesh (pure).

A connection to a published port is translated (DNAT) to a backend's gateway address, either locally
or across the ingress VXLAN, and keeps the client's source address. Its first packet passes these
rules:

1. The chain `prerouting_nat` (`_hooks`) looks up the protocol and port in the map `ports`.
2. The port's own chain (`_target`) selects the next backend, and rewrites the destination. On a
   host with a firewall, it first asks that (`host_firewall_rules`).
3. The kernel routes the packet to the backend's node, where `_MARKING` records the entry node.

`render` prepares the tables' contents. `build` then creates the tables, `full` replaces them, and
`delta` updates them. Each returns commands for nft(8).

Replies must return through the entry node. The backend's node identifies that node by the frame's
source MAC address, and stores it in the connection mark. A routing rule sends marked packets to a
placeholder next hop, and the VXLAN device's egress hook forwards them to the real entry node.
(Rewriting the destination MAC would also work, but Linux 6.18.44 rejects that in user namespaces.)
The original direction of each connection uses one conntrack zone per entry node, because the same
client port may reach the same backend through two entry nodes.

The source is translated (SNAT) to the entry node's address only if replies could not return
otherwise: for loopback clients, for clients on the backend's own node, and between sandboxes on the
same node, including a sandbox that reaches itself. A client whose address is in one of the
backend's overlay subnets gets the gateway address of the backend's node.

The HTTPS proxy (`dataplane.proxy`) connects to replicas from `PROXY_SUBNET` or from its clients'
addresses. Those connections are marked, so that replies are routed to the proxy's local sockets.
The proxy must not use the address of a node or a sandbox, because a node drops incoming packets
that have its own source address. Anyone else from `PROXY_SUBNET` gets a gateway address.

VXLAN does not authenticate senders. Packets for hivewire's VNIs are therefore accepted only from
node addresses. Tasks' packets leave with such an address, so they may go to the VXLAN port only as
replies to a client that is no node. `filter_rules` decides which connections are forwarded.

A short conntrack timeout for unanswered SYNs (the kernel's default is 120 s) lets a retransmitted
SYN be load-balanced again, instead of staying bound to an unresponsive backend.

Every packet passes each base chain of its hooks, except for NAT chains. Such chains are therefore
few, and their rules start with a cheap match that most packets fail. Interface names and sets are
the expensive ones (docs/design/data-plane.md).

In a cluster with a dual-stack network, the same code also renders an `ip6` table (see `family`).

Source: nft(8); linux/Documentation/networking/tproxy.rst.
"""

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from ipaddress import IPv4Address
from itertools import chain
from operator import attrgetter

from dataplane.addressing import (
    INGRESS_VNI,
    NODE_INDEX_MAX,
    PROXY_SUBNET,
    gateway_subnet,
    ingress_address,
    ingress_mac,
)
from dataplane.affinity import bucket_table
from dataplane.kernel.names import (
    MARK,
    MARK_MASK,
    PROXY_MARK,
    RETURN_MAC,
    SHARES_TABLE,
    SOURCE_MARK,
    TABLE,
    port_chain,
)
from dataplane.kernel.rules import (
    access_rules,
    filter_rules,
    host_firewall_rules,
    nft,
    shadow_rules,
    snat_rules,
)
from dataplane.kernel.rules.family import IPV4, Family, node_families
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
from dataplane.memo import Memo
from dataplane.plan import Peer, Protocol, PublishedPort
from dataplane.port_ranges import RANGE_PORTS_MIN, format_range, runs
from dataplane.state import Base, IngressRules

EGRESS_TABLE_NAME = f"netdev {TABLE}"
SNAT_PRIORITY = 98
"""It leaves room for `flush_guard` before the host's own source NAT, which usually has 100."""
_ZONE = 0x4000
"""Base of the conntrack zone IDs. The entry node's index is added to it."""
_VNI = "@th,96,24"
"""Expression for the VNI, which follows the 8-byte UDP header and 4 bytes of flags (RFC 7348)."""
_BALANCE = "fib daddr type local meta l4proto . th dport vmap @ports"
_SETTINGS = attrgetter(
    *(it.name for it in fields(PublishedPort) if it.name not in ("port", "backends"))
)
"""Returns the fields that all ports of a range have in common."""

type _Elements = Mapping[str, frozenset[str]]
"""The elements of nftables sets and maps in nft syntax, by name."""

HASH_PROBE = "table ip hivewire_probe {\n chain c {\n  meta mark set jhash ip saddr mod 2\n }\n}\n"
SOCKET_PROBE = "table ip hivewire_probe {\n chain c {\n  socket transparent 1\n }\n}\n"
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
    return "\n".join(["table ip hivewire_probe {", *nft.timeout_block(others, IPV4.ip), "}\n"])


@dataclass(frozen=True, slots=True)
class KernelFeatures:
    """Optional kernel features that the driver uses if available.

    The required features are checked by `preflight`.
    """

    has_egress_hook: bool = True
    """Whether the netfilter egress hook is supported (CONFIG_NETFILTER_EGRESS, Linux 5.16)."""
    has_timeouts: bool = True
    """Whether conntrack timeout policies are supported (CONFIG_NF_CONNTRACK_TIMEOUT)."""
    has_bridge_filter: bool = True
    """Whether nftables can filter bridged frames (CONFIG_NF_TABLES_BRIDGE)."""
    has_hash: bool = True
    """Whether nftables has `jhash` (CONFIG_NFT_HASH). If not, sticky ports use round robin."""
    has_socket_match: bool = True
    """Whether nftables has `socket` (CONFIG_NFT_SOCKET). If not, user IDs identify the proxies."""
    has_dup: bool = True
    """Whether nftables has `dup` (CONFIG_NFT_DUP_IPV4). See `host_firewall_rules`."""
    has_flowtable: bool = True
    """Whether open connections can be offloaded (CONFIG_NF_FLOW_TABLE). See `host.offload`."""
    timeouts_s: tuple[tuple[str, int], ...] = ()
    """The host's conntrack TCP timeouts from sysctl, as sorted (TCP state, seconds) pairs.

    hivewire installs an nftables timeout policy to shorten the timeout of unanswered SYNs. That
    policy must list these values too, because nft would use its own defaults for any omitted state.
    """
    proxy_user_ids: tuple[int, ...] = ()
    """The users that the HTTPS proxy and HAProxy run as in this user namespace."""

    @property
    def proxy_matches(self) -> list[str]:
        """The nftables matches for the sockets of the HTTPS proxy and of HAProxy."""
        # A task on the host network can take any user ID, but IP_TRANSPARENT needs CAP_NET_RAW.
        proof = " socket transparent 1" if self.has_socket_match else ""
        return [f"meta skuid {user_id}{proof}" for user_id in self.proxy_user_ids]


@dataclass(frozen=True, slots=True)
class Rendered:
    """The node's rules prepared for nftables: their load-balancing targets and content digest."""

    rules: IngressRules
    kernel: KernelFeatures
    targets: Mapping[Family, tuple[nft.Target, ...]]
    """The published ports of each family that has a table."""
    digest: str
    """Hash of the contents of all tables. Each `ip` and `ip6` table is labeled with it."""
    frame: str
    """Hash of everything except the targets and `shadowed`."""
    shadowed: shadow_rules.Elements
    """The contents of the table of `shadow_rules`."""
    spare: range
    """The result of `snat_rules.spare_ports`."""


@dataclass(frozen=True, slots=True)
class _Host:
    """The facts about the host on which the rules of each published port depend."""

    kernel: KernelFeatures
    has_firewall: bool


def render(rules: IngressRules, kernel: KernelFeatures, memo: Memo | None = None) -> Rendered:
    """Compute the load-balancing targets and the content digest of the node's nftables tables.

    `memo` holds the results of the previous call, of which the unchanged ones are reused.
    """
    memo = memo or Memo()
    return memo.call("", _render, memo, rules, kernel)


def _render(memo: Memo, rules: IngressRules, kernel: KernelFeatures) -> Rendered:
    host = _Host(kernel, rules.has_firewall)
    ranges = memo.call("", port_runs, rules.ports)
    firsts = [run[0] for run in ranges]
    counts = {(first.protocol, first.port): 1 + len(later) for first, *later in ranges if later}
    targets = {
        family: tuple(filter(None, memo.map(family, _target, firsts, host, family, counts)))
        for family in node_families(rules.base)
    }
    # The packet filter refers to no other ports.
    restricted = tuple([it for it in rules.ports if it.access.is_restricted])
    # Source NAT picks no other ports.
    needed = frozenset([it for it in rules.needed_ports if it[1] in filter_rules.SNAT_PORTS])
    framed = replace(rules, ports=restricted, needed_ports=needed, shared_ports=frozenset())
    frame = memo.call("", _frame, framed, kernel)
    ports = (rules.needed_ports, rules.shared_ports, rules.port_owners)
    shadowed = memo.call("", shadow_rules.elements, *ports)
    spare = memo.call("", snat_rules.spare_ports, needed)
    parts = [it.description for it in chain(*targets.values())]
    digest = nft.digest(frame, [*parts, memo.call("", shadow_rules.full, shadowed, spare)])
    return Rendered(rules, kernel, targets, digest, frame, shadowed, spare)


def _frame(rules: IngressRules, kernel: KernelFeatures) -> str:
    """Return a digest of everything in the tables except the published ports."""
    some_peer = frozenset({Peer(NODE_INDEX_MAX, rules.base.address)})
    examples = dict.fromkeys(node_families(rules.base), (nft.EXAMPLE,))
    example = _tables(replace(rules, peers=some_peer), kernel, examples, (), 0)
    peers = sorted(f"{peer.index} {peer.address}" for peer in rules.peers)
    shared = sorted(f"{peer.index} shared" for peer in rules.peers if peer.is_shared)
    return nft.digest(example, peers + shared)


def port_runs(ports: Sequence[PublishedPort]) -> list[list[PublishedPort]]:
    """Group the ports that share one chain: the ranges that keep their numbers in the tasks."""

    def place(port: PublishedPort) -> tuple[Hashable, int]:
        if any(it.port != port.port for it in port.backends):
            return id(port), port.port
        addresses = tuple(int(it.address) for it in port.backends)
        return (addresses, _SETTINGS(port)), port.port

    candidates = [it for it in ports if not it.backends or it.backends[0].port == it.port]
    if len(candidates) < RANGE_PORTS_MIN:  # usual, and this runs for each change of any port
        return [[it] for it in ports]
    return runs(ports, place)


def _target(
    port: PublishedPort, host: _Host, family: Family, counts: Mapping[tuple[Protocol, int], int]
) -> nft.Target | None:
    """Return the load balancer of one published port, or None if it needs no rule in `family`.

    If `counts` has the port, it is the first of a range. Its rules translate only the address.

    For TCP port 8080 with two backends, the key is `tcp . 8080`, and `nft.Target.rules` writes:

        ... dnat to numgen inc mod 2 map { 0 : 100.64.1.2 . 80, 1 : 100.64.2.2 . 80 }
    """
    if family.is_ipv6 and not port.is_dual_stack:
        return None
    # A target without backends refuses connections at all of the node's addresses, including those
    # that this port leaves to the host's programs.
    if (port.access.addresses or port.reserved) and not port.backends:
        return None
    has_syn_timeout = host.kernel.has_timeouts and port.protocol == Protocol.TCP
    syn_timeout = f"{nft.LIMIT_UNANSWERED} " if has_syn_timeout else ""
    is_sticky = port.balancing.is_sticky and host.kernel.has_hash and len(port.backends) > 1
    guard = access_rules.guard(port.access, family, port.reserved)
    if host.has_firewall and port.follows_firewall:
        guard += (host_firewall_rules.ASK,)
    count = counts.get((port.protocol, port.port), 1)
    return nft.Target(
        chain=port_chain(port.protocol, port.port),
        key=f"{port.protocol} . {format_range(port.port, count)}",
        match=f"meta l4proto {port.protocol} {syn_timeout}",
        backends=tuple(
            f"{family.pooled(b.address)} . {b.port}"
            if count == 1
            else str(family.pooled(b.address))
            for b in port.backends
        ),
        may_be_datagrams=port.protocol is Protocol.UDP,
        hashed=f"{family.ip} saddr",
        buckets=bucket_table(tuple(b.address for b in port.backends)) if is_sticky else (),
        guard=guard,
    )


def _balancer(family: Family) -> nft.Balancer:
    return nft.Balancer(
        family.table, "ports", "inet_proto . inet_service", "rejected", has_ranges=True
    )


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
    tables = _tables(rendered.rules, rendered.kernel, rendered.targets, first, rotation)
    return tables + shadow_rules.full(rendered.shadowed, rendered.spare)


def build(rendered: Rendered, rotation: int, *, is_new: bool) -> tuple[str, ...]:
    """Return the nftables transactions that create the node's tables when they do not exist yet.

    Large tables are split into several transactions.

    Args:
        rendered: The desired contents, from `render`.
        rotation: Offset of the backend at which each round robin starts.
        is_new: Whether the node has never load-balanced traffic, so it has no UDP flows to flush.
    """
    targets = list(chain(*rendered.targets.values()))
    set_parts = list(shadow_rules.changes(shadow_rules.NO_ELEMENTS, rendered.shadowed))
    if len(targets) <= nft.batch_size(targets) and len(set_parts) <= nft.TARGETS_MAX:
        return (full(rendered, rotation, is_new=is_new),)
    empty = replace(
        rendered,
        targets=dict.fromkeys(rendered.targets, ()),
        digest=nft.UNFINISHED,
        shadowed=shadow_rules.NO_ELEMENTS,
    )
    return (full(empty, rotation, is_new=is_new), *delta(empty, rendered, rotation))


def _generation(verb: str, rendered: Rendered) -> list[str]:
    return nft.generation_commands(verb, (it.table for it in rendered.targets), rendered.digest)


def _tables(
    rules: IngressRules,
    kernel: KernelFeatures,
    targets: Mapping[Family, Sequence[nft.Target]],
    first: Sequence[str],
    rotation: int,
) -> str:
    tables = "".join(
        nft.replace_table(
            family.table,
            [
                *first,
                *(nft.timeout_block(kernel.timeouts_s, family.ip) if kernel.has_timeouts else ()),
                *_set_blocks(_sets(family), _elements(rules, family)),
                *access_rules.blocks(),
                *(
                    host_firewall_rules.blocks(family, has_dup=kernel.has_dup)
                    if rules.has_firewall
                    else ()
                ),
                *nft.balancer_blocks(_balancer(family), targets[family], rotation),
                *_hooks(rules, family, kernel),
            ],
        )
        for family in targets
    )
    if not kernel.has_egress_hook:
        return tables
    hook = f"type filter hook egress device {TUNNEL} priority 0"
    kinds = {
        _hops(family): ("map", _per_node(f"type mark : {family.address_type}"))
        for family in targets
    }
    egress = [
        *_set_blocks(kinds, _hop_elements(rules)),
        *nft.chain_block("egress_mac", _egress(targets), hook),
    ]
    return tables + nft.replace_table(EGRESS_TABLE_NAME, egress)


def delta(before: Rendered, after: Rendered, rotation: int) -> tuple[str, ...]:
    """Return the nftables transactions that update the node's tables incrementally.

    Args:
        before: The installed contents.
        after: The desired contents. The node-wide settings (`Base`), such as the node's address and
            MTU, and `has_firewall` must be the same as in `before`.
        rotation: Offset of the backend at which each rewritten round robin starts.
    """
    old, new = before.rules, after.rules
    commands = _generation("delete", before)
    changes = list(shadow_rules.changes(before.shadowed, after.shadowed))
    if before.spare != after.spare:
        commands += shadow_rules.spare_port_changes(after.spare)
        for family in after.targets:
            for name, rules in snat_rules.chains(new.base, family, after.spare).items():
                commands += nft.replace_rules(family.table, name, rules)
    for family, targets in after.targets.items():
        if before.frame != after.frame:
            commands.extend(_frame_changes(old, new, family))
        changes += nft.changes(_balancer(family), before.targets[family], targets, rotation)
    if old.peers != new.peers and after.kernel.has_egress_hook:
        commands.extend(_changed_sets(EGRESS_TABLE_NAME, _hop_elements(old), _hop_elements(new)))
    size = nft.batch_size(chain(*after.targets.values()))
    return nft.transactions(commands, changes, _generation("add", after), parts_max=size)


def _frame_changes(old: IngressRules, new: IngressRules, family: Family) -> Iterator[str]:
    """Yield the commands that update everything except the published ports."""
    chains = {"transit": filter_rules.transit, "by_source": _by_source}
    for name, rules_of in chains.items():
        if (wanted := rules_of(new, family)) != rules_of(old, family):
            yield from nft.replace_rules(family.table, name, wanted)
    if not family.is_ipv6 and old.vnis != new.vnis:
        yield from nft.replace_rules(family.table, "foreign_vxlan", _foreign_vxlan(new))
    had_hooks, needs_hooks = _source_hooks(old, family), _source_hooks(new, family)
    if needs_hooks and not had_hooks:
        yield from (f"table {family.table} {{", *needs_hooks, "}")
    elif had_hooks and not needs_hooks:
        for name in (_SOURCE_HOOK, _SOURCE_CLEARING_HOOK):
            yield from (f"{verb} chain {family.table} {name}" for verb in ("flush", "delete"))
    if old.peers != new.peers:
        was, will_be = _peer_elements(old, family), _peer_elements(new, family)
        yield from _changed_sets(family.table, was, will_be)
    was, will_be = filter_rules.elements(old, family), filter_rules.elements(new, family)
    yield from _changed_sets(family.table, was, will_be)


def remove() -> str:
    """Return nftables commands that delete the node's tables, except `ip6`, if they exist."""
    tables = (IPV4.table, EGRESS_TABLE_NAME, SHARES_TABLE, shadow_rules.SHADOW_TABLE)
    return "".join(map(nft.delete_table, tables))


def _hooks(rules: IngressRules, family: Family, kernel: KernelFeatures) -> list[str]:
    """Return the base chains, through which the kernel passes packets to all other rules."""
    # The HTTPS proxy and the VXLAN devices use only IPv4.
    from_proxy = () if family.is_ipv6 else _from_proxy(rules.base, kernel)
    to_proxy = () if family.is_ipv6 else (_TO_PROXY,)
    untracked = [f"udp dport {rules.base.port} notrack"]
    output_raw = nft.chain_block("output_raw", untracked, "type filter hook output priority -300")
    # Resets and ICMP errors that the node sends for a sandbox also return via the entry node.
    output_marking = [_RESTORE_MARK, *from_proxy, _BY_SOURCE]
    source_nat = snat_rules.chains(rules.base, family, snat_rules.spare_ports(rules.needed_ports))
    blocks = [
        *filter_rules.presence_block(),
        *(() if family.is_ipv6 else nft.chain_block("foreign_vxlan", _foreign_vxlan(rules))),
        *nft.chain_block(
            "prerouting_raw", _raw(rules.base, family), "type filter hook prerouting priority -300"
        ),
        *(() if family.is_ipv6 else output_raw),
        *nft.chain_block(
            "prerouting_mark", [*_MARKING, *to_proxy], "type filter hook prerouting priority -150"
        ),
        *nft.chain_block("by_source", _by_source(rules, family)),
        *_source_hooks(rules, family),
        # A NAT chain sees only the first packet of a connection, which keeps the check cheap.
        *nft.chain_block(
            "prerouting_nat",
            [
                *filter_rules.drop_forged_sources(rules.base, family),
                *filter_rules.answer_probes(rules.base, family),
                *_balance(family),
            ],
            "type nat hook prerouting priority -100",
        ),
        *nft.chain_block("output_nat", _balance(family), "type nat hook output priority -100"),
        *filter_rules.blocks(rules, family, kernel.proxy_matches, output_marking),
        *(line for name, it in source_nat.items() for line in nft.chain_block(name, it)),
        *nft.chain_block(
            "postrouting_nat",
            [*_COUNTING, *_sources(rules.base, family)],
            f"type nat hook postrouting priority {SNAT_PRIORITY}",
        ),
    ]
    if family.is_ipv6:
        hook = "type filter hook input priority -150"
        blocks.extend(nft.chain_block("input_return", [_RETURN_TO_OWN_CLIENT], hook))
    if not kernel.has_egress_hook:
        blocks.extend(_clearing("postrouting_mark", f"oifname {TUNNEL} meta mark {IS_MARKED}"))
    return blocks


def _clearing(name: str, match: str) -> list[str]:
    """Return a base chain that clears a mark, which would otherwise also route the outer packet."""
    hook = "type filter hook postrouting priority -150"
    return nft.chain_block(name, [f"{match} meta mark set 0"], hook)


def _source_hooks(rules: IngressRules, family: Family) -> list[str]:
    """Return the base chains that `_by_source` needs, or nothing if that has no rules."""
    if not family.select(rules.routed_sources):
        return []
    return [
        # After DNAT, and after the host has set its own marks.
        *nft.chain_block(_SOURCE_HOOK, [_BY_SOURCE], "type filter hook prerouting priority -99"),
        *_clearing(_SOURCE_CLEARING_HOOK, f"meta mark & {MARK_MASK:#x} == {SOURCE_MARK:#x}"),
    ]


def _by_source(rules: IngressRules, family: Family) -> list[str]:
    """Return the rules that mark the packets of published ports for `host.policy_routing`."""
    is_published = f"ct reply {family.ip} saddr {family.pooled_subnet(rules.base.pool)}"
    return [
        f"ct original {family.ip} daddr {source} {is_published} meta mark set {mark:#x} return"
        for mark, source in enumerate(family.select(rules.routed_sources), SOURCE_MARK)
    ]


def _balance(family: Family) -> list[str]:
    # Loopback and link-local IPv6 addresses cannot be routed, so the proxy serves those clients.
    unroutable = [f"ip6 {side} {{ ::1, fe80::/10 }} return" for side in ("saddr", "daddr")]
    return [*(unroutable if family.is_ipv6 else ()), *nft.with_ranges(_BALANCE, "ports")]


def _from_proxy(base: Base, kernel: KernelFeatures) -> list[str]:
    """Return the rules that mark the proxies' connections to replicas."""
    as_client = f"{TO_INSIDE} ct state new fib saddr type != local"
    # This also matches from the node's own address, and if the route to the task is missing.
    opens = f"tcp flags & (syn | ack) == syn ct original ip daddr {base.pool}"
    matches = (as_client, *(f"{opens} {proxy}" for proxy in kernel.proxy_matches))
    return [f"{match} ct mark set {PROXY_MARK:#x}" for match in matches]


_TO_PROXY = f"ct mark {PROXY_MARK:#x} ct direction reply meta mark set ct mark"
_RESTORE_MARK = f"ct mark {IS_MARKED} meta mark set ct mark"
_SOURCE_HOOK = "prerouting_source"
_SOURCE_CLEARING_HOOK = "postrouting_source"
_BY_SOURCE = "meta mark 0 ct status dnat jump by_source"
_MARKING = [
    f"{FROM_OUTSIDE} accept",
    f"ct state new iifname {TUNNEL} ct mark set ether saddr map @marks",
    _RESTORE_MARK,
]
# The entry node does not know the IPv6 addresses of other nodes, so it cannot translate a client
# that is the backend's own node. Routing delivers the reply locally, and this rule sends it back.
_RETURN_TO_OWN_CLIENT = (
    f"{FROM_SANDBOX} ct direction reply ct mark {IS_MARKED} dup to ct mark map @entry_nodes drop"
)
# nft can infer the type of `proto-dst` only after a match on a single protocol.
_COUNTING = [
    f"meta l4proto {protocol} ct status dnat {TO_INSIDE} "
    f"add @{nft.BALANCED} {{ meta l4proto . ct original proto-dst counter }}"
    for protocol in Protocol
]


def _egress(families: Iterable[Family]) -> list[str]:
    """Return the rules that forward a marked reply to its entry node."""
    return [
        # Use `meta oif`. A device name would be stored as an index, which is stale once the device
        # is re-created (Linux 6.16). `fwd` skips packets of the other family.
        *(
            f"ether daddr {RETURN_MAC} meta mark {IS_MARKED} "
            f"fwd {family.ip} to meta mark map @{_hops(family)} device meta oif"
            for family in families
        ),
        # The forwarded packet passes this hook again with the entry node's MAC. Clear its mark, so
        # that the mark does not affect the routing of the outer VXLAN packet.
        f"meta mark {IS_MARKED} meta mark set 0",
    ]


def _sources(base: Base, family: Family) -> list[str]:
    """Return the source NAT rules."""
    subnet = filter_rules.own_subnet(base, family)
    hairpin = f"ct status & dnat != 0 {FROM_SANDBOX} {TO_SANDBOX} goto as_node"
    egress = f"ct status & dnat == 0 {family.ip} saddr {subnet} {TO_OUTSIDE}"
    hidden = f"{family.ip} saddr . {family.ip} daddr @hidden_clients goto as_gateway"
    if family.is_ipv6:
        return [hairpin, hidden, f'{egress} oifname != "lo" goto as_uplink']
    return [
        f"ip saddr {PROXY_SUBNET} ct status & dnat != 0 {TO_INSIDE} goto as_gateway",
        f"ip saddr {PROXY_SUBNET} iifname {TUNNEL} ct mark != @tls_marks goto as_gateway",
        f"ct status & dnat != 0 ip saddr {family.loopback} {TO_INSIDE} goto as_node",
        f"ct status & dnat != 0 oifname {TUNNEL} ip saddr . ip daddr @nodes goto as_node",
        hairpin,
        hidden,
        f"{egress} goto as_uplink",
    ]


def _foreign_vxlan(rules: IngressRules) -> list[str]:
    """Return the rules for the VXLAN packets of senders that are not nodes of the cluster."""
    vnis = ", ".join(map(str, sorted({INGRESS_VNI, *rules.vnis})))
    # Match only hivewire's VNIs, because Docker or Calico may use the same UDP port.
    return [f"{_VNI} {{ {vnis} }} drop"]


def _raw(base: Base, family: Family) -> list[str]:
    """Return the rules that run before conntrack: they drop forged packets, and set the zone."""
    vxlan = [
        f"udp dport {base.port} {FROM_OUTSIDE} notrack ip saddr != @senders goto foreign_vxlan"
    ]
    forged = [
        filter_rules.DROP_FORGED_BY_SANDBOX,  # IPv6 has no `rp_filter`
        # A dual-stack socket would take such a sender for an IPv4 client.
        'iifname != "lo" ip6 saddr ::ffff:0:0/96 drop',
    ]
    return [
        # Routing would reject these too, but only after DNAT has replaced the destination.
        f'{family.ip} daddr {family.loopback} iifname != "lo" drop',
        *(forged if family.is_ipv6 else vxlan),
        f"{FROM_INSIDE} iifname {TUNNEL} ct original zone set ether saddr map @zones",
    ]


def _changed_sets(table: str, was: _Elements, will_be: _Elements) -> Iterator[str]:
    for name, old in was.items():
        new = will_be[name]
        for verb, elements in (("delete", old - new), ("add", new - old)):
            if elements:
                yield f"{verb} element {table} {name} {{ {', '.join(sorted(elements))} }}"


def _set_blocks(kinds: Mapping[str, tuple[str, str]], elements: _Elements) -> Iterator[str]:
    for name, (keyword, kind) in kinds.items():
        yield from nft.set_block(name, kind, sorted(elements[name]), keyword)


def _sets(family: Family) -> dict[str, tuple[str, str]]:
    """Return the sets that describe other nodes and local tasks: name -> (keyword, declaration)."""
    underlay = {
        "nodes": ("set", "type ipv4_addr . ipv4_addr; flags interval"),
        "senders": ("set", _per_node("type ipv4_addr")),
    }
    return {
        **({"entry_nodes": ("map", "type mark : ipv6_addr")} if family.is_ipv6 else underlay),
        "zones": ("map", _per_node("typeof ether saddr : ct original zone")),
        "marks": ("map", "type ether_addr : mark"),
        **filter_rules.sets(family),
    }


def _per_node(declaration: str) -> str:
    return nft.bounded(declaration, NODE_INDEX_MAX)


def _elements(rules: IngressRules, family: Family) -> _Elements:
    return {**_peer_elements(rules, family), **filter_rules.elements(rules, family)}


def _peer_elements(rules: IngressRules, family: Family) -> _Elements:
    """Return the elements of the sets that describe other nodes."""
    pool = rules.base.pool
    peers = rules.peers
    if family.is_ipv6:
        entries = (
            f"{MARK + p.index:#x} : {family.pooled(ingress_address(p.index, pool))}" for p in peers
        )
        found = {"entry_nodes": frozenset(entries)}
    else:
        ipv4 = [peer for peer in peers if isinstance(peer.address, IPv4Address)]
        found = {
            "nodes": frozenset(f"{p.address} . {gateway_subnet(p.index, pool)}" for p in ipv4),
            "senders": frozenset(str(p.address) for p in ipv4 if not p.is_shared),
        }
    return {
        **found,
        "zones": frozenset(f"{ingress_mac(p.index)} : {_ZONE + p.index}" for p in peers),
        "marks": frozenset(f"{ingress_mac(p.index)} : {MARK + p.index:#x}" for p in peers),
    }


def _hops(family: Family) -> str:
    """Return the name of the egress hook's map from a connection mark to the entry node."""
    return "hops6" if family.is_ipv6 else "hops"


def _hop_elements(rules: IngressRules) -> _Elements:
    pool = rules.base.pool
    return {
        _hops(family): frozenset(
            f"{MARK + p.index:#x} : {family.node_hop(p.index, pool)}" for p in rules.peers
        )
        for family in node_families(rules.base)
    }
