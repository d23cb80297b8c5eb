"""Combines the requests that wait on one manager into one transaction.

Each request is decided against the state that the earlier ones would leave. The transaction
therefore has the effect of all requests in their order, and costs one Raft commit.

Source: `docs/design/control-plane.md`.
"""

from collections.abc import Sequence

from cluster.state import changes as c
from cluster.state.apply import apply
from cluster.state.snapshot import Snapshot
from cluster.store.proposer import COMMAND_BYTES_MAX, checked_command

BATCH_BYTES_MAX = COMMAND_BYTES_MAX // 2
"""The size up to which further requests join the first one."""
_PENDING_INDEX = 0x7E57_AB1E_0FC0_FFEE
"""Stands for the transaction's Raft index, which is unknown until it commits.

It is the version of each object that the batch has changed, and is never stored.
"""
_ENCODED_PENDING_INDEX = _PENDING_INDEX.to_bytes(8)


class RequestBatch:
    """The changes of several requests, and the state that they would produce."""

    def __init__(self, base: Snapshot) -> None:
        self.state = base
        """The state against which to decide the next request."""
        self._base = base
        self._changes: list[c.Change] = []
        self._size_bytes = 0

    def add(self, changes: Sequence[c.Change]) -> bool:
        """Add the changes of one request, or return False if they must wait for the next batch.

        Raises:
            ClusterError: If `state` rejects them, they are too large, or they use a feature that
                some node lacks. The batch is then unmodified.
        """
        command = checked_command(changes, self.state.level)
        is_too_large = self._size_bytes + len(command) > BATCH_BYTES_MAX
        # An expected version or a task's spec version can be a copy of the placeholder. User data
        # that merely looks like it only delays its own request.
        needs_real_index = _ENCODED_PENDING_INDEX in command
        if self._changes and (is_too_large or needs_real_index):
            return False
        self.state = apply(self.state, changes, _PENDING_INDEX)
        self._changes += changes
        self._size_bytes += len(command)
        return True

    def transaction(self) -> list[c.Change]:
        """Return all changes with their premise, or nothing if no request has changes."""
        if not self._changes:
            return []
        return [c.ExpectSpecs(self._base.specs_version), *self._changes]
