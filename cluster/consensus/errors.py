"""Errors of consensus, split by who must act (pure).

Requests fail with the cluster's own `Invalid`, `FailedPrecondition` and `Unavailable`; the classes
here are the ones that no request causes.
"""

from __future__ import annotations


class StorageError(Exception):
    """The disk lost or refused something: this manager must stop, so that another can lead.

    The rest of its node goes on (`cluster.node.manager.supervisor`), and the manager begins again once the
    disk takes data. One whose files are damaged must be removed and join again.
    """


class VoterRemovedError(Exception):
    """This manager is none any more: what it has of the cluster is over.

    Should the cluster still wish it to manage, it begins anew, with an empty disk.
    """


class SafetyViolationError(AssertionError):
    """What Raft promises does not hold here: a bug. Stop before it spreads."""


class MalformedMessageError(Exception):
    """A peer sent bytes that are no message: drop its session and count it."""
