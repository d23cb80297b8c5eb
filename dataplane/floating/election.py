"""Decides whether this node holds a floating address, from the packets on the link (pure).

The holder sends a probe every `HEARTBEAT_S`. When these stop, the standbys send probes themselves.
The holder's kernel answers them even if its daemon is down, so a standby takes the address only if
nobody has it. The standbys wait for different times, in an order that they all compute.

Invariants:
- A node takes the address only after `PROBES` unanswered probes, or if the holder releases it.
- A fit holder is not preempted.
- Of two holders that hear each other, one gives the address up. A holder also yields to a machine
  that does not take part in the election, and sends no announcements while that machine responds.
- Whatever arrives, the state is bounded, and a step sends at most one probe and one announcement.

Source: `docs/design/data-plane.md`.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from hashlib import blake2b

from dataplane.floating.packets import Beacon, Claim, IpAddress, Role

STEP_S = 0.1
"""Interval at which `Election.step` must be called."""
HEARTBEAT_S = 0.2
SILENCE_S = 0.3
"""Time without a sign of the holder after which the first standby starts to probe."""
PROBES = 4
FIRST_PROBES = 10
"""Replaces `PROBES` until a holder was seen, because another machine may be slow to respond."""
RANK_DELAY_S = 0.2
"""Additional wait of a standby for each standby that precedes it."""
RANK_MAX = 3
"""Number of standbys that announce themselves. The others only listen, to limit broadcasts."""
STANDBY_BEACON_S = 1.0
STANDBY_TIMEOUT_S = 3.5
LEASE_S = 10
"""Lifetime of the address in the holder's kernel, after which a hung daemon loses it."""
SOLE_LEASE_S = 120
"""Replaces `LEASE_S` if no standby could take over, so that the address outlasts a restart."""
RENEW_S = 2.0
HANDOVER_S = 1.5
"""Time that a releasing holder waits for a successor."""
UNFIT_GRACE_S = 3.0
"""Time for which a holder may be degraded or unready before it releases the address."""
CONFLICT_S = 0.5
"""Time for which an unknown machine must claim the address before the holder yields."""
FOREIGN_HOLD_S = 180.0
"""Time for which the address of another machine is left alone after it falls silent, as in a
reboot. It applies only to a machine that has responded for longer than any lease lasts.
"""
FOREIGN_PROBE_S = 3.0
ANNOUNCE_AFTER_S = (0.0, 0.2, 0.4, 1.0, 2.0)
"""Times of the announcements after a takeover."""
REANNOUNCE_S = 5.0
"""Interval of later announcements. While the holder was cut off, clients may have learned the MAC
address of another holder that has since disappeared.
"""
PEERS_MAX = 64
STALL_S = 1.0
"""Gap between two steps after which the queued packets are considered outdated."""
_SLACK_S = STEP_S / 2
"""Keeps jitter from postponing a timer by a whole step."""
_LEASE_SLACK_S = 2.0
"""The kernel checks lifetimes only about once per second."""


class Fitness(Enum):
    """A node's ability to serve the traffic of a floating address."""

    FIT = auto()
    DEGRADED = auto()
    """Some traffic may fail. The node holds the address only if no fit node does."""
    UNREADY = auto()
    """The node does not take the address, but keeps it until a fit node takes over."""
    STOPPING = auto()
    """Like `UNREADY`, but without `UNFIT_GRACE_S`."""
    BARRED = auto()
    """The node gives the address up after `HANDOVER_S`, even without a successor."""


@dataclass(frozen=True, slots=True)
class Actions:
    """The effects of one step, in the order in which they must be performed."""

    lease_s: int | None = None
    """The address's new lifetime: 0 to remove it, or None to leave it unchanged."""
    announce: bool = False
    beacon: Beacon | None = None
    """The content of a probe to send."""


@dataclass(frozen=True, slots=True)
class _Peer:
    beacon: Beacon
    heard_at: float


@dataclass(frozen=True, slots=True)
class _Claimant:
    """A machine that has the address but sends no heartbeats: a hung holder or a foreign host."""

    mac: bytes
    since: float
    heard_at: float


