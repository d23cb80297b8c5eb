"""Leader election: PreVote, voting and leadership transfer.

PySyncObj calls `may_campaign` when the election timeout expires. The manager first checks that it
could win (PreVote), so a manager that returns from a partition does not disrupt a healthy leader.
Vote requests are ignored while a leader is active, except during a leadership transfer.

Source: Ongaro's dissertation, sections 9.6, 4.2.3 and 3.10.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from cluster.consensus.config import RaftConfig
from cluster.consensus.members import is_majority
from cluster.consensus.messages import (
    ElectionMessage,
    EngineMessage,
    LeaderHint,
    NewerTerm,
    PreVoteGranted,
    PreVoteRequest,
    TimeoutNow,
    VoteGranted,
    VoteRequest,
)
from cluster.consensus.raft import Engine, MemberNode, engine_clock
from cluster.consensus.storage.wal import Wal
from cluster.consensus.voters import Voters

_NEVER = float("-inf")


@dataclass(slots=True)
class PreVote:
    """State of the PreVote round that a manager runs after losing contact with the leader."""

    term: int = 0
    """Term proposed in the current round, or 0 if no round is in progress."""
    repeat_at: float = _NEVER
    """Time at which to start another round, in monotonic seconds."""
    _granted: set[str] = field(default_factory=set[str])

    def start(self, term: int, *, repeat_at: float) -> None:
        """Start a round for `term` and discard the pre-votes of the previous round."""
        self.term = term
        self.repeat_at = repeat_at
        self._granted.clear()

    def stop(self) -> None:
        """End the current round and discard its pre-votes."""
        self.start(0, repeat_at=_NEVER)

    def grant(self, node_id: str, term: int) -> None:
        """Record a peer's pre-vote if it is for the term of the current round."""
        if self.term and term == self.term:
            self._granted.add(node_id)

    def has_won(self, term: int, others: set[str]) -> bool:
        """Return whether a majority, including this manager, granted a pre-vote for `term`."""
        if term != self.term:
            return False
        return is_majority(len(self._granted & others) + 1, len(others) + 1)


@dataclass(slots=True)
class _LeadershipTransfer:
    target: str
    """Node ID of the new leader, or "" for any up-to-date follower."""
    deadline: float
    is_sent: bool = False


