"""Makes forwarding fail closed when another program runs `nft flush ruleset`.

The kernel exempts a table with the `owner` flag from a flush, and deletes it when the socket that
created it is closed. The guard is such a table. It forwards only the connections that the node's
regular tables have translated or marked, so it has no effect while those exist. A `SocketHolder`
keeps the socket open without the daemon. The next daemon replaces the table once it has restored
the regular ones.

The host's own rules may translate a connection too, and the tables return one at a time. The guard
therefore also sets a bit in a packet's mark just before each chain that must see it. That chain
clears the bit, and the guard drops the packet if the bit remains.

Traffic between the host's own interfaces must not depend on the node's table, so the guard has a
copy of the rules for it. It also has a copy of the rule that protects the VXLAN socket, because a
forged packet can belong to a connection that conntrack already knows.

In prerouting, only egress policies and IPv6 need chains that see every packet. They are added when
the node first has either.

Source: nft(8); docs/design/data-plane.md.
"""

import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from dataplane.kernel.names import GUARD_TABLE, NEEDS_EGRESS_BIT, NEEDS_FILTER_BIT
from dataplane.kernel.rules import egress_rules, nft
from dataplane.kernel.rules.family import node_families
from dataplane.kernel.rules.filter_rules import (
    CHECK_PRIORITY,
    DROP_FORGED_BY_SANDBOX,
    DROP_MISROUTED,
    FORWARD_PRIORITY,
    FROM_INSIDE,
    FROM_OUTSIDE,
    FROM_SANDBOX,
    IS_MARKED,
    PRESENCE_PRIORITY,
    TO_INSIDE,
    TO_OUTSIDE,
    TUNNEL,
    bridges_block,
    drop_vxlan_from_inside,
    transit,
)
from dataplane.kernel.rules.ingress_rules import SNAT_PRIORITY
from dataplane.kernel.rules.nftables import NftError, OwnerNft
from dataplane.kernel.rules.socket_holder import SocketHolder
from dataplane.state import IngressRules, NodeState

logger = logging.getLogger(__name__)
_RETRY_S = 60.0
"""Delay before a rejected table is tried again. The usual cause, an old kernel, is permanent."""
_Copies = Mapping[str, Sequence[str]]
"""The rules that the guard copies from the node's table, by the name of its own chain."""
_IS_TRANSIT = f"{FROM_OUTSIDE} {TO_OUTSIDE}"
_MARK_NEW = (f"{FROM_SANDBOX} meta mark set meta mark | {NEEDS_FILTER_BIT:#x}",)
_CHECK_NEW = (
    f"meta mark & {NEEDS_FILTER_BIT:#x} != 0 {FROM_SANDBOX} drop",
    # Without its conntrack zone, a connection from the tunnel continues as a new, unmarked one.
    f"iifname {TUNNEL} meta l4proto tcp ct state new ct mark 0 drop",
)
_DROP_INVALID = f"ct state invalid {FROM_SANDBOX} meta l4proto != tcp drop"
"""NAT chains never see invalid packets, but a socket may accept them, such as padded datagrams.

An invalid TCP segment opens no connection, and its sender may need the reset.
"""
_MARK_PREROUTING = (
    f"{FROM_OUTSIDE} accept",
    # IPv6 has no `rp_filter`. An egress table would accept a forged reply, or quote the packet in a
    # refusal to its forged source.
    f"meta nfproto ipv6 {DROP_FORGED_BY_SANDBOX}",
    f"iifname @restricted meta mark set meta mark | {NEEDS_EGRESS_BIT:#x}",
)
_CHECK_PREROUTING = (f"meta mark & {NEEDS_EGRESS_BIT:#x} != 0 iifname @restricted drop",)
_MARK_FORWARD = (
    "ct state != new accept",
    f"{_IS_TRANSIT} accept",
    f"meta mark set meta mark | {NEEDS_FILTER_BIT:#x}",
)


def render(restricted: Iterable[str], copies: _Copies) -> str:
    """Return the nftables commands that create the guard's table.

    Args:
        restricted: The quoted names of the uplinks that have an egress policy.
        copies: The rules of the chains `transit` and `input`.
    """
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
    return _in_table(
        *nft.set_block("restricted", "type ifname", sorted(restricted)),
        *bridges_block(),
        *nft.chain_block("transit", copies["transit"]),
        *_nat("new_mark", _MARK_NEW, "prerouting", PRESENCE_PRIORITY - 1),
        *_nat("new_check", _CHECK_NEW, "prerouting", PRESENCE_PRIORITY + 1),
        *_filter("input", copies["input"], "input", 0),
        *_filter("forward_mark", _MARK_FORWARD, "forward", FORWARD_PRIORITY - 1),
        *_filter("forward", forward, "forward", FORWARD_PRIORITY + 1),
        *_filter("misrouted", [DROP_MISROUTED], "postrouting", 0),
        *_nat("postrouting", [unmasqueraded], "postrouting", SNAT_PRIORITY + 1),
    )


