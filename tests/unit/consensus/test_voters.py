"""The effect of leader hints on peers and voters."""

from __future__ import annotations

from cluster.consensus.members import Member
from cluster.consensus.voters import Voters

ME = Member("n4", "10.0.0.4", 2377, "disk4")
LEADER = Member("n0", "10.0.0.1", 2377, "disk0")
CONTACT = Member("n0", "10.0.0.1", 2377, "")


def _voters(*members: Member) -> Voters:
    voters = Voters(ME, contacts=())
    voters.restore([ME, *members], (), ())
    return voters


def test_hint_without_disk_id_is_ignored_for_known_voter() -> None:
    """Accepting such a hint would stop the voter's acknowledgments from counting."""
    voters = _voters(LEADER)

    assert not voters.accept_leader_hint(CONTACT)
    assert voters.peers["n0"] == LEADER
    assert voters.is_voting_peer("n0")


def test_unknown_hinted_leader_is_a_nonvoting_peer() -> None:
    voters = _voters()

    assert voters.accept_leader_hint(CONTACT)
    assert not voters.accept_leader_hint(CONTACT)
    assert voters.peers["n0"] == CONTACT
    assert not voters.is_voting_peer("n0")


def test_hinted_leader_with_new_disk_id_is_a_nonvoting_peer() -> None:
    voters = _voters(LEADER)
    renewed = Member("n0", "10.0.0.1", 2377, "disk1")

    assert voters.accept_leader_hint(renewed)
    assert voters.peers["n0"] == renewed
    assert not voters.is_voting_peer("n0")
