"""Makes forwarding fail closed when another program runs `nft flush ruleset`.

The kernel exempts a table with the `owner` flag from a flush, and deletes it when the socket that
created it is closed. The guard is such a table. It forwards only the connections that the node's
regular tables have translated or marked, so it has no effect while those exist.

The host's own rules may translate a connection too, and the tables return one at a time. The guard
therefore also sets a bit in a task's packet for each table that must see it. That table clears the
bit, and the guard drops the packet if a bit remains. No other chain sees the bits.

Source: nft(8); decision 0073.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable

from dataplane.kernel.names import GUARD_TABLE, NEEDS_EGRESS_BIT, NEEDS_FILTER_BIT
from dataplane.kernel.rules import egress_rules, nft
from dataplane.kernel.rules.filter_rules import (
    CHECK_PRIORITY,
    FROM_INSIDE,
    FROM_OUTSIDE,
    FROM_SANDBOX,
    IS_MARKED,
    TO_INSIDE,
    TO_OUTSIDE,
    TUNNEL,
    misrouted_block,
)
from dataplane.kernel.rules.ingress_rules import SNAT_PRIORITY
from dataplane.kernel.rules.nftables import NftError, OwnerNft
from dataplane.state import NodeState

logger = logging.getLogger(__name__)
_RETRY_S = 60.0
"""Delay before a rejected table is tried again. The usual cause, an old kernel, is permanent."""


def render(restricted: Iterable[str]) -> str:
    """Return the nftables commands that create the guard's table.

    Args:
        restricted: The quoted names of the uplinks that have an egress policy.
    """
    require = [
        f"{FROM_OUTSIDE} accept",
        "ct direction reply ct state established accept",
        f"iifname @restricted meta mark set meta mark | {NEEDS_EGRESS_BIT:#x}",
        "ct state established,related accept",
        f"{FROM_SANDBOX} meta mark set meta mark | {NEEDS_FILTER_BIT:#x}",
    ]
    verify = [
        f"{FROM_SANDBOX} meta mark & {NEEDS_FILTER_BIT:#x} != 0 drop",
        f"meta mark & {NEEDS_EGRESS_BIT:#x} != 0 iifname @restricted drop",
    ]
    hook = "type filter hook prerouting priority"
    # Without its conntrack zone, a connection from the tunnel continues as a new, unmarked one.
    prerouting = [f"iifname {TUNNEL} meta l4proto tcp ct state new ct mark 0 drop"]
    forward = [
        f"{FROM_OUTSIDE} {TO_OUTSIDE} accept",
        "ct status snat,dnat accept",
        f"{FROM_INSIDE} {TO_INSIDE} ct mark {IS_MARKED} accept",
        f"{FROM_SANDBOX} {TO_OUTSIDE} ct state new accept",  # decided in postrouting
        "drop",
    ]
    # A NAT chain sees a new connection only if no earlier one has masqueraded it.
    unmasqueraded = f"{FROM_SANDBOX} {TO_OUTSIDE} ct status & dnat == 0 drop"
    after_snat = f"type nat hook postrouting priority {SNAT_PRIORITY + 1}"
    lines = [
        f"table {GUARD_TABLE} {{",
        "flags owner",
        *nft.set_block("restricted", "type ifname", sorted(restricted)),
        *nft.chain_block("require", require, f"{hook} {CHECK_PRIORITY - 1}"),
        *nft.chain_block("verify", verify, f"{hook} {CHECK_PRIORITY + 1}"),
        *nft.chain_block("prerouting", prerouting, f"{hook} 0"),
        *nft.chain_block("forward", forward, "type filter hook forward priority 1"),
        *misrouted_block(),
        *nft.chain_block("postrouting", [unmasqueraded], after_snat),
        "}\n",
    ]
    return "\n".join(lines)


class FlushGuard:
    """Owns the guard's table. It is not thread-safe.

    Failures are only logged, because the table needs Linux 5.12 and libnftables 0.9.9.
    """

    def __init__(self) -> None:
        self._owner: OwnerNft | None = None
        self._installed: set[str] = set()
        """The elements of the set of restricted uplinks."""
        self._desired: set[str] = set()
        self._retry_at = 0.0
        self._has_warned = False

    def prepare(self, desired: NodeState) -> None:
        """Create the table in the calling thread's namespace, and release lifted restrictions.

        Call this before changing the node, and `update` afterward. A new egress policy's table thus
        exists before the guard requires it, and an old one until the guard no longer does.
        """
        self._desired = {
            egress_rules.uplink(name, it.egress)
            for name, it in desired.sandboxes.items()
            if it.egress is not None
        }
        if self._owner is not None:
            self._change("delete", self._installed - self._desired)
        elif time.monotonic() >= self._retry_at:
            self._create()

    def update(self) -> None:
        """Require the egress policies of the state that `prepare` was last given."""
        self._change("add", self._desired - self._installed)

    def remove(self) -> None:
        """Delete the table, if it exists."""
        owner, self._owner = self._owner, None
        if owner is not None:
            owner.close()

    def _create(self) -> None:
        try:
            self._owner, self._installed = OwnerNft(render(self._desired)), set(self._desired)
        except OSError as error:
            self._warn(error)
        except NftError as error:
            self._retry_at = time.monotonic() + _RETRY_S
            self._warn(error)

    def _change(self, verb: str, uplinks: set[str]) -> None:
        if self._owner is None or not uplinks:
            return
        try:
            self._owner.run(f"{verb} element {GUARD_TABLE} restricted {{ {', '.join(uplinks)} }}")
        except NftError as error:
            logger.warning("failed to update the flush guard, recreating it: error=%s", error)
            self.remove()
            self._create()
        else:
            self._installed ^= uplinks

    def _warn(self, error: Exception) -> None:
        if not self._has_warned:
            logger.warning("failed to guard against a flush of the firewall: error=%s", error)
        self._has_warned = True
