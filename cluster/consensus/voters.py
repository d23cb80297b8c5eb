"""Tracks the Raft configuration and the peers that a manager connects to (pure).

Invariants:

- `members` equals `applied` plus the membership entries that are appended but not yet applied.
- Every other voter is a peer, but a peer is not necessarily a voter.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.consensus.members import Entry, Member, MemberChange, effective_members

REMOVED_MAX = 256
"""Maximum number of removed managers' disk IDs that are kept to notify them of their removal.

The oldest ID is dropped first. That manager is then rejected as an unknown peer.
"""


class Voters:
    """One manager's view of the Raft configuration."""

    def __init__(self, me: Member, *, contacts: Iterable[Member]) -> None:
        self.me = me
        self.members: dict[str, Member] = {}
        """The voters according to the whole local log. Empty while this manager is joining."""
        self.applied: dict[str, Member] = {}
        """The voters according to the applied entries only."""
        self.version = 0
        """Incremented whenever `members` or `peers` may have changed."""
        self._contacts = {member.node_id: member for member in contacts}
        self._hinted_leader: Member | None = None
        self._removed: dict[str, None] = {}
        """Disk IDs of the members whose removal has been applied."""
        self._moved: dict[str, Member] = {}
        """Voters whose advertised address differs from the one in the log."""

    @property
    def is_voter(self) -> bool:
        """Whether this manager is a voter in the latest configuration.

        The disk ID must match too. A partly replicated log can still list an earlier, removed
        member with the same node ID.
        """
        member = self.members.get(self.me.node_id)
        return member is not None and member.disk_id == self.me.disk_id

    @property
    def others(self) -> dict[str, Member]:
        """The voters other than this manager, by node ID."""
        return {i: m for i, m in self.members.items() if i != self.me.node_id}

    @property
    def peers(self) -> dict[str, Member]:
        """The managers to stay connected to, by node ID. Any of them may be the leader.

        They are the voters, the members whose removal is uncommitted and could be rolled back, the
        leader from a leader hint and, until this manager is a voter, its initial contacts.
        """
        known = ({} if self.is_voter else self._contacts) | self.applied | self.members
        if self._hinted_leader is not None:
            known[self._hinted_leader.node_id] = self._hinted_leader
        return {i: m for i, m in known.items() if i != self.me.node_id}

    def is_voting_peer(self, node_id: str) -> bool:
        """Return whether the peer with this node ID is a voter and has that voter's disk ID."""
        voter, hinted = self.others.get(node_id), self._hinted_leader
        if hinted is None or voter is None or hinted.node_id != node_id:
            return voter is not None
        return hinted.disk_id == voter.disk_id

    @property
    def moved(self) -> tuple[Member, ...]:
        """Voters whose new address is not committed yet."""
        return tuple(self._moved.values())

    def record_address(self, member: Member) -> bool:
        """Record a voter's advertised address, and return whether it differs from the log's."""
        known = self.members.get(member.node_id)
        has_moved = (
            known is not None
            and known.disk_id == member.disk_id
            and known.address != member.address
        )
        if has_moved:
            self._moved[member.node_id] = member
        else:
            self._moved.pop(member.node_id, None)
        return has_moved

    @property
    def removed(self) -> tuple[str, ...]:
        """Disk IDs of the removed members, oldest first. They can never vote again."""
        return tuple(self._removed)

    def restore(
        self, applied: Iterable[Member], removed: Iterable[str], later: Iterable[Entry]
    ) -> None:
        """Rebuild the configuration from a snapshot and the log entries after it.

        Args:
            applied: Voters stored in the snapshot.
            removed: Disk IDs of removed members stored in the snapshot.
            later: Log entries that follow the snapshot.
        """
        self._removed = dict.fromkeys(removed)
        self.applied = {member.node_id: member for member in applied}
        self.members = effective_members(self.applied, later)
        self._hinted_leader = None
        self.version += 1

    def append(self, change: MemberChange, *, is_undone: bool) -> None:
        """Update the voters after a membership entry was appended or truncated (`is_undone`)."""
        self._clear_leader_hint(change)
        if is_undone:
            change = MemberChange("add" if change.verb == "rem" else "rem", change.member)
        change.apply(self.members)
        self.version += 1

    def commit(self, change: MemberChange) -> None:
        """Update the applied configuration for a committed membership or address change."""
        change.apply(self.applied)
        node_id = change.member.node_id
        if change.verb == "rem" or change.member == self._moved.get(node_id):
            self._moved.pop(node_id, None)
        if change.verb == "rem":
            self._clear_leader_hint(change)
            self._removed[change.member.disk_id] = None
            if len(self._removed) > REMOVED_MAX:
                del self._removed[next(iter(self._removed))]
        elif change.verb == "move":
            change.apply(self.members)
        self.version += 1

    def accept_leader_hint(self, leader: Member) -> bool:
        """Add the leader that a peer reported to `peers`, and return whether anything changed.

        A manager that was offline may not know the leader, or may know it by an older disk ID. The
        hinted leader can connect, but its vote does not count until it appears in the log. A hint
        without a disk ID, which comes from a peer's initial contacts, never replaces a known peer.
        """
        known = self.peers.get(leader.node_id)
        if leader in {self._hinted_leader, known} or (known is not None and not leader.disk_id):
            return False
        self._hinted_leader = leader
        self.version += 1
        return True

    def was_removed(self, disk_id: str) -> bool:
        """Return whether a disk ID belongs to a member whose removal is committed."""
        return disk_id in self._removed

    def _clear_leader_hint(self, change: MemberChange) -> None:
        """Discard the leader hint if this log entry supersedes it."""
        hinted, member = self._hinted_leader, change.member
        if hinted is not None and hinted.node_id == member.node_id:
            is_known = change.verb == "add" or hinted.disk_id == member.disk_id
            self._hinted_leader = None if is_known else hinted
