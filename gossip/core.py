"""Tunables with the source of each default, and what all parts of one machine share (pure).

Two profiles: `GossipConfig.lan` for real networks and `local` for several nodes on one machine,
where a probe takes microseconds and a demonstration should not wait. Limits that bound memory or
the wire format are not tunable: they stand as constants beside the code they protect.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

from gossip.keys import Cipher, NodeKeys
from gossip.members import Member, Members
from gossip.timers import HybridClock, Timers
from gossip.views import Counters, Event


@dataclass(frozen=True, slots=True)
class GossipConfig:
    """Times in seconds. Defaults are memberlist's LAN defaults unless said otherwise."""

    probe_interval_s: float = 1.0
    """One member is probed each interval (stretched by the local health score)."""
    probe_timeout_s: float = 0.5
    """Longest wait for a direct ack before others are asked to probe."""
    probe_timeout_min_s: float = 0.05
    """Shortest such wait; between the two it is four times the smoothed round trip."""
    indirect_probes: int = 3
    """How many others are asked."""
    nack_share: float = 0.8
    """A helper answers NACK after this share of the timeout (Lifeguard, section IV-A)."""
    isolated_after_s: float = 2.0
    """Suspicions wait while this node has heard nobody for longer than this (not in the paper). Of
    two nodes that are left of many, each hears the other twice in this time."""
    health_max: int = 7
    """Worst local health score; interval and timeout are multiplied by score + 1."""
    suspicion_multiplier: int = 4
    """alpha: the shortest suspicion is alpha * max(1, log10 n) probe intervals."""
    suspicion_max_multiplier: int = 6
    """beta: an unconfirmed suspicion lasts beta times the shortest one."""
    suspicion_floor_s: float = 2.0
    """No suspicion is shorter than this."""
    unresponsive_after_s: float = 0.5
    """A suspect is reported as unresponsive once it has not answered this node's own probe for
    this long (not in the paper)."""
    retry_s: tuple[float, float] = (0.2, 60.0)
    """Pause before a node that is not up is greeted again; it doubles up to the second."""
    fanout: int = 3
    """Members an update is sent to in one round."""
    batch_window_s: tuple[float, float] = (0.010, 0.020)
    """A fresh update waits a random time in this window, for others to share its packet."""
    round_spacing_s: tuple[float, ...] = (0.020, 0.040, 0.080, 0.160, 0.200)
    """Pauses between the rounds of one update."""
    packet_rate: float = 100.0
    """Packets per second that dissemination may start; above it, ticks of `degraded_tick_s`."""
    degraded_tick_s: float = 0.2
    sync_interval_s: float = 1.0
    """Anti-entropy with one random peer per scope; doubles up to the maximum while equal."""
    sync_interval_max_s: float = 4.0
    sync_extra_s: tuple[float, ...] = (0.1, 0.3, 0.6, 1.0)
    """Extra rounds after joining the cluster or a scope, each with another peer."""
    packet_bytes_max: int = 1400
    tombstone_s: float = 900.0
    """An owner forgets its deletion after this; a dead owner's records are kept hidden as long."""

    def __post_init__(self) -> None:
        if not 0 < self.probe_timeout_min_s <= self.probe_timeout_s < self.probe_interval_s:
            raise ValueError("not 0 < probe_timeout_min_s <= probe_timeout_s < probe_interval_s")
        if self.packet_bytes_max not in range(1200, 9000):
            raise ValueError(f"packet_bytes_max {self.packet_bytes_max} is not in [1200, 9000)")

    @classmethod
    def lan(cls) -> GossipConfig:
        """Return the profile for hosts on a network."""
        return cls()

    @classmethod
    def local(cls) -> GossipConfig:
        """Return the profile for nodes that share one machine: detection in one to two seconds."""
        return cls(
            probe_interval_s=0.2,
            probe_timeout_s=0.1,
            isolated_after_s=1.0,
            suspicion_floor_s=0.5,
            retry_s=(0.2, 5.0),
        )


@dataclass(slots=True, eq=False, kw_only=True)
class Core:
    """One machine's."""

    node_id: str
    incarnation: int
    """Drawn at random when the process starts."""
    config: GossipConfig
    keys: NodeKeys
    rng: Random
    clock: HybridClock
    timers: Timers = field(default_factory=Timers)
    members: Members = field(default_factory=Members)
    counters: Counters = field(default_factory=Counters)
    events: list[Event] = field(default_factory=list[Event])

    def cipher(self, member: Member) -> Cipher:
        """Return what this node and a member seal with: 0.1 ms for the first packet."""
        if member.cipher is None:
            member.cipher = self.keys.pair(member.entry.public)
        return member.cipher
