"""Makes forwarding fail closed when another program runs `nft flush ruleset`.

The kernel exempts a table with the `owner` flag from a flush, and deletes it when the socket that
created it is closed. The guard is such a table. It forwards only the connections that the node's
regular tables have translated or marked, so it has no effect while those exist.

Source: nft(8); decision 0073.
"""

from __future__ import annotations

import contextlib
import logging

from dataplane.kernel.names import GUARD_TABLE
from dataplane.kernel.rules import nft
from dataplane.kernel.rules.filter_rules import (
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
from dataplane.kernel.rules.nftables import LibraryNft, NftError

logger = logging.getLogger(__name__)


def render() -> str:
    """Return the nftables commands that create the guard's table."""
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
        *nft.chain_block("prerouting", prerouting, "type filter hook prerouting priority 0"),
        *nft.chain_block("forward", forward, "type filter hook forward priority 1"),
        *misrouted_block(),
        *nft.chain_block("postrouting", [unmasqueraded], after_snat),
        "}\n",
    ]
    return "\n".join(lines)


class FlushGuard:
    """Owns the guard's table. It is not thread-safe."""

    def __init__(self) -> None:
        self._held: contextlib.ExitStack | None = None
        self._has_warned = False

    def install(self) -> None:
        """Create the table in the calling thread's namespace, unless that has been done.

        A failure is only logged, because the table needs Linux 5.12 and libnftables 0.9.9.
        """
        if self._held is not None:
            return
        try:
            self._held = LibraryNft().hold(render())
        except (OSError, NftError) as error:
            if not self._has_warned:
                logger.warning("failed to guard against a flush of the firewall: error=%s", error)
            self._has_warned = True

    def remove(self) -> None:
        """Delete the table, if it exists."""
        held, self._held = self._held, None
        if held is not None:
            held.close()
