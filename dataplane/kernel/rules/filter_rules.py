"""The node's packet filter as nftables text: forwarding is denied by default (pure).

A new connection is forwarded only in these cases:

    from            to
    outside, task   a task on any node, after DNAT (a published port)
    ingress tunnel  a port in `Sandbox.ingress_ports` of a local task
    a TLS node      a port in `Sandbox.backend_ports` of a local task, through the ingress tunnel
    task            outside; link-local and metadata addresses only with `Sandbox.allows_link_local`
    outside         outside, if the host would forward it without hivewire (see `forwarding`)

Tasks are refused at `NodePlan.cluster_ports`, on their own node and on the others.

"Outside" is every interface that hivewire did not create. Packets of a task's established
connections are accepted before any set lookup, so they also outlast a change of the policy. The
exceptions are a connection from one of `NodePlan.excluded_nodes` to a backend port, and an inside
connection whose packets are routed outside because a route or a routing rule is missing. Those may
hold the plaintext of an HTTPS request or response.

A backend port and the proxy's port in the tunnel trust what their callers say about a client. Of
the node's own processes, only the HTTPS proxy and HAProxy may therefore connect to them. The same
holds for the whole tunnel, because a node learns late of the ports of other nodes.

The chains are part of the table that `ingress_rules` renders. A drop here is final, whatever other
firewalls accept. `tests/netns/test_forwarding.py` checks every source against every destination.

Source: nft(8); RFC 3927 (link-local addresses); RFC 3704 (source address validation).
"""

import re
from collections.abc import Iterable

from dataplane.addressing import INGRESS_HOST, NODE_INDEX_MAX, Address, Prefix, ingress_address
from dataplane.kernel.names import (
    GATEWAY_DEVICE,
    INGRESS_DEVICE,
    INSIDE_GROUP,
    MARK,
    MARK_MASK,
    NEEDS_FILTER_BIT,
    PROBE_PORT,
    PROXY_MARK,
)
from dataplane.kernel.rules import nft
from dataplane.kernel.rules.family import Family
from dataplane.plan import Protocol
from dataplane.state import Base, IngressRules

IS_MARKED = f"& {MARK_MASK:#x} == {MARK:#x}"
TUNNEL = f'"{INGRESS_DEVICE}"'
FROM_INSIDE = f"iifgroup {INSIDE_GROUP}"
FROM_OUTSIDE = f"iifgroup != {INSIDE_GROUP}"
FROM_SANDBOX = f"{FROM_INSIDE} iifname != {TUNNEL}"
TO_INSIDE = f"oifgroup {INSIDE_GROUP}"
TO_OUTSIDE = f"oifgroup != {INSIDE_GROUP}"
TO_SANDBOX = f"{TO_INSIDE} oifname != {TUNNEL}"
CHECK_PRIORITY = -160
"""Priority of egress policies, between `flush_guard`'s chains: after conntrack, before mangle."""
PRESENCE_PRIORITY = -198
"""Priority of `presence_block`. It leaves the lowest one for NAT to `flush_guard`, because the
kernel skips the NAT chains after the first that translates.
"""
FORWARD_PRIORITY = -5
"""Priority of the forward chain. Hosts use 0, where their chains would see the guard's mark."""
SNAT_PORTS = range(32768, 61000)
"""Linux's default ephemeral ports. hivewire never assigns one of them as a published port."""

_WITH_RANGES = ("ingress_targets", "restricted_targets", "needed_ports", "port_owners")
_TO_CLUSTER_PORT = f"{FROM_SANDBOX} meta l4proto . th dport @cluster_ports"
_HAS_MSS = "tcp flags & (syn | rst) == syn"
_CLAMP_MSS = (
    f"oifname {TUNNEL} tcp option maxseg size set rt mtu",
    # The host announces the MSS of a narrow uplink, and so does not depend on ICMP.
    f"{FROM_INSIDE} {TO_OUTSIDE} tcp option maxseg size set rt mtu",
)
_TCP_HEADERS_BYTES = {4: 40, 6: 60}
_BRIDGES_MAX = 65_535
# Reset connections to a sandbox that no longer exists, so that they do not hang.
_REFUSE_UNASSIGNED = f'oifname "{GATEWAY_DEVICE}" goto refuse'
_METADATA = {
    4: "169.254.0.0/16, 100.100.100.200, 168.63.129.16, 192.0.0.192",
    6: "fe80::/10, fd00:ec2::/32, fd20:ce::254, fd00:c1::/32, fd00:a9fe:a9fe::1, fd00:42::42, "
    "64:ff9b::a9fe:0/112, 64:ff9b::6464:64c8, 64:ff9b::a83f:8110, 64:ff9b::c000:c0",
}
"""Link-local addresses and the metadata services of clouds, by IP version.

IPv4 lists Alibaba Cloud, Azure and Oracle Cloud. IPv6 lists AWS, Google Cloud, Oracle Cloud, Akamai
and Scaleway, followed by the IPv4 entries behind the NAT64 prefix (RFC 6052).
"""

