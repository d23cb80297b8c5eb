"""Marks hivewire's nftables tables as out of date, after another program has modified one.

Each table has an empty chain whose name holds the hash of its contents (`nft.generation_chain`).
The driver rewrites a table that lacks the expected chain.

Invariant: a name that was read from the kernel becomes part of a command only if it has the exact
form that hivewire uses. A task with CAP_NET_ADMIN can choose any name in its sandbox, such as
`x; include "/etc/shadow"`, and nftables commands run with the daemon's privileges and files.
"""

from __future__ import annotations

import re

from dataplane.kernel.names import FILTER_TABLE, GENERATION, GUEST_TABLE_PATTERN, TABLE
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.rules.nftables import Nft

CHAINS_MAX = 256
"""Limit on the chains deleted at once. A namespace has more only if its task has created them."""
_FAMILIES = {1: "inet", 2: "ip", 7: "bridge"}
"""The NFPROTO_* families. An `ip6` table is always rewritten together with the `ip` table."""
_TABLE = re.compile(f"{TABLE}|{FILTER_TABLE}|{GUEST_TABLE_PATTERN}")
_CHAIN = re.compile(GENERATION + "[0-9a-f]{24}")


def clear_generations(nft: Nft) -> None:
    """Make the driver rewrite all of its tables in the calling thread's network namespace.

    Raises:
        NftError: If the chains cannot be deleted.
        OSError: If they cannot be listed.
    """
    with Channel(NETLINK_NETFILTER) as channel:
        chains = dumps.read_all_chains(channel.dump(dumps.list_chains()))
    commands = [
        f"delete chain {_FAMILIES[it.family]} {it.table} {it.name}\n"
        for it in chains
        if it.family in _FAMILIES and _TABLE.fullmatch(it.table) and _CHAIN.fullmatch(it.name)
    ]
    if commands:
        nft.run("".join(commands[:CHAINS_MAX]))
