"""Installs and deletes the nftables tables of guests, in the calling thread's namespace."""

from __future__ import annotations

import re
import socket

from dataplane.kernel.guests.rules import Table, host_table_name
from dataplane.kernel.names import GUEST_TABLE_PATTERN
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.rules.nft import delete_table
from dataplane.kernel.rules.nftables import Nft


def ensure_table(table: Table, nft: Nft) -> None:
    """Install a table, unless it is already up to date."""
    if table.generation not in _chains(table.name):
        nft.run(table.commands)


def remove_unused_tables(nft: Nft) -> None:
    """Delete the node's tables for host interfaces that no longer exist."""
    if tables := _tables():
        for table in tables - {host_table_name(name) for _, name in socket.if_nameindex()}:
            nft.run(delete_table(f"inet {table}"))


def _tables() -> set[str]:
    with Channel(NETLINK_NETFILTER) as channel:
        names = dumps.read_table_names(channel.dump(dumps.list_tables()))
    return {name for name in names if re.fullmatch(GUEST_TABLE_PATTERN, name)}


def _chains(table: str) -> list[str]:
    with Channel(NETLINK_NETFILTER) as channel:
        return [name for _, name in dumps.read_chains(channel.dump(dumps.list_chains()), table)]
