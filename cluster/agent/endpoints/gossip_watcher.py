"""Watches gossip, and maintains the verified endpoint records of the other nodes.

An endpoint record holds a task's addresses, names and ports. After each gossip change, a refresh
reads the changed records and verifies their signatures. It works in small batches, so that the
event loop stays responsive.

Invariants: a refresh takes effect atomically. Until it completes, the previous result applies, and
a newly joined network has no data (`is_ready`). After this daemon starts, it uses the saved records
of each other node until all of that node's current records have arrived.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from cluster.agent.endpoints.gossip_view import (
    DecodedRecords,
    GossipView,
    RawRecord,
    RecordReader,
    RestartCache,
    is_cache_confirmed,
    merge_cached,
    only_stranded,
    recalled_nodes,
    restrict,
    with_absent,
    with_dead,
)
from cluster.agent.endpoints.host_probe import DeadHosts, DeadMember, HostProbe
from cluster.agent.endpoints.publisher import Gossip
from cluster.aio.waiting import wait_for_event
from cluster.endpoint_records.tokens import Verifier
from cluster.model.assignment import ClusterInfo
from cluster.model.ids import ClusterId, NodeId
from cluster.model.node import RESTART_GRACE_S, NodeState
from dataplane.memo import Memo
from gossip.messages import MemberState
from gossip.views import MemberView, RecordView

logger = logging.getLogger(__name__)

COALESCE_S = 0.005
"""Delay before reading gossip after a change, so that a burst of changes is processed once."""
VERIFY_BATCH_SIZE = 20
"""Records verified before yielding to the event loop."""
VERIFIED_PER_REFRESH_MAX = 2000
"""Maximum number of gossip records whose signatures are verified in one pass.

The remaining records are verified in the next pass.
"""
WARNING_INTERVAL_S = 600.0
"""Minimum interval between warnings about one node's unsigned records."""
RECALL_UNKNOWN_S = 30.0
"""How long a restarted daemon assumes that the nodes in its saved state are still alive.

This applies only to nodes that gossip has not rediscovered yet.
"""
RECALL_SILENT_S = 3.0
"""How long a live node's cached gossip records stay in use while its new ones are awaited.

The time counts from a restart of either this node's daemon or that node's daemon.
"""
JOIN_S = 0.7
"""How long to wait for the first records of a network in which no other node is known to have any.

Another node may have subscribed to the network's gossip at the same time as this one.
"""
JOIN_S_MAX = 5.0
"""Maximum wait for the records of a responsive node that has subscribed to a network's gossip.

This covers the three retries of an unanswered anti-entropy round.
"""
JOIN_POLL_S = 0.1
"""Refresh interval during these waits. A signed checksum or a suspicion causes no gossip event."""
RECALL_FIRST_S = 2.0
"""Maximum wait after a daemon start for the first records from other nodes."""


