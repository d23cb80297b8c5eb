"""The firewall table of a sandbox: virtual addresses balanced where the connection starts (pure).

The rules sit in the output hook of the sandbox's own namespace, so a backend sees its client's
address, replies need no way back through a balancer, and a service may call itself.

Port 53 is the task's own: one that is a name server binds 0.0.0.0:53, which a resolver there would
take from it. /etc/resolv.conf cannot name another port, so a rule leads to the one where the
resolver listens, as Docker does. So every sandbox has a table, with or without services.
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
    """What a sandbox with some services balances."""

    services: tuple[VirtualService, ...]
    targets: tuple[nft.Target, ...]
    digest: str
    """Name of what the table holds."""


def render(services: tuple[VirtualService, ...]) -> Rendered:
    """Return what a sandbox with these services balances."""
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
    """Return the commands that make the table so, whatever it was; is_new: never any."""
    generation = nft.chain_block(nft.generation_chain(rendered.digest), [])
    first = [*generation, *nft.datagrams_block(is_new=is_new)]
    return _table(rendered.targets, first, rotation)


def build(rendered: Rendered, rotation: int, *, is_new: bool) -> tuple[str, ...]:
    """Return the transactions that make the table where there is none; is_new: nor ever was."""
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
    """Return the transactions that lead from one to the other."""
    return nft.transactions(
        [f"delete chain {TABLE_NAME} {nft.generation_chain(before.digest)}"],
        nft.changes(_BALANCER, before.targets, after.targets, rotation),
        [f"add chain {TABLE_NAME} {nft.generation_chain(after.digest)}"],
        parts_max=nft.TARGETS_MAX,
    )
