"""Gossip settings, and the state shared by all components of one protocol instance (pure).

There are two profiles: `GossipConfig.lan` for real networks, and `GossipConfig.local` for several
nodes on one host, where a probe takes microseconds. Limits that bound memory or the wire format are
not configurable; they are constants next to the code that they protect.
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
    """Timing and size settings of the gossip protocol.

    Times are in seconds. Unless noted, the defaults are those of memberlist's LAN profile.
    """

    probe_interval_s: float = 1.0
    """Time between two probes, each of one member. Scaled by the local health score."""
    probe_timeout_s: float = 0.5
    """Upper bound of the time to wait for a direct ack before sending indirect probes."""
    probe_timeout_min_s: float = 0.05
    """Lower bound of the probe timeout, which is otherwise four times the smoothed round-trip time.
    """
    indirect_probes: int = 3
    """Number of members that are asked to relay a probe after the direct probe times out."""
    nack_share: float = 0.8
    """Fraction of the probe timeout after which a relay sends a nack (Lifeguard, section IV-A)."""
    isolated_after_s: float = 2.0
    """Time without packets from any member after which suspicion timers pause.

    This is not part of SWIM or Lifeguard. Even if only two nodes remain, each receives two packets
    from the other within this time.
    """
    health_max: int = 7
    """Maximum (worst) local health score. Probe interval and timeout are multiplied by score + 1.
    """
    suspicion_multiplier: int = 4
    """Lifeguard's alpha. The minimum suspicion timeout for n nodes is alpha * max(1, log10 n) probe
    intervals.
    """
    suspicion_max_multiplier: int = 6
    """Lifeguard's beta: the ratio of the maximum suspicion timeout to the minimum.

    The maximum applies while no other member has confirmed the suspicion.
    """
    suspicion_floor_s: float = 2.0
    """Absolute lower bound of the suspicion timeout."""
    unresponsive_after_s: float = 0.5
    """Time after which a suspect that has not acked this node's probe is reported as unresponsive.

    This is not part of SWIM or Lifeguard.
    """
    retry_s: tuple[float, float] = (0.2, 60.0)
    """Initial and maximum delay of the exponential backoff between handshake attempts."""
    fanout: int = 3
    """Number of members that an update is sent to in each gossip round."""
    batch_window_s: tuple[float, float] = (0.010, 0.020)
    """Range of the random delay before a new update is sent, so that updates can share a packet."""
    round_spacing_s: tuple[float, ...] = (0.020, 0.040, 0.080, 0.160, 0.200)
    """Delays between successive gossip rounds of one update."""
    packet_rate: float = 100.0
    """Maximum rate of update broadcasts, in packets per second."""
    degraded_tick_s: float = 0.2
    """Delay between gossip rounds while `packet_rate` is exceeded."""
    sync_interval_s: float = 1.0
    """Minimum time between anti-entropy rounds of one scope, each with one random peer."""
    sync_interval_max_s: float = 4.0
    """Maximum anti-entropy interval. The interval doubles after each round without differences."""
    sync_extra_s: tuple[float, ...] = (0.1, 0.3, 0.6, 1.0)
    """Delays of the extra anti-entropy rounds after joining the cluster or a scope.

    Each round uses a different peer.
    """
    packet_bytes_max: int = 1400
    """Maximum UDP payload size."""
    tombstone_s: float = 900.0
    """Retention time of tombstones, and of the hidden records of a dead member."""

    def __post_init__(self) -> None:
        if not 0 < self.probe_timeout_min_s <= self.probe_timeout_s < self.probe_interval_s:
            raise ValueError(
                "invalid probe timing: expected 0 < probe_timeout_min_s <= probe_timeout_s < "
                "probe_interval_s"
            )
        if self.packet_bytes_max not in range(1200, 9000):
            raise ValueError(
                f"invalid packet_bytes_max {self.packet_bytes_max}: expected 1200 to 8999"
            )

    @classmethod
    def lan(cls) -> GossipConfig:
        """Return the default settings, which suit hosts on a LAN."""
        return cls()

    @classmethod
    def local(cls) -> GossipConfig:
        """Return settings for nodes on one host, which detect a failure in one to two seconds."""
        return cls(
            probe_interval_s=0.2,
            probe_timeout_s=0.1,
            isolated_after_s=1.0,
            suspicion_floor_s=0.5,
            retry_s=(0.2, 5.0),
        )


@dataclass(slots=True, eq=False, kw_only=True)
class Core:
    """The state shared by all components of one `GossipProtocol`."""

    node_id: str
    incarnation: int
    """Random number that identifies this run of the daemon."""
    config: GossipConfig
    keys: NodeKeys
    rng: Random
    clock: HybridClock
    timers: Timers = field(default_factory=Timers)
    members: Members = field(default_factory=Members)
    counters: Counters = field(default_factory=Counters)
    events: list[Event] = field(default_factory=list[Event])

    def cipher(self, member: Member) -> Cipher:
        """Return the cipher shared with `member`, deriving and caching it on first use."""
        if member.cipher is None:
            member.cipher = self.keys.pair(member.entry.public)
        return member.cipher
