"""Consensus errors that are not caused by a request (pure).

Requests fail with the errors in `cluster.model.errors` instead.
"""

from __future__ import annotations


class StorageError(Exception):
    """Raft storage failed or is corrupt, so this manager must stop and let another one lead.

    The rest of the node keeps running, and `cluster.node.manager.supervisor` restarts the manager
    once the disk accepts writes. A manager with corrupt files must be removed and then rejoin.
    """


class VoterRemovedError(Exception):
    """This manager was removed from the Raft configuration, so its stored state is obsolete.

    If the node still has the manager role, it rejoins with an empty Raft directory.
    """


class SafetyViolationError(AssertionError):
    """A Raft safety invariant was violated. This is a bug, and the manager must stop."""


class MalformedMessageError(Exception):
    """A peer sent data that is not a valid Raft message. Its connection must be closed."""
