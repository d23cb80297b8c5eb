"""Renders the table that keeps all source NAT on the host away from the node's ports (pure).

Docker, podman, libvirt and the operator's own rules masquerade too, and keep the source port that a
container or VM chooses. It could thus receive the node's requests as replies (see `snat_rules`).

Whether the host translates a connection is known only afterward. A first packet that has been given
a needed port is therefore dropped, which discards its conntrack entry, and its flow is recorded.
When the sender tries again, this table masquerades the flow first, with another port.

Invariant: no forwarded connection is established with one of `IngressRules.needed_ports` as its
translated source port, except for `port_owners` and `shared_ports`. `diff.ReclaimPorts` ends those
that had a port before the node needed it.

The table has the family `inet`, because the node serves IPv6 clients even without an `ip6` table.

Source: nft(8); CVE-2021-3773; `docs/design/data-plane.md`.
"""

from collections.abc import Iterator, Mapping
from collections.abc import Set as AbstractSet
from itertools import batched

from dataplane.addressing import Address
from dataplane.kernel.names import TABLE
from dataplane.kernel.rules import nft
from dataplane.kernel.rules.family import IPV4, IPV6, Family
from dataplane.kernel.rules.filter_rules import DROP_MISROUTED, FROM_OUTSIDE
from dataplane.kernel.rules.snat_rules import into_range
from dataplane.plan import Protocol

SHADOW_TABLE = f"inet {TABLE}"
_ELEMENTS_PER_COMMAND = 32
"""Keeps a transaction of `nft.TARGETS_MAX` commands within a user namespace's socket buffer."""
_DISPLACED_MAX = 3000
"""Limit on the recorded flows of each family. Further flows from needed ports are only dropped."""
_DISPLACED_S = 120
"""How long a flow is recorded. It exceeds the usual retry intervals, such as NTP's 64 s."""
_SOURCE = "meta l4proto . th sport"
_PORT_TYPE = "inet_proto . inet_service"

Elements = Mapping[str, frozenset[str]]
"""The elements of the table's static sets in nft syntax, by set name."""


def elements(
    needed: AbstractSet[tuple[Protocol, int]],
    shared: AbstractSet[tuple[Protocol, int]],
    owners: AbstractSet[tuple[Address, Protocol, int]],
) -> Elements:
    """Return the sets for `IngressRules.needed_ports`, `shared_ports` and `port_owners`."""
    found = {
        "needed_ports": nft.port_elements(needed),
        "shared_ports": nft.port_elements(shared),
    }
    for family in (IPV4, IPV6):
        found[f"owners_{family.ip}"] = nft.target_elements(
            owner for owner in owners if owner[0].version == family.version
        )
    for name, ports in list(found.items()):
        found |= nft.split_ranges(name, ports)
    return found


NO_ELEMENTS = elements(frozenset(), frozenset(), frozenset())


def full(contents: Elements, spare: range) -> str:
    """Return nftables commands that create or replace the table, given the `spare_ports`."""
    body: list[str] = []
    for name in ("needed_ports", "shared_ports"):
        body += _port_sets(name, f"type {_PORT_TYPE}", contents)
    retry: list[str] = []
    record: list[str] = []
    for family in (IPV4, IPV6):
        ip = family.ip
        address = family.address_type
        body += _port_sets(f"owners_{ip}", f"type {address} . {_PORT_TYPE}", contents)
        flows = f"type {address} . {_PORT_TYPE} . {address} . inet_service"
        limits = nft.expiring(_DISPLACED_S, _DISPLACED_MAX)
        body += nft.set_block(f"displaced_{ip}", f"{flows}; {limits}", ())
        retry.append(f"{_flow(family)} @displaced_{ip} goto displace")
        record.append(f"update @displaced_{ip} {{ {_flow(family)} }}")
    check = [
        DROP_MISROUTED,  # a base chain of its own would cost every packet
        "ct state != new accept",
        "iif 0 accept",  # the host's own sockets have their ports anyway
        *_accept_owners(),
        *nft.with_ranges(f"{FROM_OUTSIDE} {_SOURCE} @shared_ports accept", "shared_ports"),
        *nft.with_ranges(f"ct status snat {_SOURCE} @needed_ports goto discard", "needed_ports"),
    ]
    body += nft.chain_block("displace", _displace(spare))
    body += nft.chain_block("discard", [*record, "drop"])
    # The lowest priority for NAT. The kernel skips the chains after the first that translates.
    body += nft.chain_block("retried", retry, "type nat hook postrouting priority -199")
    # All source NAT happens at priority 100, also that of iptables-legacy.
    body += nft.chain_block("translated", check, "type filter hook postrouting priority 101")
    return nft.replace_table(SHADOW_TABLE, body)


def _accept_owners() -> Iterator[str]:
    for ip in (IPV4.ip, IPV6.ip):
        name = f"owners_{ip}"
        yield from nft.with_ranges(f"ct original {ip} saddr . {_SOURCE} @{name} accept", name)


def _displace(spare: range) -> list[str]:
    """Return the rules for a recorded flow. Its task may have become the port's owner since."""
    return [*_accept_owners(), *into_range("masquerade to ", spare)]


def _port_sets(name: str, kind: str, contents: Elements) -> list[str]:
    ranges = name + nft.RANGES
    singles = nft.set_block(name, kind, sorted(contents[name]))
    return singles + nft.set_block(ranges, kind + nft.INTERVAL, sorted(contents[ranges]))


def spare_port_changes(spare: range) -> list[str]:
    """Return the commands that make the table use other `spare_ports`."""
    return nft.replace_rules(SHADOW_TABLE, "displace", _displace(spare))


def changes(before: Elements, after: Elements) -> Iterator[list[str]]:
    """Yield the commands that update the sets, as parts for `nft.transactions`."""
    for name, old in before.items():
        for verb, differing in (("delete", old - after[name]), ("add", after[name] - old)):
            for some in batched(sorted(differing), _ELEMENTS_PER_COMMAND, strict=False):
                part = ", ".join(some)
                yield [f"{verb} element {SHADOW_TABLE} {name} {{ {part} }}"]


def _flow(family: Family) -> str:
    """Return the key of a flow, which source NAT does not change as long as it keeps the port."""
    original = f"ct original {family.ip}"
    return f"{original} saddr . {_SOURCE} . {original} daddr . th dport"
