"""Adapts the routing of tasks' traffic to the host's own routing rules (see ip-rule(8)).

A reply from a published port is routed while it still has the task's address, so a rule such as
`from 203.0.113.12 lookup 100` misses it. Each such rule gets a copy that matches a firewall mark
instead, which `ingress_rules` sets by the address that the client has connected to.

A rule that selects a table with a default route, as a VPN's does, would also capture the traffic to
tasks and to entry nodes. Rules just ahead of the host's first one exempt that traffic.

Invariants: the host's rules are never changed, and a host without any gets no further ones. All
functions act on the network namespace of the calling thread.

Source: `docs/design/data-plane.md`.
"""

import contextlib
import errno
import socket
from collections.abc import Iterator, Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

from dataplane.addressing import Prefix
from dataplane.kernel import names
from dataplane.kernel.netlink import fib_rules as fib
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import Channel
from dataplane.kernel.netlink.fib_rules import Rule
from dataplane.kernel.netns import write_sysctl
from dataplane.kernel.rules.family import Family, node_families
from dataplane.state import Base, IngressRules

SOURCES_MAX = 1024
_MAIN_PRIORITY = 32766
_OWNER = {fib.FRA_PROTOCOL: bytes([names.RULE_PROTOCOL])}
_RETURN_MARKS = {names.ROUTE_TABLE: names.MARK, names.PROXY_ROUTE_TABLE: names.PROXY_MARK}
"""The marks of the rules from `dataplane.kernel.node`, by priority."""
LOOPBACK = b"lo\0"
_STRICT = 1


def routed_sources() -> tuple[Prefix, ...]:
    """Return the source prefixes by which the host routes its own packets, the longest first.

    Raises:
        OSError: If the rules cannot be read.
    """
    sources = {rule.source for rule in _read() if _selects_by_source(rule)}
    return tuple(sorted(sources, key=lambda it: (it.version, -it.prefixlen, it))[:SOURCES_MAX])


def reconcile(desired: IngressRules | None) -> None:
    """Install the routing rules that the host's current ones require, or remove all with None.

    Raises:
        OSError: If the rules cannot be read or changed.
    """
    found = _read()
    installed = [it for it in found if it.number(fib.FRA_PROTOCOL) == names.RULE_PROTOCOL]
    others = [it for it in found if it.number(fib.FRA_PROTOCOL) != names.RULE_PROTOCOL]
    needed: list[Rule] = []
    if desired is not None:
        for family in node_families(desired.base):
            rules = [it for it in others if it.family == family.number]
            needed += _exemptions(rules, desired.base, family)
            needed += _copies(rules, family.select(desired.routed_sources))
        if desired.routed_sources:
            _filter_reverse_paths_by_mark()
    # Each copy must follow its original, which `ip rule delete priority N` is meant to delete.
    position = attrgetter("family", "priority")
    if sorted([*others, *needed], key=position) != sorted(found, key=position):
        with Channel() as channel:
            try:
                channel.request(*map(fib.add, needed))  # first, so that traffic continues
            finally:
                channel.request(*map(fib.remove, installed), ignore=(errno.ENOENT,))


def _read() -> list[Rule]:
    with Channel() as channel:
        return list(map(fib.read, channel.dump(rt.list_rules(socket.AF_UNSPEC))))


def _selects_by_source(rule: Rule) -> bool:
    """Return whether a rule applies to the host's unmarked packets from certain addresses."""
    is_local = rule.attributes.get(fib.FRA_IIFNAME, LOOPBACK) == LOOPBACK
    is_unmarked = not rule.number(rt.FRA_FWMARK)
    return fib.FRA_SRC in rule.attributes and is_local and is_unmarked and not rule.is_inverted


def _copies(rules: Sequence[Rule], sources: Sequence[Prefix]) -> Iterator[Rule]:
    """Yield each source rule once for every mark that stands for a part of its prefix."""
    for rule in filter(_selects_by_source, rules):
        prefix = rule.source
        kept = {k: v for k, v in rule.attributes.items() if k not in (fib.FRA_SRC, fib.FRA_IIFNAME)}
        copy = replace(rule, source_length=0, attributes=kept | _OWNER)
        for mark, source in enumerate(sources, names.SOURCE_MARK):
            if source.network_address in prefix and source.prefixlen >= prefix.prefixlen:
                yield copy.with_numbers({rt.FRA_FWMARK: mark, rt.FRA_FWMASK: fib.ALL_BITS})


def _exemptions(rules: Sequence[Rule], base: Base, family: Family) -> Iterator[Rule]:
    """Yield the rules that keep the cluster's internal traffic from the host's rules."""
    # The table `local` must stay ahead, even if a program has moved it from priority 0.
    local = next((it.priority for it in rules if it.number(rt.FRA_TABLE) == rt.RT_TABLE_LOCAL), 0)
    priorities = {it.priority for it in rules if local < it.priority < _MAIN_PRIORITY}
    if not (foreign := priorities - _RETURN_MARKS.keys()):
        return
    first = min(foreign) - 1
    for target, mark in _RETURN_MARKS.items():
        if first < target:
            jump = {rt.FRA_FWMARK: mark, rt.FRA_FWMASK: names.MARK_MASK, fib.FRA_GOTO: target}
            yield Rule(family.number, fib.GOTO, _OWNER).with_numbers(
                jump | {rt.FRA_PRIORITY: first}
            )
    pool = family.pooled_subnet(base.pool)
    attributes = _OWNER | {fib.FRA_DST: pool.network_address.packed}
    to_pool = Rule(family.number, fib.LOOKUP, attributes, destination_length=pool.prefixlen)
    # Only the subnets of nodes count: real clients (Tailscale, CGNAT) may use the rest of the pool.
    too_short = family.node_subnet(base.index, base.pool).prefixlen - 1
    lookup = {rt.FRA_TABLE: rt.RT_TABLE_MAIN, fib.FRA_SUPPRESS_PREFIXLEN: too_short}
    # A marked packet for a task jumps over the first of these rules.
    for priority in {first, max(first, names.PROXY_ROUTE_TABLE + 1)}:
        yield to_pool.with_numbers(lookup | {rt.FRA_PRIORITY: priority})


def _filter_reverse_paths_by_mark() -> None:
    """Make a strict `rp_filter` find the copies, or it would drop requests after their DNAT."""
    directory = Path("/proc/sys/net/ipv4/conf")
    for _, name in socket.if_nameindex():
        with contextlib.suppress(FileNotFoundError):  # the interface was just deleted
            modes = (int((directory / it / "rp_filter").read_text()) for it in ("all", name))
            if not names.is_port_name(name) and max(modes) == _STRICT:
                write_sysctl(f"net/ipv4/conf/{name}/src_valid_mark", "1")
