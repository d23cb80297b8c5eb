"""Commits the changes of a request only if the checks that permitted them still hold.

A request is a function from the cluster state to its changes. The committer calls it, and proposes
the changes with the premise that the specs are still the ones that it saw (`ExpectSpecs`). If the
transaction is rejected, the committer calls the function again with the newer state.

Invariants:
- Concurrent requests have the results that they would have in some order, on whichever managers
  they arrive. That includes their errors.
- A manager has one transaction in flight, so its own requests never conflict. Those that arrive
  meanwhile share the next one (`request_batch`).
- A manager that keeps losing to other writers gets a turn (`turns`).

Source: `docs/design/control-plane.md`.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from cluster.model.errors import ClusterError, UnavailableError
from cluster.model.ids import NodeId
from cluster.state.changes import Change, SetTurn
from cluster.state.snapshot import Snapshot
from cluster.store.replica import Replica
from cluster.store.request_batch import RequestBatch
from cluster.store.turns import Propose, yield_turn

BATCH_REQUESTS_MAX = 128
"""Limit on the requests of one transaction. Their checks block the event loop."""
ATTEMPTS_MAX = 100
"""Limit on the attempts of one batch. An attempt fails only if another write came first."""
ATTEMPTS_WITHOUT_TURN = 2
"""The attempts after which a manager asks for a turn, which costs one more Raft commit."""
FENCE = ContextVar[tuple[Change, ...]]("fence", default=())
"""Changes that precede those of the current API request, and that may reject them.

`cluster.api.http.fencing` sets them, so that a client cannot write after losing its stack lock or
its certificate.
"""

type Decision[T] = tuple[Sequence[Change], T]
"""The changes that a request makes, and the result for its caller."""


class Transact(Protocol):
    """The type of `Committer.transact`."""

    async def __call__[T](self, decide: Callable[[Snapshot], Decision[T]], /) -> T:
        """Commit the changes of `decide`, and return its result."""
        ...


@dataclass(frozen=True, slots=True)
class _Request:
    decide: Callable[[Snapshot], Decision[Any]]
    fence: tuple[Change, ...]
    outcome: asyncio.Future[Any]
    """Done once the caller has its result or error, or has been canceled."""

    def succeed(self, result: object) -> None:
        if not self.outcome.done():
            self.outcome.set_result(result)

    def fail(self, error: Exception) -> None:
        if not self.outcome.done():
            self.outcome.set_exception(error)


class Committer:
    """Decides and commits the requests that arrive at one manager."""

    def __init__(self, manager: NodeId, replica: Replica, propose: Propose) -> None:
        self._manager = manager
        self._replica = replica
        self._propose = propose
        self._queue: list[_Request] = []
        """Requests without an outcome, oldest first. The servers' connection limits bound it."""
        self._has_requests = asyncio.Event()
        self._is_stopped = False

    async def transact[T](self, decide: Callable[[Snapshot], Decision[T]]) -> T:
        """Commit the changes that `decide` returns for the latest state, and return its result.

        This has no read barrier. A caller passes one first, unless an outdated state may refuse it.

        Args:
            decide: Runs all checks of a request, and raises ClusterError to refuse it. It may be
                called several times, so it must have no side effects. Its state can include other
                requests that are not committed yet: the result must not contain object versions.

        Raises:
            UnavailableError: If the commit was not confirmed. It may still have taken effect.
            ClusterError: If `decide` or `state.apply` refused the request. Nothing was changed.
        """
        if self._is_stopped:
            raise UnavailableError("this manager is stopping; nothing was changed")
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._queue.append(_Request(decide, FENCE.get(), outcome))
        self._has_requests.set()
        return await outcome

    async def run(self) -> None:
        """Commit requests until canceled."""
        try:
            while True:
                await self._has_requests.wait()
                await self._commit_next()
                self._queue = [it for it in self._queue if not it.outcome.done()]
                if not self._queue:
                    self._has_requests.clear()
        finally:
            self._is_stopped = True
            for request in self._queue:
                request.fail(UnavailableError("this manager has stopped; the outcome is unknown"))

    async def _commit_next(self) -> None:
        """Give an outcome to at least the oldest request."""
        requests: list[_Request] = []
        try:
            for attempt in range(ATTEMPTS_MAX):
                await self._wait_for_turn(is_losing=attempt >= ATTEMPTS_WITHOUT_TURN)
                # A retry takes no newer requests. A worker could otherwise keep the batch from
                # committing, with changes that its own status reports invalidate.
                requests = requests or self._queue[:BATCH_REQUESTS_MAX]
                if await self._attempt(requests):
                    return
            raise UnavailableError("failed to commit: too many simultaneous changes; try again")
        except ClusterError as error:
            for request in requests or self._queue:
                request.fail(error)

    async def _wait_for_turn(self, *, is_losing: bool) -> None:
        """Return once no other manager is ahead of this one in `Snapshot.turns`."""
        snapshot = self._replica.snapshot()
        needs_turn = is_losing or bool(snapshot.turns)
        if not needs_turn:
            return
        if self._manager not in snapshot.turns:
            await self._propose([SetTurn(self._manager, is_waiting=True)])
        while self._manager in self._replica.snapshot().turns[1:]:
            await yield_turn(self._replica, self._propose)

    async def _attempt(self, requests: Sequence[_Request]) -> bool:
        """Decide and propose one batch, and return False if another write came first."""
        base = self._replica.snapshot()
        batch = RequestBatch(base)
        # A refusal waits for the commit too, because it may rest on an earlier request's changes.
        replies = _decide(requests, batch)
        transaction = batch.transaction()
        if self._manager in base.turns:
            transaction.append(SetTurn(self._manager, is_waiting=False))
        try:
            if transaction:
                await self._propose(transaction)
        except UnavailableError:
            raise  # a repetition could apply the changes twice
        except ClusterError:
            if self._replica.snapshot().index == base.index:
                raise  # the same state would give the same rejection
            return False
        for reply in replies:
            reply()
        return True


def _decide(requests: Sequence[_Request], batch: RequestBatch) -> list[Callable[[], None]]:
    """Add requests to a batch until one must wait, and return the calls that give their outcome."""
    replies: list[Callable[[], None]] = []
    for request in requests:
        if request.outcome.done():
            continue
        try:
            changes, result = request.decide(batch.state)
            if changes and not batch.add([*request.fence, *changes]):
                break
        except Exception as error:  # noqa: BLE001  (its caller gets it, and the others go on)
            replies.append(partial(request.fail, error))
        else:
            replies.append(partial(request.succeed, result))
    return replies