def _render_packet_checks() -> str:
    """Return the commands that add the chains for egress policies and IPv6 to the guard's table."""
    return _in_table(
        *_filter("prerouting_mark", _MARK_PREROUTING, "prerouting", CHECK_PRIORITY - 1),
        *_filter("prerouting_check", _CHECK_PREROUTING, "prerouting", CHECK_PRIORITY + 1),
    )


def _in_table(*lines: str) -> str:
    return "\n".join((f"table {GUARD_TABLE} {{", "flags owner", *lines, "}\n"))


def _nat(name: str, rules: Sequence[str], hook: str, priority: int) -> list[str]:
    return nft.chain_block(name, rules, f"type nat hook {hook} priority {priority}")


def _filter(name: str, rules: Sequence[str], hook: str, priority: int) -> list[str]:
    return nft.chain_block(name, rules, f"type filter hook {hook} priority {priority}")


def _copies(rules: IngressRules | None) -> _Copies:
    if rules is None:
        return {"transit": [], "input": []}
    transit_rules = [
        f"meta nfproto ipv{family.version} {rule}"
        for family in node_families(rules.base)
        for rule in transit(rules, family)
    ]
    input_rules = [drop_vxlan_from_inside(rules.base.port), _DROP_INVALID]
    return {"transit": transit_rules, "input": input_rules}


class FlushGuard:
    """Owns the guard's table. It is not thread-safe.

    Failures are only logged, because the table needs Linux 5.12 and libnftables 0.9.9.
    """

    def __init__(self, run_directory: Path) -> None:
        self._holder = SocketHolder(run_directory)
        self._is_inherited = bool(self._holder.pids())
        """Whether the table is still that of an earlier daemon."""
        self._should_hold = False
        self._is_held = False
        self._owner: OwnerNft | None = None
        self._installed: dict[str, str] = {}
        """The elements of the set of restricted uplinks, by sandbox ID."""
        self._desired: dict[str, str] = {}
        self._installed_copies = _copies(None)
        self._desired_copies = _copies(None)
        self._checks_packets = False
        """Whether the table has the chains of `_render_packet_checks`. They are never removed."""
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
        self._desired_copies = _copies(desired.rules)
        self._should_hold = desired.keeps_guard
        has_ipv6 = desired.rules is not None and desired.rules.base.pool6 is not None
        if (self._desired or has_ipv6) and not self._checks_packets:
            self._checks_packets = True
            self._run([_render_packet_checks()])
        if self._owner is not None:
            lifted = desired.sandboxes.keys() - self._desired.keys()
            self._restrict({name: it for name, it in self._installed.items() if name not in lifted})
        elif time.monotonic() >= self._retry_at and not self._is_inherited:
            self._create()

    def update(self) -> None:
        """Enforce the egress policies and copy the rules that `prepare` was last given."""
        if self._is_inherited:
            self.remove()
            self._create()
        self._restrict(self._desired)
        if self._desired_copies != self._installed_copies:
            self._installed_copies = self._desired_copies
            self._run(
                command
                for chain, rules in self._desired_copies.items()
                for command in nft.replace_rules(GUARD_TABLE, chain, rules)
            )
        if self._owner is not None and self._should_hold and not self._is_held:
            try:
                self._owner.share_socket(self._holder.start)
                self._is_held = True
            except OSError as error:
                self._warn(error)

    def remove(self) -> None:
        """Delete the table, if it exists."""
        self._holder.stop()
        self.close()
        self._is_inherited = False

    def close(self) -> None:
        """Close this process's socket. The table remains if it has a holder."""
        self._is_inherited |= self._is_held
        self._is_held = False
        owner, self._owner = self._owner, None
        if owner is not None:
            owner.close()

    def _create(self) -> None:
        self._installed = self._desired
        self._installed_copies = self._desired_copies
        commands = render(self._desired.values(), self._desired_copies)
        if self._checks_packets:
            commands += _render_packet_checks()
        try:
            self._owner = OwnerNft(commands)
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
