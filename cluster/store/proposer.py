"""Submits transactions to the consensus layer and returns their results.

A transaction is a list of changes (`cluster.state.changes`). Raft (`cluster.consensus`) replicates
it as opaque bytes, and every manager applies it to its own copy of the state
(`cluster.state.apply`). If one change is rejected, none takes effect.

Control loops and sessions use this directly. Requests go through `cluster.store.committer`.
"""

from collections.abc import Sequence
from typing import Protocol

from cluster.model.errors import InvalidArgumentError
from cluster.model.protocol_level import check_features
from cluster.state.changes import Change, ExpectSpecs
from cluster.state.codec import encode_changes
from cluster.state.premises import writes_specs
from cluster.store.replica import Replica, read_outcome
from cluster.store.turns import yield_turn

COMMAND_BYTES_MAX = 1280 * 1024
"""Maximum size of an encoded transaction that Raft accepts (see `consensus.config`)."""


class Consensus(Protocol):
    """The interface through which any manager appends commands to the replicated log."""

    async def propose(self, command: bytes) -> bytes:
        """Replicate a command, apply it exactly once, and return its encoded result.

        The call returns once the command is committed and applied on this manager or on the leader.

        Raises:
            UnavailableError: If the result is not known before the timeout.
        """
        ...


class Proposer:
    """Submits transactions that modify the replicated state."""

    def __init__(self, consensus: Consensus, replica: Replica) -> None:
        self._consensus = consensus
        self._replica = replica

    async def propose(self, changes: Sequence[Change]) -> int:
        """Commit `changes` as one transaction and return its Raft index.

        Raises:
            UnavailableError: If it is unknown whether the transaction was committed.
            ClusterError: If the transaction is rejected, is too large, or uses a feature that
                some node lacks. Nothing was changed.
        """
        # A request with `ExpectSpecs` has already waited for its turn.
        if any(map(writes_specs, changes)) and not isinstance(changes[0], ExpectSpecs):
            await yield_turn(self._replica, self.propose)
        # `_replica` is this manager's copy of the state, and may be outdated. That can only reject
        # too much, because the protocol level never decreases.
        command = checked_command(changes, self._replica.level)
        return read_outcome(await self._consensus.propose(command))


def checked_command(changes: Sequence[Change], level: int) -> bytes:
    """Encode a transaction for the Raft log of a cluster that has the given protocol level.

    Raises:
        ClusterError: If it is too large, or uses a feature that some node lacks.
    """
    check_features(changes, level)
    command = encode_changes(changes)
    if len(command) > COMMAND_BYTES_MAX:
        raise InvalidArgumentError(
            f"request too large: it needs {len(command)} bytes in the Raft log, but at "
            f"most {COMMAND_BYTES_MAX} are allowed. Use fewer or shorter labels, variables and "
            "ports, and put large values into a config"
        )
    return command