class Election:
    """One node's state in the election for one address. Times are monotonic seconds."""

    def __init__(self, address: IpAddress, node: int, *, holds: bool, now: float) -> None:
        """Join the election.

        Args:
            address: The floating address.
            node: This node's index.
            holds: Whether the kernel still has the address from a previous daemon.
            now: The current time.
        """
        self.holds = holds
        self._address = address
        self._node = node
        self._peers: dict[bytes, _Peer] = {}
        """The latest beacon of each node by MAC address, oldest first."""
        self._claimant: _Claimant | None = None
        self._stepped_at = now
        self._standby_heard_at = now
        """Until this node has listened for a while, it assumes that there is a standby."""
        self._answered_at = now
        """Time of the latest sign that some machine has the address."""
        self._unanswered = 0
        self._probes_needed = FIRST_PROBES
        self._probed_at = -math.inf
        self._offered_since: float | None = None
        """Time since which the holder has been releasing the address."""
        self._unfit_since: float | None = None
        self._releasing_since: float | None = None
        self._lease_s: int = LEASE_S
        self._renewed_at = now - RENEW_S
        self._announcements: list[float] = []

    @property
    def foreign_mac(self) -> bytes | None:
        """The MAC address of a machine that seems to have the address as its own."""
        claimant = self._claimant
        if claimant is None:
            return None
        lease_s = SOLE_LEASE_S if claimant.mac in self._peers else LEASE_S
        is_foreign = claimant.heard_at - claimant.since > lease_s + _LEASE_SLACK_S
        return claimant.mac if is_foreign else None

    @property
    def _is_held_off(self) -> bool:
        """Whether the claimant cannot be a node whose daemon stopped before this one heard it."""
        claimant = self._claimant
        responded_s = 0.0 if claimant is None else claimant.heard_at - claimant.since
        return responded_s > SOLE_LEASE_S + _LEASE_SLACK_S

    @property
    def is_handover_over(self) -> bool:
        """Whether this node does not hold the address, or has waited in vain for a successor."""
        since = self._releasing_since
        return not self.holds or (since is not None and self._stepped_at - since >= HANDOVER_S)

    def is_leased(self, now: float) -> bool:
        """Return whether this node holds the address, and its lifetime has certainly not ended."""
        return self.holds and now - self._renewed_at < self._lease_s - _LEASE_SLACK_S

    def step(
        self, received: Iterable[tuple[bytes, Beacon | Claim]], fitness: Fitness, now: float
    ) -> Actions:
        """Advance the election.

        Args:
            received: The packets of other hosts since the last step, with their source MACs.
            fitness: This node's current fitness.
            now: The current time.
        """
        if now - self._stepped_at > STALL_S:
            self._note_stall(received, now)
            received = ()
            self._offered_since = None
            self._note_answer(now)
        self._stepped_at = now
        for mac, packet in received:
            if isinstance(packet, Beacon):
                self._on_beacon(mac, packet, now)
            else:
                self._on_claim(mac, now)
        self._expire(now)
        if fitness is Fitness.FIT:
            self._unfit_since = None
        elif self._unfit_since is None:
            self._unfit_since = now
        if not self.holds and self._may_take(fitness, now):
            self.holds = True
            self._renewed_at = now - RENEW_S
            self._lease_s = LEASE_S
            self._claimant = None
            self._probed_at = -math.inf
            self._announcements = [now + delay_s for delay_s in ANNOUNCE_AFTER_S]
        return self._hold(fitness, now) if self.holds else self._stand_by(fitness, now)

    def _note_stall(self, queued: Iterable[tuple[bytes, Beacon | Claim]], now: float) -> None:
        """Keep a stall from counting as the standbys' silence, which would lengthen the lease."""
        if any(isinstance(it, Beacon) and it.role is Role.STANDBY for _, it in queued):
            self._standby_heard_at = now
        else:
            self._standby_heard_at += now - self._stepped_at

    def _on_beacon(self, mac: bytes, beacon: Beacon, now: float) -> None:
        self._peers.pop(mac, None)
        self._peers[mac] = _Peer(beacon, now)
        if len(self._peers) > PEERS_MAX:
            del self._peers[next(iter(self._peers))]
        if beacon.role is Role.STANDBY:
            self._standby_heard_at = now
            return
        self._note_answer(now)
        self._probes_needed = PROBES
        if self._claimant is not None and (self._claimant.mac == mac or not self.holds):
            self._claimant = None
        if beacon.role is Role.HOLDER:
            self._offered_since = None
        elif self._offered_since is None:
            self._offered_since = now

    def _on_claim(self, mac: bytes, now: float) -> None:
        self._note_answer(now)
        peer = self._peers.get(mac)
        if peer is None or peer.beacon.role is Role.STANDBY or now - peer.heard_at > SILENCE_S:
            since = now if self._claimant is None else self._claimant.since
            self._claimant = _Claimant(mac, since, now)

    def _note_answer(self, now: float) -> None:
        self._answered_at = now
        self._unanswered = 0
        if self.holds:
            # Clients may have learned another MAC address. Correct them once its owner is silent.
            self._announcements = [now + SILENCE_S + delay_s for delay_s in ANNOUNCE_AFTER_S]

    def _expire(self, now: float) -> None:
        if self._claimant is not None:
            timeout_s = FOREIGN_HOLD_S if self._is_held_off else STANDBY_TIMEOUT_S
            if now - self._claimant.heard_at > (STALL_S if self.holds else timeout_s):
                self._claimant = None
        if not self._heard(Role.RELEASING, now - SILENCE_S):
            self._offered_since = None

    def _may_take(self, fitness: Fitness, now: float) -> bool:
        if fitness not in (Fitness.FIT, Fitness.DEGRADED) or self._is_held_off:
            return False
        delay_s = self._rank(fitness, now) * RANK_DELAY_S - _SLACK_S
        if self._offered_since is not None:
            return fitness is Fitness.FIT and now - self._offered_since >= delay_s
        wait_s = SILENCE_S + self._probes_needed * STEP_S + delay_s
        return self._unanswered >= self._probes_needed and now - self._answered_at >= wait_s

    def _stand_by(self, fitness: Fitness, now: float) -> Actions:
        if fitness not in (Fitness.FIT, Fitness.DEGRADED):
            self._note_answer(now)  # this node's earlier probes must not count later
            return Actions()
        rank = self._rank(fitness, now)
        if self._is_held_off:
            self._note_answer(now)
            interval_s = FOREIGN_PROBE_S
        elif now - self._answered_at >= SILENCE_S + rank * RANK_DELAY_S - _SLACK_S:
            interval_s = 0.0
        else:
            interval_s = STANDBY_BEACON_S if rank < RANK_MAX else math.inf
        beacon = self._probe(Role.STANDBY, fitness, interval_s, now)
        self._unanswered += beacon is not None
        return Actions(beacon=beacon)

    def _hold(self, fitness: Fitness, now: float) -> Actions:
        is_overdue = self._unfit_since is not None and now - self._unfit_since >= UNFIT_GRACE_S
        if not is_overdue and fitness not in (Fitness.STOPPING, Fitness.BARRED):
            self._releasing_since = None
        elif self._releasing_since is None:
            self._releasing_since = now
        role = Role.HOLDER if self._releasing_since is None else Role.RELEASING
        if self._must_yield(role, fitness, now):
            self.holds = False
            self._releasing_since = None
            self._offered_since = None
            self._probes_needed = PROBES
            self._note_answer(now)
            return Actions(lease_s=0)
        is_stranded = fitness is Fitness.STOPPING and self.is_handover_over
        is_sole = is_stranded or now - self._standby_heard_at > STANDBY_TIMEOUT_S
        lease_s = SOLE_LEASE_S if is_sole else LEASE_S
        must_renew = lease_s != self._lease_s or now - self._renewed_at >= RENEW_S - _SLACK_S
        if must_renew:
            self._lease_s = lease_s
            self._renewed_at = now
        pending = [at for at in self._announcements if at > now + _SLACK_S]
        announce = pending != self._announcements
        self._announcements = pending or [now + REANNOUNCE_S]
        beacon = self._probe(role, fitness, HEARTBEAT_S, now)
        return Actions(lease_s if must_renew else None, announce, beacon)

    def _must_yield(self, role: Role, fitness: Fitness, now: float) -> bool:
        if not self.is_leased(now):
            return True  # the daemon was hung, and another node may have taken over
        if fitness is Fitness.BARRED and self.is_handover_over:
            return True
        own = self._order(Beacon(self._node, role, fitness is Fitness.FIT))
        rivals = (*self._heard(Role.HOLDER, now), *self._heard(Role.RELEASING, now))
        if any(self._order(rival) < own for rival in rivals):
            return True
        claimant = self._claimant
        if claimant is None:
            return False
        # A hung holder serves the same traffic, and its lease is about to end.
        duration_s_min = LEASE_S + _LEASE_SLACK_S if claimant.mac in self._peers else CONFLICT_S
        return claimant.heard_at - claimant.since >= duration_s_min

    def _probe(self, role: Role, fitness: Fitness, interval_s: float, now: float) -> Beacon | None:
        if math.isinf(interval_s) or now - self._probed_at < interval_s - _SLACK_S:
            return None
        self._probed_at = now
        return Beacon(self._node, role, fitness is Fitness.FIT)

    def _heard(self, role: Role, since: float) -> list[Beacon]:
        peers = self._peers.values()
        return [it.beacon for it in peers if it.beacon.role is role and it.heard_at >= since]

    def _rank(self, fitness: Fitness, now: float) -> int:
        """Return the number of standbys that precede this node, up to `RANK_MAX`."""
        own = self._order(Beacon(self._node, Role.STANDBY, fitness is Fitness.FIT))
        others = self._heard(Role.STANDBY, now - STANDBY_TIMEOUT_S)
        return min(sum(self._order(it) < own for it in others), RANK_MAX)

    def _order(self, beacon: Beacon) -> tuple[bool, bool, bytes]:
        """Return a sort key by which the lowest node wins. The hash spreads several addresses."""
        digest = blake2b(self._address.packed + beacon.node.to_bytes(2), digest_size=8).digest()
        return beacon.role is Role.RELEASING, not beacon.is_fit, digest
