"""Renders source NAT that gives a task no port that its node needs (pure).

NAT keeps a source port if it can. If a task could send to a client from a port that the node
serves, conntrack would deliver that client's requests to the task as replies ("port shadow").

Source ports are thus translated into `SNAT_PORTS`, except for `IngressRules.port_owners`. A port
within that range is kept, which NAT traversal relies on, unless the node needs it.
`diff.ReclaimPorts` ends the connections that had a port before the node needed it.

Source: nft(8); CVE-2021-3773; decision 0076.
"""

from __future__ import annotations

from dataplane.addressing import gateway_address
from dataplane.kernel.rules import nft
from dataplane.kernel.rules.family import Family
from dataplane.kernel.rules.filter_rules import FROM_INSIDE, SNAT_PORTS
from dataplane.plan import Protocol
from dataplane.state import Base

_SOURCE = "meta l4proto . th sport"


def blocks(base: Base, family: Family) -> list[str]:
    """Return the chains `as_uplink`, which masquerades, and `as_node` and `as_gateway`.

    The last two are for traffic to tasks. All refer to the sets in `filter_rules.sets`.
    """
    is_owner = f"ct original {family.ip} saddr . {_SOURCE} @port_owners"
    # Without an explicit port, the kernel would resolve a collision with any other port.
    kept = [f"meta l4proto {it} {is_owner} masquerade to :{it} sport" for it in Protocol]
    gateway = family.pooled(gateway_address(base.index, base.pool))
    inside = f"[{gateway}]" if family.is_ipv6 else gateway
    host = inside if family.is_ipv6 else base.ipv4_source
    # A random port can be a needed one. A drop discards the choice, so a retransmission gets
    # another.
    check = [
        "ct state != new accept",
        f"{is_owner} accept",
        f"{FROM_INSIDE} ct status snat {_SOURCE} @needed_ports drop",
    ]
    return [
        *nft.chain_block("as_uplink", [*kept, *_into_range("masquerade to "), "masquerade"]),
        *nft.chain_block("as_node", _into_range(f"snat to {host}")),
        *nft.chain_block("as_gateway", _into_range(f"snat to {inside}")),
        *nft.chain_block("translated", check, "type filter hook postrouting priority 101"),
    ]


def _into_range(statement: str) -> list[str]:
    rules = [f"meta l4proto {it} {statement}:{SNAT_PORTS[0]}-{SNAT_PORTS[-1]}" for it in Protocol]
    return [*(f"{_SOURCE} @needed_ports {it} fully-random" for it in rules), *rules]
