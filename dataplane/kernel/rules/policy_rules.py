"""Renders access policies and anti-spoofing filters as nftables tables (pure).

Both kinds of table consist of a few fixed rules and of sets, so the cost per packet does not depend
on the number of tasks, and most updates change only set elements.

A policy is in the sandbox of the task that it protects. VIPs are translated in the caller's
sandbox, so the same rules cover connections to a VIP and to a task's address. The set of callers is
checked for every packet, so revoking a caller also stops its open connections.

A source filter is in a network's namespace, out of reach of tasks with CAP_NET_ADMIN.

The base chains end in a `drop` rule instead of having a drop policy. While a table is replaced, its
old chains are briefly empty, and their policy would drop valid packets.

Source: nft(8); RFC 826 (ARP); RFC 4861, 4.4 (neighbor advertisements).
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache

from dataplane.addressing import Address
from dataplane.kernel.names import FILTER_TABLE, NETWORK_TUNNEL, interface_name, port_name
from dataplane.kernel.rules import flow_rules, nft
from dataplane.kernel.rules.family import IPV4, IPV6, Family
from dataplane.policy import Policy, SourceCheck, SourceFilter
from dataplane.port_ranges import runs

POLICY_TABLE = f"inet {FILTER_TABLE}"
SOURCE_TABLE = f"bridge {FILTER_TABLE}"
BRIDGE_PROBE = (
    "table bridge hivewire_probe {\n"
    " chain probe {\n  type filter hook prerouting priority 0\n }\n}\n"
)
"""A ruleset whose dry run succeeds only if the kernel can filter bridged frames."""
_RENDERED_MAX = 64
"""Number of cached tables. The replicas of a service share one."""
_PORTS_MAX = 1024
"""The kernel's limit on the ports of a bridge. Each has one address in each family."""
_TARGET = "@th,64,128"
"""The target address of a neighbor advertisement. nft 1.0.6 has no name for the field."""

_Sets = Mapping[str, tuple[str, frozenset[str]]]
"""The type declaration and the elements of each set, by name."""


@dataclass(frozen=True)
class Table:
    """The contents of one nftables table."""

    name: str
    """The table's address family and name."""
    sets: _Sets
    chains: tuple[str, ...]
    """The lines that define the chains, and the sets that the kernel fills."""

    @cached_property
    def generation(self) -> str:
        """The name of the empty chain that identifies these contents after a restart."""
        return nft.generation_chain(nft.digest("", self._lines()))

    def full(self) -> str:
        """Return nftables commands that atomically create or replace the table."""
        return nft.replace_table(self.name, [*nft.chain_block(self.generation, []), *self._lines()])

    def delta(self, before: Table) -> str | None:
        """Return commands that turn `before` into this table, or None if the rules differ."""
        if before.chains != self.chains:
            return None
        commands = [f"delete chain {self.name} {before.generation}"]
        for name, (_, new) in self.sets.items():
            _, old = before.sets[name]
            commands += (
                f"{verb} element {self.name} {name} {{ {', '.join(sorted(elements))} }}"
                for verb, elements in (("delete", old - new), ("add", new - old))
                if elements
            )
        return "\n".join((*commands, f"add chain {self.name} {self.generation}\n"))

    def _lines(self) -> list[str]:
        blocks = (nft.set_block(name, kind, sorted(it)) for name, (kind, it) in self.sets.items())
        return [*(line for block in blocks for line in block), *self.chains]


