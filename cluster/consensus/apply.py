"""Applies one entry of the log, whoever asks for it: a running manager, or a recovery (pure)."""

from __future__ import annotations

from cluster.consensus.errors import SafetyViolationError
from cluster.consensus.members import EntryKind, decode_change, decode_command
from cluster.consensus.sessions import ApplyResult, ApplyStatus, Sessions
from cluster.consensus.voters import Voters


def apply_entry(index: int, content: bytes, sessions: Sessions, voters: Voters) -> ApplyResult:
    """Apply a committed entry and return its outcome."""
    match content[0]:
        case EntryKind.COMMAND:
            return sessions.apply(index, decode_command(content))
        case EntryKind.OPEN_SESSION:
            return sessions.open(index)
        case EntryKind.MEMBERSHIP | EntryKind.MOVE:
            voters.commit(decode_change(content))
        case EntryKind.NO_OP:
            pass
        case other:
            raise SafetyViolationError(f"entry {index} is of unknown kind {other}: older version?")
    return ApplyResult(ApplyStatus.APPLIED, b"")