class GossipWatcher:
    """Keeps a verified view of the other nodes' endpoint records and liveness up to date."""

    def __init__(
        self,
        node: NodeId,
        gossip: Gossip,
        *,
        remembered: GossipView,
        probe_host: HostProbe,
        on_refresh: Callable[[], None],
    ) -> None:
        """Create the watcher. It reads nothing before `run`.

        Args:
            node: This node's ID.
            gossip: This node's gossip peer.
            remembered: The view that the previous daemon saved.
            probe_host: Checks whether the host of a dead member still responds.
            on_refresh: Called after every refresh.
        """
        self._node = node
        self._gossip = gossip
        self._remembered = remembered
        self._on_refresh = on_refresh
        self._reader = RecordReader(node, Verifier(ClusterId(""), ()))
        """Rejects all endpoint records until `trust` supplies the managers' keys."""
        self._memo = Memo()
        self._scopes: frozenset[str] = frozenset()
        self._read_scopes: frozenset[str] = frozenset()
        """The scopes that the last refresh covered."""
        self._joined_at: dict[str, float] = {}
        """Monotonic time at which each scope was attached."""
        self._synced_at: dict[str, float] = {}
        """Monotonic time at which the wait for the other nodes' records ended, by scope."""
        self._expects_peers = False
        """Whether the managers list another node as ready. Gossip may not have met it yet."""
        self._due = asyncio.Event()
        """Set when a refresh is needed."""
        self._restarts = RestartCache(RECALL_SILENT_S)
        self._hosts = DeadHosts(probe_host, self._request_refresh)
        self._started_at = 0.0
        self._restart_deadlines: dict[NodeId, float] = {}
        """Monotonic expiry time of each planned restart, which applies even without managers."""
        self._warned_at: dict[NodeId, float] = {}
        self.gossip_view = remembered
        """The latest gossip view, with gaps filled from the caches."""
        self.last_known = remembered
        """The same, plus the dead members whose hosts respond. Their tasks still have connections,
        which a gap in their records would reset when their daemon returns or this one restarts."""
        self.reading = DecodedRecords()
        """`gossip_view`, decoded and verified."""
        self._with_dead = DecodedRecords()
        """The same, plus the last endpoints of all dead members, even if their hosts are down."""
        self.is_up_to_date = False
        """Whether the other nodes' records have arrived or timed out since the daemon started.
        From then on, the view is at least as recent as the kernel's configuration."""

    @property
    def is_ready(self) -> bool:
        """Whether gossip records have been read for every network that was set with `listen`."""
        return self._scopes <= self._read_scopes

    @property
    def _is_alone(self) -> bool:
        """Whether no other member is live."""
        return not self.gossip_view.live.keys() - {self._node}

    @property
    def _joining(self) -> frozenset[str]:
        """The scopes whose first records are awaited."""
        return self._scopes.difference(self._synced_at)

    def trust(self, info: ClusterInfo) -> None:
        """Take the managers' public keys from `info`, to verify the signatures of gossip records.

        This also notes which nodes have announced a daemon restart, so that they keep receiving
        traffic.
        """
        self._note_restarts(info.restarting_nodes)
        self._expects_peers = any(
            node.id != self._node and node.state is NodeState.READY for node in info.nodes
        )
        verifier = Verifier(info.cluster, info.allocation_keys)
        if verifier != self._reader.verifier:
            self._reader = RecordReader(self._node, verifier)
            self._due.set()

    def listen(self, scopes: frozenset[str]) -> None:
        """Set the gossip scopes (network IDs, or `ingress`) whose records are read.

        The caller must already have subscribed to them with `Gossip.attach`.
        """
        loop = asyncio.get_running_loop()
        self._joined_at = {scope: self._joined_at.get(scope, loop.time()) for scope in scopes}
        if scopes - self._scopes:
            self._due.set()
            loop.call_later(JOIN_S, self._request_refresh)
        self._scopes = scopes
        self._synced_at = {scope: at for scope, at in self._synced_at.items() if scope in scopes}

    def has_synced_since(self, moment: float) -> bool:
        """Return whether the wait for some network's records ended after `moment`.

        `moment` is a monotonic time in seconds.
        """
        return any(at > moment for at in self._synced_at.values())

    def is_synced(self, scope: str, before: float) -> bool:
        """Return whether all nodes' records for a network had been read by monotonic time `before`.

        The records supply the network's DNS names, so a task that starts without them could fail to
        resolve other tasks. The result is also true if there is no other live node, or if the wait
        for them had timed out by then (`JOIN_S`, `JOIN_S_MAX`).
        """
        if self._is_alone and not self._expects_peers:
            return True
        return self._synced_at.get(scope, math.inf) <= before

    async def run(self) -> None:
        """Refresh the view on every gossip change, until canceled."""
        self._started_at = asyncio.get_running_loop().time()
        with self._gossip.watch() as self._due:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._expire_cache())
                group.create_task(self._hosts.run())
                while True:
                    self._due.clear()
                    await self._refresh()
                    await wait_for_event(self._due, JOIN_POLL_S if self._joining else None)
                    await asyncio.sleep(COALESCE_S)

    def _note_restarts(self, nodes: frozenset[NodeId]) -> None:
        known = self._restart_deadlines
        if nodes != frozenset(known):
            deadline = asyncio.get_running_loop().time() + RESTART_GRACE_S
            self._restart_deadlines = {node: known.get(node, deadline) for node in nodes}
            asyncio.get_running_loop().call_at(deadline, self._request_refresh)
            self._request_refresh()

    def _request_refresh(self) -> None:
        self._due.set()

    async def _expire_cache(self) -> None:
        """Trigger a refresh at each time that a part of the saved view expires."""
        passed_s = 0.0
        for at_s in (RECALL_FIRST_S, RECALL_SILENT_S, RECALL_UNKNOWN_S):
            await asyncio.sleep(at_s - passed_s)
            passed_s = at_s
            self._due.set()

    async def _refresh(self) -> None:
        """Read the current gossip state, verify new records, and publish the result."""
        now = asyncio.get_running_loop().time()
        scopes, reader, members = self._scopes, self._reader, self._gossip.members()
        is_recent = now - self._started_at < RECALL_SILENT_S
        restarting = frozenset(node for node, at in self._restart_deadlines.items() if now < at)
        if now - self._started_at >= RECALL_UNKNOWN_S:
            self._remembered = restrict(self._remembered, restarting)
        if self._restarts.update(_incarnations(members), self.last_known, now):
            asyncio.get_running_loop().call_later(RECALL_SILENT_S, self._request_refresh)
        cached = self._remembered if is_recent else self._restarts.cached_view
        current = _gossip_view(members, self._records(cached))
        is_confirmed = self.is_up_to_date or (
            bool(scopes) and is_cache_confirmed(current, self._remembered, scopes, self._node)
        )
        view = self._restarts.complete(current)
        # A node whose daemon has stopped before its records arrived cannot send them now.
        if stopped := restarting & self.reading.recalled:
            awaited = restrict(self._remembered, stopped)
            view = merge_cached(view, awaited, unknown_live=False, silent_live=True)
        self.gossip_view = merge_cached(
            view, self._remembered, unknown_live=True, silent_live=is_recent
        )
        dead = _dead(members)
        self._hosts.take(dead, is_alone=self._is_alone)
        self.last_known = with_absent(self.gossip_view, self.last_known, self._hosts.living)
        unresponsive = {NodeId(it.node_id) for it in members if it.is_unresponsive}
        if not is_recent and current.live.keys() - {self._node}:
            # Gossip works, but these remembered nodes have been silent since the start.
            unresponsive |= self.gossip_view.live.keys() - current.live.keys()
        unread = reader.unread(self.gossip_view, scopes)
        has_backlog = len(unread) > VERIFIED_PER_REFRESH_MAX
        synced = [
            joining
            for joining in self._joining
            if self._ends_wait(joining, current, has_backlog=has_backlog)
        ]
        for start in range(0, min(len(unread), VERIFIED_PER_REFRESH_MAX), VERIFY_BATCH_SIZE):
            for pending in unread[start : start + VERIFY_BATCH_SIZE]:
                reader.examine(pending)
            await asyncio.sleep(0)
        if reader is not self._reader:
            return  # the trusted keys changed, which triggered another refresh
        if has_backlog:
            self._due.set()
        reading = replace(
            reader.reading(self.gossip_view, scopes),
            unresponsive=frozenset(unresponsive),
            restarting=restarting,
            recalled=recalled_nodes(current, self.gossip_view),
            relay_only=frozenset({NodeId(it.node_id) for it in members if it.is_relay_only}),
        )
        self._with_dead = with_dead(
            reading, {n: m.data_address for n, m in dead.items()}, self._with_dead
        )
        self.reading = only_stranded(self._with_dead, self._hosts.living)
        self._read_scopes = scopes
        for scope in self._scopes.intersection(synced):
            self._synced_at[scope] = asyncio.get_running_loop().time()
        is_late = now - self._started_at >= RECALL_FIRST_S
        self.is_up_to_date = is_confirmed or is_late
        self._warn(now)
        self._on_refresh()

    def _ends_wait(self, scope: str, current: GossipView, *, has_backlog: bool) -> bool:
        """Return whether a refresh ends the wait for the first records of a scope.

        Args:
            scope: The scope that this node has joined.
            current: The view that the refresh reads.
            has_backlog: Whether the refresh leaves records unverified.
        """
        waited_s = asyncio.get_running_loop().time() - self._joined_at[scope]
        awaited = set(self._gossip.awaited(scope))
        if has_backlog or awaited - current.suspects:  # a failover does not wait for a failed node
            return waited_s >= JOIN_S_MAX
        has_records = any(record.owner != self._node for record in current.records[scope])
        return (has_records and not awaited) or waited_s >= JOIN_S

    def _records(self, cached: GossipView) -> dict[str, tuple[RawRecord, ...]]:
        """Return the current records, omitting incomplete record sets of nodes that are cached.

        After a start, the records arrive in several packets. A partial set would replace the cached
        one and remove the remaining endpoints.
        """
        views = {scope: self._gossip.records(scope) for scope in sorted(self._scopes)}
        return self._memo.call("", _raw_records, self._memo, views, _partial(self._gossip, cached))

    def _warn(self, now: float) -> None:
        """Log a rate-limited warning for each node that publishes unsigned records."""
        self._warned_at = {
            n: at for n, at in self._warned_at.items() if now - at < WARNING_INTERVAL_S
        }
        for owner, count in self.reading.unsigned.items():
            if owner not in self._warned_at:
                self._warned_at[owner] = now
                logger.warning(
                    (
                        "ignoring endpoint records without a valid manager signature: owner=%s "
                        "records=%d"
                    ),
                    owner,
                    count,
                )


