"""Applies each of this manager's commands exactly once, however often it has to be sent.

Invariant: a sequence number is used for one command only, and counts as waited for until its
proposer has the answer or has given up.
"""

from __future__ import annotations

import asyncio

from cluster.consensus.config import COMMAND_BYTES_MAX, PROPOSALS_MAX
from cluster.consensus.errors import SafetyViolationError
from cluster.consensus.members import OPEN_SESSION, CommandEntry, encode_command
from cluster.consensus.messages import RequestKind, ResponseStatus
from cluster.consensus.requests import LeaderResponse, RequestForwarder
from cluster.consensus.sessions import ApplyStatus
from cluster.model.errors import InvalidArgumentError, UnavailableError

_WINDOW = 8 * PROPOSALS_MAX
"""How far the newest proposal may run ahead of the oldest that waits: bounds a session's table."""


class Proposer:
    """One life of a manager as a proposer."""

    def __init__(self, forwarder: RequestForwarder) -> None:
        self._forwarder = forwarder
        self._freed = asyncio.Event()
        """Set when a proposal ends."""
        self._opening = asyncio.Lock()
        self._session = 0
        """Its name; 0 if none is open."""
        self._sequence = 0
        self._waiting: dict[int, None] = {}
        """Sequence numbers, oldest first."""

    async def propose(self, command: bytes) -> tuple[int, bytes]:
        """Return the index by which `command` was applied, and its answer.

        Raises:
            Invalid: it is too large, or the state machine failed on it.
            Unavailable: whether it was applied is not known.
        """
        if len(command) > COMMAND_BYTES_MAX:
            raise InvalidArgumentError(
                f"the command has {len(command)} bytes; at most {COMMAND_BYTES_MAX} are allowed"
            )
        while len(self._waiting) >= PROPOSALS_MAX:
            self._freed.clear()
            await self._freed.wait()
        self._sequence += 1
        sequence = self._sequence
        self._waiting[sequence] = None
        try:
            return await self._send(sequence, command)
        finally:
            del self._waiting[sequence]
            self._freed.set()

    async def _send(self, sequence: int, command: bytes) -> tuple[int, bytes]:
        while True:
            session = self._session or await self._open_session()
            lowest = next(iter(self._waiting))
            if sequence - lowest > _WINDOW:
                raise UnavailableError("an older proposal has been waiting too long: retry later")
            entry = encode_command(CommandEntry(session, sequence, lowest, command))
            result = await self._forwarder.call(RequestKind.APPEND, entry)
            status, response = _read(result)
            match status:
                case ApplyStatus.APPLIED:
                    return result.response.index, response
                case ApplyStatus.FAILED:
                    raise InvalidArgumentError(f"the command failed: {response.decode()}")
                case ApplyStatus.STALE:
                    raise SafetyViolationError(
                        f"proposal {sequence} is stale while it is waited for"
                    )
                case ApplyStatus.EXPIRED:
                    if self._session == session:
                        self._session = 0
                    if result.attempts > 1:  # an earlier copy may have been applied
                        raise UnavailableError("the session expired: the outcome is unknown")

    async def _open_session(self) -> int:
        async with self._opening:
            if not self._session:
                result = await self._forwarder.call(RequestKind.APPEND, OPEN_SESSION)
                self._session = result.response.index
            return self._session


def _read(result: LeaderResponse) -> tuple[ApplyStatus, bytes]:
    response = result.response
    if response.status is not ResponseStatus.DONE or not response.payload:
        raise InvalidArgumentError(
            f"the leader refused: {response.payload.decode(errors='replace')}"
        )
    return ApplyStatus(response.payload[0]), response.payload[1:]