class Election:
    """Handles PreVote, vote messages and leadership transfer for one manager."""

    def __init__(
        self,
        *,
        engine: Engine,
        wal: Wal,
        voters: Voters,
        config: RaftConfig,
        timeout_s: Callable[[], float],
        post: Callable[[str, EngineMessage], None],
        voters_changed: Callable[[], None],
    ) -> None:
        self.elections_won = 0
        self.prevotes_started = 0
        self.is_transfer_election = False
        """Whether the current election was started by a leadership transfer."""
        self._engine = engine
        self._wal = wal
        self._voters = voters
        self._config = config
        self._timeout_s = timeout_s
        self._post = post
        self._voters_changed = voters_changed
        self._prevote = PreVote()
        self._votes: set[tuple[int, str]] = set()
        self._leader_contact_at = _NEVER
        self._transfer: _LeadershipTransfer | None = None

    def next_deadline(self) -> float:
        """Return the time of the next election timeout or PreVote retry, in monotonic seconds."""
        return max(self._engine.next_deadline(), self._prevote.repeat_at)

    def record_leader_contact(self) -> None:
        """Record a message from the current leader, and cancel any PreVote round."""
        self._leader_contact_at = engine_clock()
        self._prevote.stop()

    def is_leader_alive(self) -> bool:
        """Return whether a leader was active within the minimum election timeout.

        On the leader itself, this requires responses from a quorum.
        """
        since = engine_clock() - self._config.election_timeout_s_min
        if self._engine.is_leader():
            voters = len(self._voters.others) + 1
            return is_majority(len(self._engine.responded_since(since)) + 1, voters)
        return self._leader_contact_at > since

    def responsive_members(self) -> set[str]:
        """Return the other voters that responded to this leader within one election timeout."""
        return self._engine.responded_since(engine_clock() - self._config.election_timeout_s_max)

    def may_campaign(self) -> bool:
        """Return whether to start an election now that the election timeout has expired.

        A voter may campaign if it won the PreVote round, is the only voter, or is the target of a
        leadership transfer. Otherwise, this starts or repeats a PreVote round.
        """
        others = set(self._voters.others)
        term, now = self._engine.term() + 1, engine_clock()
        is_voter = self._voters.is_voter
        self.is_transfer_election = is_voter and self._engine.is_transfer_target()
        if is_voter and (
            not others or self.is_transfer_election or self._prevote.has_won(term, others)
        ):
            self._prevote.stop()
            return True
        if self._prevote.term != term or now >= self._prevote.repeat_at:
            # Non-voters also send the request, because the reply can be a leader hint.
            self._engine.forget_leader()
            self.prevotes_started += 1
            self._prevote.start(term, repeat_at=now + self._timeout_s() / 2)
            _, last_index, last_term = self._wal.entries[-1]
            for node_id in self._voters.peers:
                self._post(
                    node_id, PreVoteRequest(self._engine.term(), term, last_index, last_term)
                )
        return False

    def win(self) -> None:
        """Increment the count of elections won, and reset the leadership transfer state."""
        self.elections_won += 1
        self._transfer = None

    def on_message(self, node: MemberNode, message: ElectionMessage) -> None:
        """Handle a vote, PreVote, newer-term, TimeoutNow or leader hint message from a peer."""
        match message:
            case VoteRequest():
                self._on_vote_request(node, message)
            case VoteGranted():
                self._on_vote_granted(node, message)
            case PreVoteRequest():
                self._on_prevote_request(node, message)
            case PreVoteGranted():
                if self._voters.is_voting_peer(node.id):
                    self._prevote.grant(node.id, message.proposed_term)
            case NewerTerm():
                self.follow_newer_term(message.term)
            case TimeoutNow():
                self._engine.receive(node, {"type": "timeout_now", "term": message.term})
            case LeaderHint():
                if self._prevote.term and self._voters.accept_leader_hint(message.leader):
                    self._voters_changed()

    def follow_newer_term(self, term: int) -> None:
        """Become a follower in `term` if it is higher than the current term."""
        if term > self._engine.term():
            self._engine.step_down(term)

    def transfer_leadership(self, target: str) -> None:
        """Start a leadership transfer, which is abandoned after one election timeout.

        Args:
            target: Node ID of the new leader, or "" for any up-to-date follower.
        """
        deadline = engine_clock() + self._config.election_timeout_s_max
        self._transfer = _LeadershipTransfer(target, deadline)

    @property
    def is_transferring(self) -> bool:
        """Whether a leadership transfer is in progress, during which appends are paused."""
        return self._transfer is not None

    def step_leader(self, nodes: dict[str, MemberNode], connected: set[str]) -> None:
        """Advance a leadership transfer by sending TimeoutNow once the target has caught up.

        Args:
            nodes: The other voters, by node ID.
            connected: Node IDs of the voters that have an open connection.
        """
        transfer = self._transfer
        if transfer is None:
            return
        if engine_clock() > transfer.deadline:
            self._transfer = None
            return
        # A frozen follower can be connected and up to date, so also require a recent response.
        responsive = self.responsive_members()
        for node_id, node in nodes.items():
            is_ready = (
                node_id in responsive and self._engine.match_index(node) == self._wal.last_index
            )
            is_target = transfer.target in {node_id, ""}
            if is_ready and is_target and node_id in connected and not transfer.is_sent:
                transfer.is_sent = True
                self._engine.send_timeout_now(node)

    def step_follower(self) -> None:
        """Cancel any leadership transfer that this manager began before it became a follower."""
        self._transfer = None

    def _is_up_to_date(self, last_term: int, last_index: int) -> bool:
        """Return whether a log with this last entry is at least as up to date as ours."""
        _, index, term = self._wal.entries[-1]
        return (last_term, last_index) >= (term, index)

    def _on_vote_request(self, node: MemberNode, request: VoteRequest) -> None:
        if request.term < self._engine.term():
            self._post(node.id, NewerTerm(self._engine.term()))
        elif request.is_transfer or not self.is_leader_alive():
            self._engine.receive(
                node,
                {
                    "type": "request_vote",
                    "term": request.term,
                    "last_log_index": request.last_index,
                    "last_log_term": request.last_term,
                },
            )

    def _on_vote_granted(self, node: MemberNode, vote: VoteGranted) -> None:
        key = (vote.term, node.id)
        is_new = vote.term == self._engine.term() and key not in self._votes
        if is_new and self._voters.is_voting_peer(node.id):
            self._votes = {v for v in self._votes if v[0] == vote.term} | {key}
            self._engine.receive(node, {"type": "response_vote", "term": vote.term})

    def _on_prevote_request(self, node: MemberNode, request: PreVoteRequest) -> None:
        term = self._engine.term()
        if request.proposed_term <= term:
            self._post(node.id, NewerTerm(term))
        elif self.is_leader_alive():
            self._send_leader_hint(node)
        elif self._is_up_to_date(request.last_term, request.last_index):
            self._post(node.id, PreVoteGranted(term, request.proposed_term))

    def _send_leader_hint(self, node: MemberNode) -> None:
        leader_id = self._engine.leader_id()
        peers = self._voters.peers | {self._voters.me.node_id: self._voters.me}
        if leader_id is not None and leader_id in peers:
            self._post(node.id, LeaderHint(self._engine.term(), peers[leader_id]))
