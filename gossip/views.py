"""What the machine reports to its shell and to people: events, views and counters (pure)."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field

from gossip.messages import MemberState


@dataclass(frozen=True, slots=True)
class MemberView:
    """What this node believes of one member (itself included)."""

    node_id: str
    state: MemberState
    address: str
    port: int
    data_address: str
    incarnation: int
    since: float
    """When the member entered this state, on this node's monotonic clock."""
    reporter: str | None = None
    """Whose word a state other than ALIVE rests on."""
    suspicion_ends_at: float | None = None
    """When a suspect is declared dead unless it answers, as things stand, on the same clock."""
    round_trip_s: float | None = None
    """Smoothed, of direct probes; None until one is answered."""
    is_relay_only: bool = False
    """Whether only helpers reach the member: its address or the way there is wrong."""
    is_unresponsive: bool = False
    """Whether it is under suspicion and a probe of this node is overdue. Can precede SUSPECT."""


@dataclass(frozen=True, slots=True)
class RecordView:
    """One visible record."""

    owner: str
    key: str
    version: int
    """Grows with every change of the owner's records in this scope, while it stays attached."""
    value: bytes


@dataclass(frozen=True, slots=True)
class LogView:
    """What this node holds of one owner's log."""

    scope: str
    owner: str
    incarnation: int
    attachment: int
    """Version of the owner's attachment to the scope; with `incarnation`, which life of the log."""
    version: int
    """All versions up to here are known."""
    gc: int
    """The owner has forgotten its deletions up to here."""
    records: int
    tombstones: int
    size_bytes: int
    is_visible: bool
    """Whether the owner is up and attached."""
    written_at: float
    """Unix time of the newest record by its owner's clock; 0: there is none."""


@dataclass(frozen=True, slots=True)
class StoredView:
    """One record held, visible or not."""

    owner: str
    key: str
    version: int
    size_bytes: int | None
    """Of its value; None: it is deleted."""
    is_visible: bool
    written_at: float
    """Unix time by its owner's clock."""


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """The belief about a member changed."""

    node_id: str
    state: MemberState


@dataclass(frozen=True, slots=True)
class PathChanged:
    """A member is reached through helpers only, or directly again."""

    node_id: str
    is_relay_only: bool


@dataclass(frozen=True, slots=True)
class ResponsivenessChanged:
    """`MemberView.is_unresponsive` of a live member changed."""

    node_id: str
    is_unresponsive: bool


@dataclass(frozen=True, slots=True)
class RecordsChanged:
    """The visible records of a scope may have changed."""

    scope: str


@dataclass(frozen=True, slots=True)
class IdentityConflict:
    """Two machines speak as one member: its disk was copied."""

    node_id: str


Event = MemberChanged | PathChanged | RecordsChanged | ResponsivenessChanged | IdentityConflict


LAG_BOUNDS_S = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
"""Upper bounds of the buckets of `LagHistogram`; one more is for what took longer."""


@dataclass(slots=True)
class LagHistogram:
    """How long after they were written records came here, by their owners' clocks."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(LAG_BOUNDS_S) + 1))
    total_s: float = 0.0

    def observe(self, lag_s: float) -> None:
        """Count one record; clocks that disagree make no lag negative."""
        lag_s = max(0.0, lag_s)
        self.counts[bisect_left(LAG_BOUNDS_S, lag_s)] += 1
        self.total_s += lag_s


@dataclass(slots=True)
class Counters:
    """What one machine has counted since it was made."""

    datagrams_in: int = 0
    datagrams_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    malformed: int = 0
    unauthentic: int = 0
    unknown_senders: int = 0
    """Packets of nodes that are not listed, and for others that asked for no help."""
    replayed: int = 0
    probes: int = 0
    probes_failed: int = 0
    probes_relayed: int = 0
    """Probes that only a helper's ack satisfied."""
    suspicions: int = 0
    deaths: int = 0
    stalls: int = 0
    """Times the timers were served later than a probe interval: this node slept."""
    updates_new: int = 0
    updates_known: int = 0
    updates_refused: int = 0
    """Updates of unknown owners, scopes not attached to, or logs that are full."""
    oversized: int = 0
    """Messages that fit no datagram; anti-entropy carries them over a stream."""
    signed: int = 0
    """Signatures made."""
    checked: int = 0
    """Signatures checked."""
    checks_deferred: int = 0
    """Checks not made because there were too many; anti-entropy comes back to them."""
    responses_deferred: int = 0
    """Answers not given because too much was asked; as `checks_deferred`."""
    refused_forged: int = 0
    """Records that their node did not sign."""
    refused_quota: int = 0
    """Records over the limits of a log."""
    identity_conflicts: int = 0
    """Times that a member was back in a life that had ended: two machines have its id."""
    clocks_ahead: int = 0
    """Records stamped more than ten seconds ahead of this node's clock: one of the two is wrong."""
    lag_eager: LagHistogram = field(default_factory=LagHistogram)
    """Of new records that came by dissemination."""
    lag_repaired: LagHistogram = field(default_factory=LagHistogram)
    """Of records in deltas that repaired a log; not of whole logs, which are old by nature."""
    syncs: int = 0
    syncs_repeated: int = 0
    """Of these, because nobody answered the one before."""
    syncs_equal: int = 0
    deltas_in: int = 0
    repairs: int = 0
    """Deltas that brought something new: what dissemination had missed, or a newcomer lacked."""
    deltas_refused: int = 0
    snapshots_in: int = 0
    streams_out: int = 0
    streams_failed: int = 0


@dataclass(frozen=True, slots=True)
class GossipStats:
    """One machine at one moment."""

    alive: int
    """Members in each state, this node included."""
    suspect: int
    dead: int
    left: int
    relay_only: int
    """Members that only helpers reach: look at their addresses and at the way there."""
    scopes: int
    """Scopes attached to."""
    records: int
    """Records held, tombstones included."""
    queued: int
    """Messages waiting to be disseminated."""
    queue_dropped: int
    health: int
    """Local health score: 0 is healthy."""
    counters: Counters
    """A copy."""


@dataclass(slots=True)
class TransportCounters:
    """What the sockets have counted."""

    send_errors: int = 0
    receive_errors: int = 0
    streams_in: int = 0
    streams_refused: int = 0
    """Connections closed because too many were open."""
    streams_shed: int = 0
    """Connections closed before their turn because too many waited for it."""
    streams_broken: int = 0
    """Connections that ended in junk, a time-out or a failed handshake."""
    streams_wrong_peer: int = 0
    """Streams at whose other end was another node than the one they were for."""
