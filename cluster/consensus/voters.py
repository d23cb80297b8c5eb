"""Reads voters and learners from one manager's log (pure).

Invariants:
    `members` is `applied` plus the membership entries in the log after it;
    whoever votes is heard; who is heard need not vote.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.consensus.members import Entry, Member, MemberChange, effective_members

REMOVED_MAX = 256
"""Disks of removed managers that are remembered, to tell them that it is over. Then the one removed
first is forgotten: nobody speaks with that manager."""


class Voters:
    """One manager's view of the cluster's managers."""

    def __init__(self, me: Member, *, contacts: Iterable[Member]) -> None:
        self.me = me
        self.members: dict[str, Member] = {}
        """Who votes, by the log as it stands here; empty for a joiner."""
        self.applied: dict[str, Member] = {}
        """Who votes, by what was applied."""
        self.version = 0
        """Grows whenever `members` or `peers` may have changed."""
        self._contacts = {member.node_id: member for member in contacts}
        self._hinted_leader: Member | None = None
        self._removed: dict[str, None] = {}
        """Disks that had a vote and will not have one again, by what was applied."""
        self._moved: dict[str, Member] = {}
        """Voters that are not where the log says, as they said themselves."""

    @property
    def is_voter(self) -> bool:
        """Whether this manager has a vote.

        Not if the member of its name has another disk: that is an earlier life of this manager,
        which was removed, and of which the log as far as it has come may still speak.
        """
        member = self.members.get(self.me.node_id)
        return member is not None and member.disk_id == self.me.disk_id

    @property
    def others(self) -> dict[str, Member]:
        """The other voters."""
        return {i: m for i, m in self.members.items() if i != self.me.node_id}

    @property
    def peers(self) -> dict[str, Member]:
        """Whom to have sessions with; any of them may be who leads.

        The voters; those whose removal is not committed, for it may be taken back; the leader whom
        a peer introduced; and, before this manager votes, its first contacts.
        """
        known = ({} if self.is_voter else self._contacts) | self.applied | self.members
        if self._hinted_leader is not None:
            known[self._hinted_leader.node_id] = self._hinted_leader
        return {i: m for i, m in known.items() if i != self.me.node_id}

    def is_voting_peer(self, node_id: str) -> bool:
        """Tell whether what is heard under a name is the voter of that name, with its disk."""
        voter, hinted = self.others.get(node_id), self._hinted_leader
        if hinted is None or voter is None or hinted.node_id != node_id:
            return voter is not None
        return hinted.disk_id == voter.disk_id

    @property
    def moved(self) -> tuple[Member, ...]:
        """Voters whose new address is not committed yet."""
        return tuple(self._moved.values())

    def record_address(self, member: Member) -> bool:
        """Note where a voter is now; return whether the log has another address of it."""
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
        """The disks that had a vote and will not have one again; the first removed first."""
        return tuple(self._removed)

    def restore(
        self, applied: Iterable[Member], removed: Iterable[str], later: Iterable[Entry]
    ) -> None:
        """Take a snapshot's members and removed disks, and the entries after it."""
        self._removed = dict.fromkeys(removed)
        self.applied = {member.node_id: member for member in applied}
        self.members = effective_members(self.applied, later)
        self._hinted_leader = None
        self.version += 1

    def append(self, change: MemberChange, *, is_undone: bool) -> None:
        """Note that a membership entry came into the log, or left it."""
        self._clear_leader_hint(change)
        if is_undone:
            change = MemberChange("add" if change.verb == "rem" else "rem", change.member)
        change.apply(self.members)
        self.version += 1

    def commit(self, change: MemberChange) -> None:
        """Note that a membership or move entry was applied."""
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
        """Hear this leader, because a peer does; return whether that is news.

        A manager that was away may not know a newer member, or may know it with an older disk. It
        is heard, but its vote does not count before the log says so. A peer that knows it only as
        its own first contact knows no disk of it, and says nothing new of one that is known.
        """
        known = self.peers.get(leader.node_id)
        if leader in {self._hinted_leader, known} or (known is not None and not leader.disk_id):
            return False
        self._hinted_leader = leader
        self.version += 1
        return True

    def was_removed(self, disk_id: str) -> bool:
        """Tell whether a disk was a member's, and the removal of that member is committed."""
        return disk_id in self._removed

    def _clear_leader_hint(self, change: MemberChange) -> None:
        """Prefer what the log says of an introduced manager."""
        hinted, member = self._hinted_leader, change.member
        if hinted is not None and hinted.node_id == member.node_id:
            is_known = change.verb == "add" or hinted.disk_id == member.disk_id
            self._hinted_leader = None if is_known else hinted