type _Target = tuple[Address, Protocol, int]


def sets(family: Family) -> dict[str, tuple[str, str]]:
    """Return the nftables sets that the packet filter uses: name -> (keyword, type declaration)."""
    targets = ("set", f"type {family.address_type} . inet_proto . inet_service")
    found = {
        "ingress_targets": targets,
        "proxy_targets": targets,
        "tls_marks": ("set", "type mark"),
        "excluded_marks": ("set", nft.bounded("type mark", NODE_INDEX_MAX)),
        "tls_addresses": ("set", f"type {family.address_type}"),
        "link_local_clients": ("set", f"type {family.address_type}"),
        "restricted_targets": ("set", f"type {family.address_type} . inet_service"),
        "node_addresses": ("set", f"type {family.address_type}"),
        "cluster_ports": ("set", "type inet_proto . inet_service"),
        "gossip_endpoints": ("set", f"type {family.address_type} . inet_service"),
        "needed_ports": ("set", "type inet_proto . inet_service"),
        "port_owners": targets,
        "hidden_clients": (
            "set",
            f"type {family.address_type} . {family.address_type}; flags interval",
        ),
    }
    return found | {it + nft.RANGES: ("set", found[it][1] + nft.INTERVAL) for it in _WITH_RANGES}


def elements(rules: IngressRules, family: Family) -> dict[str, frozenset[str]]:
    """Return the contents of the packet filter's nftables sets in nft syntax, by set name.

    The sets list the task ports that other nodes may forward connections to, the nodes that
    terminate TLS or must not, the tasks that may reach link-local addresses, and the local backends
    of restricted TCP ports and of HTTPS hostnames. The rest keep tasks from the nodes' ports.
    """
    pool = rules.base.pool
    proxy = ingress_address(rules.base.index, pool)
    nodes = rules.node_addresses.union(peer.address for peer in rules.peers)

    def targets(found: Iterable[_Target]) -> list[_Target]:
        return [
            (family.pooled(address), protocol, port)
            for address, protocol, port in found
            if not (family.is_ipv6 and address == proxy)  # proxies call each other over IPv4
        ]

    restricted = [
        (backend.address, backend.port)
        for port in rules.ports
        if port.access.is_restricted and port.protocol is Protocol.TCP
        for backend in port.backends
        if backend.node_index == rules.base.index
    ]
    restricted += ((address, port) for address, _, port in rules.proxy_targets)
    found = {
        "ingress_targets": nft.target_elements(targets(rules.ingress_targets)),
        "proxy_targets": frozenset(
            f"{a} . {kind} . {n}" for a, kind, n in targets(rules.proxy_targets)
        ),
        "tls_marks": frozenset(f"{MARK + index:#x}" for index in rules.tls_nodes),
        "excluded_marks": frozenset(f"{MARK + index:#x}" for index in rules.excluded_nodes),
        "tls_addresses": frozenset(
            str(family.pooled(ingress_address(index, pool))) for index in rules.tls_nodes
        ),
        "link_local_clients": frozenset(str(family.pooled(a)) for a in rules.link_local_clients),
        "restricted_targets": nft.port_elements((family.pooled(a), n) for a, n in restricted),
        "node_addresses": frozenset(map(str, family.select(nodes))),
        "cluster_ports": frozenset(f"{kind} . {port}" for kind, port in rules.cluster_ports),
        "gossip_endpoints": frozenset(
            f"{a} . {port}" for a, port in rules.gossip_endpoints if a.version == family.version
        ),
        "needed_ports": nft.port_elements(it for it in rules.needed_ports if it[1] in SNAT_PORTS),
        "hidden_clients": frozenset(
            f"{subnet} . {family.pooled(task)}"
            for subnet, task in rules.hidden_clients
            if subnet.version == family.version
        ),
        "port_owners": nft.target_elements(
            owner for owner in rules.port_owners if owner[0].version == family.version
        ),
    }
    for name in _WITH_RANGES:
        found |= nft.split_ranges(name, found[name])
    return found


