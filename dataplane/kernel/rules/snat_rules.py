"""Renders source NAT that gives a task no port that its node needs (pure).

NAT keeps a source port if it can. If a task could send to a client from a port that the node
serves, conntrack would deliver that client's requests to the task as replies ("port shadow").

Source ports are thus translated into `SNAT_PORTS`, except for `IngressRules.port_owners`. A port
within that range is kept, which NAT traversal relies on, unless the node needs it.
`shadow_rules` checks the result, because a random port can be a needed one.

Source: nft(8); CVE-2021-3773; `docs/design/data-plane.md`.
"""

from collections.abc import Iterable

from dataplane.addressing import gateway_address
from dataplane.kernel.rules import nft
from dataplane.kernel.rules.family import Family
from dataplane.kernel.rules.filter_rules import SNAT_PORTS
from dataplane.plan import Protocol
from dataplane.port_ranges import runs
from dataplane.state import Base

_SPARE_PORTS_MIN = 512
_SOURCE = "meta l4proto . th sport"


def chains(base: Base, family: Family, spare: range) -> dict[str, list[str]]:
    """Return the chains `as_uplink`, which masquerades, and `as_node` and `as_gateway`.

    The last two are for traffic to tasks. All refer to the sets in `filter_rules.sets`.
    """
    is_owner = f"ct original {family.ip} saddr . {_SOURCE} @port_owners"
    # Without an explicit port, the kernel would resolve a collision with any other port.
    kept = [
        f"meta l4proto {protocol} {match} masquerade to :{protocol} sport"
        for protocol in Protocol
        for match in nft.with_ranges(is_owner, "port_owners")
    ]
    gateway = family.pooled(gateway_address(base.index, base.pool))
    inside = f"[{gateway}]" if family.is_ipv6 else gateway
    host = inside if family.is_ipv6 else base.ipv4_source
    return {
        "as_uplink": [*kept, *into_range("masquerade to ", spare), "masquerade"],
        "as_node": into_range(f"snat to {host}", spare),
        "as_gateway": into_range(f"snat to {inside}", spare),
    }


def spare_ports(needed: Iterable[tuple[Protocol, int]]) -> range:
    """Return the longest part of `SNAT_PORTS` that has no published range.

    A TURN server needs 42% of `SNAT_PORTS`, and `shadow_rules` would drop that share of the flows
    that get a random port. If the ranges leave too few ports, all of `SNAT_PORTS` are returned.
    """
    found = runs((it for it in needed if it[1] in SNAT_PORTS), lambda port: port)
    gaps: list[range] = []
    start = SNAT_PORTS.start
    for first, last in sorted((run[0][1], run[-1][1]) for run in found if len(run) > 1):
        gaps.append(range(start, first))
        start = max(start, last + 1)
    longest = max((*gaps, range(start, SNAT_PORTS.stop)), key=len)
    return longest if len(longest) >= _SPARE_PORTS_MIN else SNAT_PORTS


def into_range(statement: str, spare: range) -> list[str]:
    """Return rules that apply a NAT statement, such as `snat to ADDRESS`, with `SNAT_PORTS`.

    They keep the source port if they can, unless it is in the table's set `needed_ports`. It is
    then replaced with one of the `spare_ports`.
    """
    translate = f"{statement}:{SNAT_PORTS[0]}-{SNAT_PORTS[-1]}"
    displace = f"{statement}:{spare[0]}-{spare[-1]} fully-random"
    variants = (*nft.with_ranges(f"{_SOURCE} @needed_ports {displace}", "needed_ports"), translate)
    return [f"meta l4proto {protocol} {rule}" for protocol in Protocol for rule in variants]
