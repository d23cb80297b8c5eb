"""Installs and deletes the nftables tables of guests, in the calling thread's namespace."""

from __future__ import annotations

import re
import socket

from dataplane.kernel.guests.rules import Table, host_table_name
from dataplane.kernel.names import GENERATION, GUEST_TABLE
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.rules.nft import delete_table
from dataplane.kernel.rules.nftables import Nft

_NAME = re.compile(r"[\w-]+", re.ASCII)
"""A task with CAP_NET_ADMIN can choose any name, which must not become part of a command."""


def ensure_table(table: Table, nft: Nft) -> None:
    """Install a table, unless it is already up to date."""
    if table.generation not in _chains(table.name):
        nft.run(table.commands)


def invalidate_tables(nft: Nft) -> None:
    """Make `ensure_table` rewrite the tables, because another program has modified one."""
    for table in _tables():
        for chain in _chains(table):
            if chain.startswith(GENERATION) and _NAME.fullmatch(chain):
                nft.run(f"delete chain inet {table} {chain}\n")


def remove_unused_tables(nft: Nft) -> None:
    """Delete the node's tables for host interfaces that no longer exist."""
    if tables := _tables():
        for table in tables - {host_table_name(name) for _, name in socket.if_nameindex()}:
            nft.run(delete_table(f"inet {table}"))


def _tables() -> set[str]:
    with Channel(NETLINK_NETFILTER) as channel:
        names = dumps.read_table_names(channel.dump(dumps.list_tables()))
    return {name for name in names if name.startswith(GUEST_TABLE) and _NAME.fullmatch(name)}


def _chains(table: str) -> list[str]:
    with Channel(NETLINK_NETFILTER) as channel:
        return [name for _, name in dumps.read_chains(channel.dump(dumps.list_chains()), table)]