def own_subnet(base: Base, family: Family) -> Prefix:
    """Return the node's gateway subnet in the given family."""
    return family.node_subnet(base.index, base.pool)


DROP_FORGED_BY_SANDBOX = f"{FROM_SANDBOX} fib saddr . iif oif missing drop"
"""A prerouting rule that drops a task's packets unless they have its own source address."""
_IS_INSIDE = f"& {MARK_MASK & ~(MARK ^ PROXY_MARK):#x} == {MARK:#x}"
"""Matches the marks of the entry nodes and `PROXY_MARK`, which differs from `MARK` in one bit."""
DROP_MISROUTED = f'ct mark {_IS_INSIDE} {TO_OUTSIDE} oifname != "lo" drop'
"""A postrouting rule that keeps the connections of the tunnel and of the proxies inside.

The output hook would see the interface from before the packet was rerouted by its mark.
"""


def drop_forged_sources(base: Base, family: Family) -> list[str]:
    """Return the nftables rules that drop packets with spoofed source addresses.

    The rules use reverse path lookups. Put them in a prerouting chain, because older kernels
    support such lookups only there.
    """
    pool = family.pooled_subnet(base.pool)
    return [
        # An uplink's strict `rp_filter` has no effect if `conf.all.rp_filter` is 2.
        DROP_FORGED_BY_SANDBOX,
        # Only the subnets of nodes: real clients (Tailscale, CGNAT) may use the rest of the pool.
        f"{FROM_OUTSIDE} {family.ip} saddr {pool} fib saddr oifname {TUNNEL} drop",
    ]


def answer_probes(base: Base, family: Family) -> list[str]:
    """Return the prerouting rules that answer `path_probes`, before DNAT and any input filter."""
    own = f"iifname {TUNNEL} ip daddr {ingress_address(base.index, base.pool)}"
    return [] if family.is_ipv6 else [f"{own} tcp dport {PROBE_PORT} reject with tcp reset"]


def blocks(
    rules: IngressRules, family: Family, proxy_matches: Iterable[str], output_marking: Iterable[str]
) -> list[str]:
    """Return the lines of nftables text that define the chains of the node's packet filter.

    The chains refer to the sets in `sets` and to the load balancer's sets, so the caller must put
    those definitions earlier in the table. `output_marking` has the rules that set the marks of the
    node's own packets. They share the output chain, because each base chain costs every packet.
    """
    base = rules.base
    forward_hook = f"type filter hook forward priority {FORWARD_PRIORITY}; policy drop"
    return [
        *bridges_block(),
        *nft.chain_block("refuse", _refuse(family)),
        *nft.chain_block("proxies_only", _proxies_only(family, proxy_matches)),
        *nft.chain_block("transit", transit(rules, family)),
        *nft.chain_block("from_tunnel", _from_tunnel(base, family)),
        *nft.chain_block("input_new", _input_new(base, family)),
        *nft.chain_block("clamp_mss", _CLAMP_MSS),
        *nft.chain_block("forward", _forward(base, family), forward_hook),
        *nft.chain_block("input", _input(base, family), "type filter hook input priority 0"),
        *nft.chain_block(
            "output", _output(base, family, output_marking), "type route hook output priority 0"
        ),
        *_mss_blocks(base, family),
    ]


def _mss_blocks(base: Base, family: Family) -> list[str]:
    """Return the chains that apply `Base.route_mtu` to TCP on the ingress network.

    A route would depend on ICMP errors reaching the clients. The kernel never raises an MSS.
    """
    if not (mtu := base.route_mtu(base.ingress_mtu, is_encrypted=base.is_encrypted)):
        return []
    mss = mtu - _TCP_HEADERS_BYTES[family.version]
    clamp = f"{TUNNEL} {_HAS_MSS} tcp option maxseg size set {mss}"
    return [
        *nft.chain_block("mss_in", [f"iifname {clamp}"], "type filter hook prerouting priority 0"),
        *nft.chain_block(
            "mss_out", [f"oifname {clamp}"], "type filter hook postrouting priority 0"
        ),
    ]