def _incarnations(members: Iterable[MemberView]) -> dict[NodeId, int]:
    """Return the incarnation number of each live member."""
    return {NodeId(m.node_id): m.incarnation for m in members if m.state <= MemberState.SUSPECT}


def _dead(members: Iterable[MemberView]) -> dict[NodeId, DeadMember]:
    return {
        NodeId(m.node_id): DeadMember(m.address, m.port, m.data_address)
        for m in members
        if m.state is MemberState.DEAD
    }


def _gossip_view(
    members: Collection[MemberView], records: dict[str, tuple[RawRecord, ...]]
) -> GossipView:
    is_live = {member.node_id: member.state <= MemberState.SUSPECT for member in members}
    return GossipView(
        live={NodeId(m.node_id): m.data_address for m in members if is_live[m.node_id]},
        dead=frozenset(NodeId(m.node_id) for m in members if not is_live[m.node_id]),
        suspects=frozenset(NodeId(m.node_id) for m in members if m.is_suspected),
        records=records,
    )


def _raw_records(
    memo: Memo, views: Mapping[str, Sequence[RecordView]], omitted: Collection[tuple[str, str]]
) -> dict[str, tuple[RawRecord, ...]]:
    return {it: memo.call(it, _raw_scope, memo, it, found, omitted) for it, found in views.items()}


def _raw_scope(
    memo: Memo, scope: str, views: Sequence[RecordView], omitted: Collection[tuple[str, str]]
) -> tuple[RawRecord, ...]:
    kept = {(it.owner, it.key): it for it in views if (scope, it.owner) not in omitted}
    return tuple(memo.each("", _raw_record, kept).values())


def _raw_record(view: RecordView) -> RawRecord:
    return RawRecord(NodeId(view.owner), view.key, view.value)


def _partial(gossip: Gossip, cached: GossipView) -> frozenset[tuple[str, str]]:
    """Return the cached (scope, owner) pairs whose current records have only partly arrived."""
    if not cached.records:
        return frozenset()  # the usual case; listing all logs is slow
    known = {(log.scope, log.owner): log.version for log in gossip.logs()}
    remembered = {(s, str(r.owner)) for s, found in cached.records.items() for r in found}
    # Only a signed checksum shows that no later records are missing.
    unconfirmed = {(scope, owner) for scope in cached.records for owner in gossip.awaited(scope)}
    with_gaps = {
        (scope, record.owner)
        for scope in cached.records
        for record in gossip.records(scope)
        if record.version > known.get((scope, record.owner), record.version)
    }
    return frozenset(remembered & (unconfirmed | with_gaps))
