"""Makes forwarding fail closed when another program runs `nft flush ruleset`.

The kernel exempts a table with the `owner` flag from a flush, and deletes it when the socket that
created it is closed. The guard is such a table. It forwards only the connections that the node's
regular tables have translated or marked, so it has no effect while those exist.

The host's own rules may translate a connection too, and the tables return one at a time. The guard
therefore also sets a bit in a packet's mark just before each chain that must see it. That chain
clears the bit, and the guard drops the packet if the bit remains.

Traffic between the host's own interfaces must not depend on the node's table, so the guard has a
copy of the rules for it.

Source: nft(8); decision 0073.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Sequence

from dataplane.kernel.names import GUARD_TABLE, NEEDS_EGRESS_BIT, NEEDS_FILTER_BIT
from dataplane.kernel.rules import egress_rules, nft
from dataplane.kernel.rules.family import node_families
from dataplane.kernel.rules.filter_rules import (
    CHECK_PRIORITY,
    DROP_FORGED_BY_SANDBOX,
    FORWARD_PRIORITY,
    FROM_INSIDE,
    FROM_OUTSIDE,
    FROM_SANDBOX,
    IS_MARKED,
    TO_INSIDE,
    TO_OUTSIDE,
    TUNNEL,
    bridges_block,
    misrouted_block,
    transit,
)
from dataplane.kernel.rules.ingress_rules import SNAT_PRIORITY
from dataplane.kernel.rules.nftables import NftError, OwnerNft
from dataplane.state import IngressRules, NodeState

logger = logging.getLogger(__name__)
_RETRY_S = 60.0
"""Delay before a rejected table is tried again. The usual cause, an old kernel, is permanent."""
_IS_TRANSIT = f"{FROM_OUTSIDE} {TO_OUTSIDE}"
_MARK_PREROUTING = (
    f"{FROM_OUTSIDE} accept",
    # IPv6 has no `rp_filter`. An egress table would accept a forged reply, or quote the packet in a
    # refusal to its forged source.
    f"meta nfproto ipv6 {DROP_FORGED_BY_SANDBOX}",
    f"iifname @restricted meta mark set meta mark | {NEEDS_EGRESS_BIT:#x}",
    "ct state established,related accept",
    f"{FROM_SANDBOX} meta mark set meta mark | {NEEDS_FILTER_BIT:#x}",
)
_CHECK_PREROUTING = (
    f"meta mark & {NEEDS_FILTER_BIT:#x} != 0 {FROM_SANDBOX} drop",
    f"meta mark & {NEEDS_EGRESS_BIT:#x} != 0 iifname @restricted drop",
)
_MARK_FORWARD = (
    f"{_IS_TRANSIT} accept",
    f"ct state new meta mark set meta mark | {NEEDS_FILTER_BIT:#x}",
)


def render(restricted: Iterable[str], transit_rules: Sequence[str]) -> str:
    """Return the nftables commands that create the guard's table.

    Args:
        restricted: The quoted names of the uplinks that have an egress policy.
        transit_rules: The rules for packets that neither come from nor go to hivewire's devices.
    """
    # Without its conntrack zone, a connection from the tunnel continues as a new, unmarked one.
    prerouting = [f"iifname {TUNNEL} meta l4proto tcp ct state new ct mark 0 drop"]
    forward = [
        f"{_IS_TRANSIT} goto transit",
        f"ct state new meta mark & {NEEDS_FILTER_BIT:#x} != 0 drop",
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
        *bridges_block(),
        *nft.chain_block("transit", transit_rules),
        *_filter("prerouting_mark", _MARK_PREROUTING, "prerouting", CHECK_PRIORITY - 1),
        *_filter("prerouting_check", _CHECK_PREROUTING, "prerouting", CHECK_PRIORITY + 1),
        *_filter("prerouting", prerouting, "prerouting", 0),
        *_filter("forward_mark", _MARK_FORWARD, "forward", FORWARD_PRIORITY - 1),
        *_filter("forward", forward, "forward", FORWARD_PRIORITY + 1),
        *misrouted_block(),
        *nft.chain_block("postrouting", [unmasqueraded], after_snat),
        "}\n",
    ]
    return "\n".join(lines)


def _filter(name: str, rules: Sequence[str], hook: str, priority: int) -> list[str]:
    return nft.chain_block(name, rules, f"type filter hook {hook} priority {priority}")


def _transit_rules(rules: IngressRules | None) -> list[str]:
    if rules is None:
        return []
    return [
        f"meta nfproto ipv{family.version} {rule}"
        for family in node_families(rules.base)
        for rule in transit(rules, family)
    ]


class FlushGuard:
    """Owns the guard's table. It is not thread-safe.

    Failures are only logged, because the table needs Linux 5.12 and libnftables 0.9.9.
    """

    def __init__(self) -> None:
        self._owner: OwnerNft | None = None
        self._installed: dict[str, str] = {}
        """The elements of the set of restricted uplinks, by sandbox ID."""
        self._desired: dict[str, str] = {}
        self._installed_transit: list[str] = []
        self._desired_transit: list[str] = []
        self._retry_at = 0.0
        self._has_warned = False

    def prepare(self, desired: NodeState) -> None:
        """Create the table in the calling thread's namespace, and release lifted restrictions.

        Call this before changing the node, and `update` afterward. A new egress policy's table thus
        exists before the guard requires it, and an old one until the guard no longer does. A
        sandbox that is to be removed stays restricted until then.
        """
        self._desired = {
            name: egress_rules.uplink(name, sandbox.egress)
            for name, sandbox in desired.sandboxes.items()
            if sandbox.egress is not None
        }
        self._desired_transit = _transit_rules(desired.rules)
        if self._owner is not None:
            lifted = desired.sandboxes.keys() - self._desired.keys()
            self._restrict({name: it for name, it in self._installed.items() if name not in lifted})
        elif time.monotonic() >= self._retry_at:
            self._create()

    def update(self) -> None:
        """Enforce the egress policies and transit rules that `prepare` was last given."""
        self._restrict(self._desired)
        if self._desired_transit != self._installed_transit:
            self._installed_transit = self._desired_transit
            self._run(nft.replace_rules(GUARD_TABLE, "transit", self._desired_transit))

    def remove(self) -> None:
        """Delete the table, if it exists."""
        owner, self._owner = self._owner, None
        if owner is not None:
            owner.close()

    def _create(self) -> None:
        self._installed = self._desired
        self._installed_transit = self._desired_transit
        try:
            self._owner = OwnerNft(render(self._desired.values(), self._desired_transit))
        except OSError as error:
            self._warn(error)
        except NftError as error:
            self._retry_at = time.monotonic() + _RETRY_S
            self._warn(error)

    def _restrict(self, uplinks: dict[str, str]) -> None:
        if uplinks == self._installed:
            return
        old, new = set(self._installed.values()), set(uplinks.values())
        commands = [
            f"{verb} element {GUARD_TABLE} restricted {{ {', '.join(elements)} }}"
            for verb, elements in (("delete", old - new), ("add", new - old))
            if elements
        ]
        self._installed = uplinks
        self._run(commands)

    def _run(self, commands: Iterable[str]) -> None:
        if self._owner is None:
            return
        try:
            self._owner.run("".join(f"{it}\n" for it in commands))
        except NftError as error:
            logger.warning("failed to update the flush guard, recreating it: error=%s", error)
            self.remove()
            self._create()

    def _warn(self, error: Exception) -> None:
        if not self._has_warned:
            logger.warning("failed to guard against a flush of the firewall: error=%s", error)
        self._has_warned = True