def bridges_block() -> list[str]:
    """Return the set that the rules of `transit` need."""
    pairs = f"type iface_index . iface_index; {nft.DYNAMIC}; size {_BRIDGES_MAX}"
    return nft.set_block("bridges", pairs, ())


def presence_block() -> list[str]:
    """Return the chain that shows `flush_guard` that the node's table exists.

    It must be the table's first base chain, because a flush unregisters them one at a time. As a
    NAT chain, it sees only the first packet of a connection.
    """
    rule = f"{FROM_SANDBOX} {clear_mark(NEEDS_FILTER_BIT)}"
    hook = f"type nat hook prerouting priority {PRESENCE_PRIORITY}"
    return nft.chain_block("presence", [rule], hook)


def clear_mark(bit: int) -> str:
    """Return the statement with which a chain shows `flush_guard` that it has seen a packet."""
    return f"meta mark set meta mark & {~bit & 0xFFFFFFFF:#x}"


def drop_vxlan_from_inside(port: int) -> str:
    """Return the input rule that keeps tasks and the tunnel from the node's VXLAN socket."""
    return f"{FROM_INSIDE} udp dport {port} drop"


def _refuse(family: Family) -> list[str]:
    return [
        "meta l4proto tcp reject with tcp reset",
        f"reject with {family.icmp} type port-unreachable",
    ]


def _refuse_link_local(family: Family) -> str:
    # Refused rather than dropped: cloud SDKs probe the metadata service at startup.
    return (
        f"{FROM_SANDBOX} ct original {family.ip} daddr {{ {_METADATA[family.version]} }} "
        f"{family.ip} saddr != @link_local_clients goto refuse"
    )


def _input(base: Base, family: Family) -> list[str]:
    return [
        drop_vxlan_from_inside(base.port),
        "ct state established,untracked accept",
        f"{FROM_INSIDE} {family.redirect} drop",
        "ct state new,invalid goto input_new",
    ]


def _output(base: Base, family: Family, marking: Iterable[str]) -> list[str]:
    return [
        f"ct state untracked udp dport {base.port} accept",  # VXLAN
        *marking,
        # Hairpin traffic on the node must not cause ICMP redirects to be sent to a sandbox.
        f"{TO_INSIDE} {family.redirect} drop",
        _REFUSE_UNASSIGNED,
        *(
            f"{opens} {guarded} goto proxies_only"
            # Conntrack counts a SYN as established if it reuses the ports of a reset connection.
            for opens in ("ct state new", "tcp flags & (syn | ack) == syn")
            for guarded in (f"oifname {TUNNEL}", f"{_target(family)} @proxy_targets")
        ),
    ]


def _proxies_only(family: Family, matches: Iterable[str]) -> list[str]:
    probes = f"ip daddr & 0.0.0.255 == 0.0.0.{INGRESS_HOST} tcp dport {PROBE_PORT} accept"
    return [
        "ct status dnat accept",  # a published port
        *(() if family.is_ipv6 else (probes,)),  # see `answer_probes`
        f"{family.icmp} type echo-request accept",  # path MTU probes
        # Not `!= ... goto refuse`, which would not match a socket that the kernel owns.
        *(f"{match} accept" for match in matches),
        "goto refuse",
    ]


def _target(family: Family) -> str:
    return f"{family.ip} daddr . meta l4proto . th dport"


