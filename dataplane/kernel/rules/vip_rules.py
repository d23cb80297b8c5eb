"""Renders a sandbox's nftables table, which load-balances VIPs on the client side (pure).

The rules are in the output hook of the sandbox's own namespace. Backends therefore see the client's
real address, replies need not pass through a load balancer, and a service can call itself.

The embedded DNS resolver cannot listen on port 53, because a task that is a name server must be
able to bind 0.0.0.0:53. /etc/resolv.conf cannot specify another port, so a DNAT rule redirects
queries to the resolver's port, as in Docker. Every sandbox thus has a table, even without services.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dataplane.kernel.names import REJECT_ADDRESS, RESOLVER, RESOLVER_LISTENER, TABLE, vip_chain
from dataplane.kernel.rules import nft
from dataplane.plan import VirtualService

TABLE_NAME = f"ip {TABLE}"
_BALANCER = nft.Balancer(TABLE_NAME, "vips", "ipv4_addr", "rejected")
_LISTENER = f"{RESOLVER_LISTENER[0]}:{RESOLVER_LISTENER[1]}"
_TO_RESOLVER = [
    f"ip daddr {RESOLVER[0]} {protocol} dport {RESOLVER[1]} dnat to {_LISTENER}"
    for protocol in ("udp", "tcp")
]
_COUNTED = "{ ct original ip daddr counter }"
_HOOKS = [
    *nft.chain_block(
        "output_nat",
        [*_TO_RESOLVER, "ip daddr vmap @vips", f"ip daddr @rejected dnat to {REJECT_ADDRESS}"],
        "type nat hook output priority -100",
    ),
    *nft.chain_block(
        "postrouting_nat",
        [
            f"ct status dnat ip daddr != 127.0.0.0/8 add @{nft.BALANCED} {_COUNTED}",
            f"ip daddr {REJECT_ADDRESS} add @{nft.REFUSED} {_COUNTED}",
        ],
        "type nat hook postrouting priority 100",
    ),
    *nft.chain_block(
        "input",
        [
            f"ip daddr {REJECT_ADDRESS} meta l4proto tcp reject with tcp reset",
            f"ip daddr {REJECT_ADDRESS} reject with icmp type port-unreachable",
        ],
        "type filter hook input priority 0",
    ),
]


@dataclass(frozen=True, slots=True)
class Rendered:
    """The input for one task's nftables table: its VIPs with their backends, and a content hash."""

    services: tuple[VirtualService, ...]
    targets: tuple[nft.Target, ...]
    digest: str
    """Hash of the nftables table's contents, used to check whether the installed table is current.
    """


def render(services: tuple[VirtualService, ...]) -> Rendered:
    """Compute the load-balancing targets and the content digest of a sandbox's nftables table."""
    targets = tuple(
        nft.Target(
            chain=vip_chain(str(service.vip)),
            key=str(service.vip),
            match="",
            backends=tuple(map(str, service.backends)),
            may_be_datagrams=True,
        )
        for service in services
    )
    example = _table((nft.EXAMPLE,), (), 0)
    return Rendered(services, targets, nft.digest(example, nft.describe(targets)))


def full(rendered: Rendered, rotation: int, *, is_new: bool = False) -> str:
    """Return nftables commands that atomically replace a sandbox's table.

    Args:
        rendered: The desired contents, from `render`.
        rotation: Offset of the backend at which each round robin starts.
        is_new: Whether the sandbox has never load-balanced traffic, so it has no UDP flows to
            flush.
    """
    generation = nft.chain_block(nft.generation_chain(rendered.digest), [])
    first = [*generation, *nft.datagrams_block(is_new=is_new)]
    return _table(rendered.targets, first, rotation)


def build(rendered: Rendered, rotation: int, *, is_new: bool) -> tuple[str, ...]:
    """Return the nftables transactions that create a sandbox's table when it does not exist yet.

    A large table is split into several transactions.

    Args:
        rendered: The desired contents, from `render`.
        rotation: Offset of the backend at which each round robin starts.
        is_new: Whether the sandbox has never load-balanced traffic, so it has no UDP flows to
            flush.
    """
    if len(rendered.targets) <= nft.TARGETS_MAX:
        return (full(rendered, rotation, is_new=is_new),)
    empty = _table((), nft.datagrams_block(is_new=is_new), rotation)
    generation = f"add chain {TABLE_NAME} {nft.generation_chain(rendered.digest)}"
    parts = nft.additions(_BALANCER, rendered.targets, rotation)
    return nft.transactions([empty], parts, [generation], parts_max=1)


def _table(targets: Sequence[nft.Target], first: Sequence[str], rotation: int) -> str:
    blocks = nft.balancer_blocks(_BALANCER, targets, rotation)
    return nft.replace_table(TABLE_NAME, [*first, *blocks, *_HOOKS])


def delta(before: Rendered, after: Rendered, rotation: int) -> tuple[str, ...]:
    """Return the nftables transactions that update a sandbox's table incrementally.

    Args:
        before: The installed contents.
        after: The desired contents.
        rotation: Offset of the backend at which each rewritten round robin starts.
    """
    return nft.transactions(
        [f"delete chain {TABLE_NAME} {nft.generation_chain(before.digest)}"],
        nft.changes(_BALANCER, before.targets, after.targets, rotation),
        [f"add chain {TABLE_NAME} {nft.generation_chain(after.digest)}"],
        parts_max=nft.TARGETS_MAX,
    )
