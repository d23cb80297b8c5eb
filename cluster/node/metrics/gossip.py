"""Metrics of the gossip layer (pure)."""

from __future__ import annotations

from cluster.api.backend.exposition import Histogram, Metric, MetricKind
from gossip.peer import PeerStats
from gossip.views import LAG_BOUNDS_S, Counters, LagHistogram


def _counters(stats: PeerStats) -> Counters:
    return stats.protocol.counters


def _histogram(lags: LagHistogram) -> Histogram:
    return Histogram(LAG_BOUNDS_S, tuple(lags.counts), lags.total_s)


def _bad_packets(stats: PeerStats) -> dict[str, float]:
    c = _counters(stats)
    return {
        "malformed": c.malformed,
        "unauthentic": c.unauthentic,
        "unknown_sender": c.unknown_senders,
        "replayed": c.replayed,
    }


def _refused(stats: PeerStats) -> dict[str, float]:
    c = _counters(stats)
    return {
        "forged": c.refused_forged,
        "quota": c.refused_quota,
    }


GOSSIP: tuple[Metric[PeerStats], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_gossip_members",
        "Gossip members by state, including this node.",
        lambda s: {
            "alive": s.protocol.alive,
            "suspect": s.protocol.suspect,
            "dead": s.protocol.dead,
            "left": s.protocol.left,
        },
        ("state",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_gossip_members_relay_only",
        "Members that respond only to indirect probes, which indicates a wrong address or a "
        "blocked network path.",
        lambda s: s.protocol.relay_only,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_gossip_health_score",
        "Local health score of this node (Lifeguard), from 0 (healthy) to 7 (overloaded or "
        "isolated).",
        lambda s: s.protocol.health,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_suspicions_total",
        "Times that this node marked a member as suspect, after its own probe or another node's "
        "report.",
        lambda s: _counters(s).suspicions,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_deaths_total",
        "Members that this node declared dead after the suspicion timeout.",
        lambda s: _counters(s).deaths,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_identity_conflicts_total",
        (
            "Times that a node's previous daemon process responded after a newer one had "
            "replaced it. This indicates that two hosts run with copies of the same data "
            "root."
        ),
        lambda s: _counters(s).identity_conflicts,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_stalls_total",
        "Times that gossip timers fired more than one probe interval late, because the daemon was "
        "paused or overloaded.",
        lambda s: _counters(s).stalls,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_probes_total",
        "Failure detection probes sent to other members.",
        lambda s: _counters(s).probes,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_probes_failed_total",
        "Probes that received neither a direct nor an indirect acknowledgment.",
        lambda s: _counters(s).probes_failed,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_probes_relayed_total",
        "Probes that were acknowledged only through another member, because the direct path "
        "failed.",
        lambda s: _counters(s).probes_relayed,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_packets_received_total",
        "Gossip datagrams received, including invalid ones.",
        lambda s: _counters(s).datagrams_in,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_packets_sent_total",
        "Gossip datagrams sent.",
        lambda s: _counters(s).datagrams_out,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_received_bytes_total",
        "Bytes received in gossip datagrams and streams, excluding IP, UDP and TCP headers.",
        lambda s: _counters(s).bytes_in,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_sent_bytes_total",
        "Bytes sent in gossip datagrams, excluding IP and UDP headers. Streams are not counted.",
        lambda s: _counters(s).bytes_out,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_packets_bad_total",
        "Gossip packets dropped, by reason: `malformed`, `unauthentic` (authentication failed), "
        "`unknown_sender` (unknown sender or wrong recipient), `replayed`.",
        _bad_packets,
        ("reason",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_signatures_total",
        (
            "Signature operations on gossip messages: `made`, `checked`, and `put_off` (not "
            "checked because of a rate limit; the next periodic sync fetches the data again)."
        ),
        lambda s: {
            "made": _counters(s).signed,
            "checked": _counters(s).checked,
            "put_off": _counters(s).checks_deferred,
        },
        ("operation",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_responses_deferred_total",
        "Gossip responses withheld because a member or host exceeded its rate limit. Anti-entropy "
        "sends the data later.",
        lambda s: _counters(s).responses_deferred,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_refused_total",
        "Gossip records rejected, by reason: `forged` (not signed by their owner), `quota` (the "
        "owner exceeded its limit).",
        _refused,
        ("reason",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_clocks_ahead_total",
        "Gossip records with a timestamp more than ten seconds in the future, which indicates "
        "clock skew.",
        lambda s: _counters(s).clocks_ahead,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_socket_errors_total",
        "Send and receive errors on the gossip UDP socket.",
        lambda s: {"send": s.transport.send_errors, "receive": s.transport.receive_errors},
        ("direction",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_gossip_queue_length",
        "Gossip updates waiting to be broadcast.",
        lambda s: s.protocol.queued,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_queue_dropped_total",
        "Gossip updates dropped because the queue was full. Anti-entropy delivers them later.",
        lambda s: s.protocol.queue_dropped,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_oversized_total",
        "Gossip messages too large for a datagram. Anti-entropy delivers them over a stream.",
        lambda s: _counters(s).oversized,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_gossip_scopes",
        "Networks for which this node exchanges gossip records with other nodes.",
        lambda s: s.protocol.scopes,
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_gossip_records",
        "Gossip records stored on this node, including deleted and hidden ones.",
        lambda s: s.protocol.records,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_updates_total",
        (
            "Gossip records received by broadcast: `new`, `known` (duplicate), or `refused` "
            "(from an unknown node, for a network that this node has not joined, or over the "
            "storage limit)."
        ),
        lambda s: {
            "new": _counters(s).updates_new,
            "known": _counters(s).updates_known,
            "refused": _counters(s).updates_refused,
        },
        ("result",),
    ),
    Metric(
        MetricKind.HISTOGRAM,
        "hivewire_gossip_convergence_lag_seconds",
        (
            "Time from a gossip record's creation to its arrival on this node, including clock "
            "skew. The path is `eager` for a broadcast and `repair` for a periodic sync "
            "(anti-entropy). Full transfers to a joining node are not counted."
        ),
        lambda s: {
            "eager": _histogram(_counters(s).lag_eager),
            "repair": _histogram(_counters(s).lag_repaired),
        },
        ("path",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_digest_rounds_total",
        (
            "Periodic syncs of gossip records with another node (anti-entropy) that this node "
            "started."
        ),
        lambda s: _counters(s).syncs,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_digest_rounds_repeated_total",
        (
            "Syncs of gossip records (anti-entropy) started because the previous one received no "
            "response."
        ),
        lambda s: _counters(s).syncs_repeated,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_digest_rounds_equal_total",
        (
            "Periodic syncs of gossip records (anti-entropy) in which both nodes already had the "
            "same data."
        ),
        lambda s: _counters(s).syncs_equal,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_digest_repairs_total",
        (
            "Batches of gossip records from periodic syncs (anti-entropy) that contained records "
            "missing on this node."
        ),
        lambda s: _counters(s).repairs,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_deltas_received_total",
        (
            "Batches of gossip records (deltas) received in periodic syncs with other nodes "
            "(anti-entropy)."
        ),
        lambda s: _counters(s).deltas_in,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_deltas_refused_total",
        (
            "Batches of gossip records from periodic syncs (anti-entropy) that were rejected as "
            "outdated, from an unknown node, or for a network that this node has not joined."
        ),
        lambda s: _counters(s).deltas_refused,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_snapshots_received_total",
        "Full copies of a node's gossip records received in periodic syncs (anti-entropy).",
        lambda s: _counters(s).snapshots_in,
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_streams_total",
        "Gossip TLS streams that this node opened (`out`) or accepted (`in`).",
        lambda s: {"out": _counters(s).streams_out, "in": s.transport.streams_in},
        ("direction",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_gossip_streams_failed_total",
        "Failed gossip streams, by reason: `failed` (not sent completely), `refused` (too many "
        "open), `shed` (too many pending handshakes), `broken` (invalid data, timeout or "
        "handshake failure on an inbound stream), `astray` (a different node answered).",
        lambda s: {
            "failed": _counters(s).streams_failed,
            "refused": s.transport.streams_refused,
            "shed": s.transport.streams_shed,
            "broken": s.transport.streams_broken,
            "astray": s.transport.streams_wrong_peer,
        },
        ("reason",),
    ),
)