def _forward(base: Base, family: Family) -> list[str]:
    unpublished = nft.with_ranges(f"{_target(family)} != @ingress_targets", "ingress_targets")
    to_backend = " ".join((f"{_target(family)} @proxy_targets", *unpublished))
    from_excluded = f"ct mark {IS_MARKED} iifname {TUNNEL} ct mark @excluded_marks"
    to_node = f"{family.ip} daddr @node_addresses"
    to_gossip = f"meta l4proto {{ tcp, udp }} {family.ip} daddr . th dport @gossip_endpoints"
    return [
        f"{_HAS_MSS} jump clamp_mss",
        _REFUSE_UNASSIGNED,
        f"{TO_OUTSIDE} {FROM_OUTSIDE} goto transit",
        f"{from_excluded} {to_backend} goto refuse",
        f"udp dport {base.port} {to_node} drop",  # even a reply would pass for VXLAN
        "ct state established,related accept",
        "ct state invalid,untracked drop",
        clear_mark(NEEDS_FILTER_BIT),
        f"iifname {TUNNEL} goto from_tunnel",
        # The reply to a forged gateway address would reach any port of the task that has it.
        f"{FROM_OUTSIDE} {family.ip} saddr {own_subnet(base, family)} drop",
        f"{TO_INSIDE} ct status dnat accept",
        _refuse_link_local(family),
        f"udp dport {base.port} drop",  # a node may have addresses that are unknown here
        f"{_TO_CLUSTER_PORT} {to_node} goto refuse",
        f"{FROM_SANDBOX} {to_gossip} goto refuse",
        # A server's next packet must not revive a connection that a new restriction has ended.
        *nft.with_ranges(
            f"tcp flags & syn == 0 {family.ip} saddr . tcp sport @restricted_targets goto refuse",
            "restricted_targets",
        ),
        f"{FROM_SANDBOX} {TO_OUTSIDE} accept",
    ]


def _from_tunnel(base: Base, family: Family) -> list[str]:
    # Replies must return through the tunnel. They would not without the mark of a known node, or
    # if the source is forged to be a local task.
    return [
        f"{family.ip} saddr {own_subnet(base, family)} drop",
        f"ct mark @tls_marks {_target(family)} @proxy_targets accept",
        *nft.with_ranges(
            f"ct mark {IS_MARKED} {_target(family)} @ingress_targets accept", "ingress_targets"
        ),
        "drop",
    ]


def transit(rules: IngressRules, family: Family) -> list[str]:
    """Return the rules of the `transit` chain, for traffic between the host's own interfaces."""
    host = rules.host_forwarding6 if family.is_ipv6 else rules.host_forwarding
    default, exception = ("accept", "drop") if host.is_enabled else ("drop", "accept")
    return [
        # Such a packet would be masqueraded, and so leave with the node's address.
        f"{family.ip} saddr {own_subnet(rules.base, family)} drop",
        # With br_netfilter, frames that a bridge switches pass this hook although they are not
        # routed. nftables can only test that `iif` equals `oif` through a set.
        'meta iifkind "bridge" add @bridges { iif . iif } iif . oif @bridges accept',
        *(f"iifname {_quoted(name)} {exception}" for name in sorted(host.exceptions)),
        default,
    ]


def _quoted(interface: str) -> str:
    """Quote an interface name. nft cannot escape quotes, so such a name is matched by prefix."""
    return '"' + re.sub(r'["\\*].*', "*", interface) + '"'


def _input_new(base: Base, family: Family) -> list[str]:
    subnet = own_subnet(base, family)
    pool = family.pooled_subnet(base.pool)
    unserved = "meta l4proto . th dport @rejected fib daddr type local"
    return [
        f"iifname {TUNNEL} {family.icmp} type echo-request accept",  # path MTU probes
        # The HTTPS proxy recognizes the nodes that terminate TLS by their addresses.
        f"iifname {TUNNEL} {family.ip} saddr @tls_addresses ct mark != @tls_marks drop",
        f"iifname {TUNNEL} goto from_tunnel",  # see `NodePlan.proxy_ports`
        f'{FROM_OUTSIDE} iifname != "lo" {family.ip} saddr {subnet} drop',
        f'{FROM_OUTSIDE} iifname != "lo" {family.ip} daddr {subnet} drop',
        # `drop_forged_sources` never sees invalid packets, but a socket accepts a padded datagram.
        f'ct state invalid {FROM_OUTSIDE} iifname != "lo" {family.ip} saddr {pool} drop',
        _refuse_link_local(family),
        f"{_TO_CLUSTER_PORT} goto refuse",
        *nft.with_ranges(
            f"{unserved} add @{nft.REFUSED} {{ meta l4proto . th dport counter }}", "rejected"
        ),
        *nft.with_ranges(f"{unserved} goto refuse", "rejected"),
    ]
