"""Who votes and who is heard."""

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


def test_whoever_knows_no_disk_of_a_voter_says_nothing_new_of_it() -> None:
    """It was heard under the name from then on, and its acknowledgements counted no more."""
    voters = _voters(LEADER)

    assert not voters.accept_leader_hint(CONTACT)
    assert voters.peers["n0"] == LEADER
    assert voters.is_voting_peer("n0")


def test_leader_that_is_unknown_is_heard_but_has_no_vote() -> None:
    voters = _voters()

    assert voters.accept_leader_hint(CONTACT)
    assert not voters.accept_leader_hint(CONTACT)
    assert voters.peers["n0"] == CONTACT
    assert not voters.is_voting_peer("n0")


def test_leader_with_a_newer_disk_is_heard_but_has_no_vote() -> None:
    voters = _voters(LEADER)
    renewed = Member("n0", "10.0.0.1", 2377, "disk1")

    assert voters.accept_leader_hint(renewed)
    assert voters.peers["n0"] == renewed
    assert not voters.is_voting_peer("n0")