@lru_cache(maxsize=_RENDERED_MAX)
def policy_table(policy: Policy) -> Table:
    """Return the table that enforces a policy in a sandbox."""
    found = runs(sorted(policy.published), lambda port: port)
    ports = frozenset(f"{run[0][0]} . {run[0][1]}" for run in found if len(run) == 1)
    ranges = [f"{run[0][0]} dport {run[0][1]}-{run[-1][1]}" for run in found if len(run) > 1]
    sets = {"published": ("type inet_proto . inet_service", ports)}
    accepted, refused = list[str](), list[str]()
    for family in (IPV4, IPV6):
        ip, kind = family.ip, f"type {family.address_type}"
        for number, callers in enumerate(policy.callers):
            # One set per interface: an address of one network proves nothing on another.
            name = f"allowed_{ip}_{number}"
            sets[name] = (kind, _elements(callers.allowed, family))
            accepted.append(f'iifname "{interface_name(number)}" {ip} saddr @{name} accept')
        denied = (address for callers in policy.callers for address in callers.denied)
        sets[f"denied_{ip}"] = (kind, _elements(denied, family))
        refused.append(f"{ip} saddr @denied_{ip} goto refuse")
    uplink = f'iifname "{interface_name(len(policy.callers))}"'
    rules = [
        *accepted,
        'iifname != "eth*" accept',
        "ct direction reply accept",
        # Connections to a port that is no longer published may finish, as without a policy.
        f"{uplink} ct state established accept",
        f"{uplink} meta l4proto . th dport @published accept",
        *(f"{uplink} {match} accept" for match in ranges),
        "ct state related accept",
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
        # A reset in response to a late segment would end one of the task's own connections.
        "ct state invalid drop",
        "ct state established tcp flags & rst == rst accept",
        f"{uplink} goto refuse",
        *refused,
        "counter drop",
    ]
    refuse = [
        "counter",
        f"ct state new jump {flow_rules.REFUSED}",
        "meta l4proto tcp reject with tcp reset",
        "reject",
    ]
    chains = (
        *flow_rules.inbound_blocks(flow_rules.REFUSED),
        *nft.chain_block("refuse", refuse),
        *nft.chain_block("input", rules, "type filter hook input priority -10"),
        *nft.chain_block("forward", rules, "type filter hook forward priority -10"),
    )
    return Table(POLICY_TABLE, sets, chains)


@lru_cache(maxsize=_RENDERED_MAX)
def source_table(source_filter: SourceFilter) -> Table:
    """Return the table that drops frames with forged sources on a network's bridge."""
    ports = {f'"{port_name(it.sandbox, it.number)}"': it for it in source_filter.ports}
    exempt = frozenset(name for name, port in ports.items() if port.check is SourceCheck.OFF)
    owned = [(name, port.mac, a) for name, port in ports.items() for a in port.addresses]
    sets = {"exempt": ("type ifname", exempt)}
    for family in (IPV4, IPV6):
        elements = (f"{name} . {mac} . {a}" for name, mac, a in owned if family.select([a]))
        kind = nft.bounded(f"type ifname . ether_addr . {family.address_type}", _PORTS_MAX)
        sets[f"own_{family.ip}"] = (kind, frozenset(elements))
    rules = [
        f'iifname "{NETWORK_TUNNEL}" accept',
        "iifname . ether saddr . ip saddr @own_ip accept",
        "iifname . ether saddr . arp saddr ip @own_ip accept",
        "iifname @exempt accept",
    ]
    if sets["own_ip6"][1]:
        targets = (f"{name} . {int(a):#x}" for name, _, a in owned if a.version == IPV6.version)
        sets["targets"] = (f"typeof iifname . {_TARGET}", frozenset(targets))
        is_own = "iifname . ether saddr . ip6 saddr @own_ip6"
        rules += [
            # Not `!= @targets drop`, which a fragment that ends before the target would not match.
            f"{is_own} icmpv6 type nd-neighbor-advert iifname . {_TARGET} @targets accept",
            "icmpv6 type { nd-neighbor-advert, nd-router-advert, nd-redirect } counter drop",
            f"{is_own} accept",
            "ip6 saddr :: drop",  # the kernel's MLD reports, which are not counted as forged
        ]
    hook = "type filter hook prerouting priority -300"
    chain = nft.chain_block("prerouting", [*rules, "counter drop"], hook)
    return Table(SOURCE_TABLE, sets, tuple(chain))


def _elements(addresses: Iterable[Address], family: Family) -> frozenset[str]:
    return frozenset(map(str, family.select(addresses)))
