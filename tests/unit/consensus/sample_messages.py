"""Examples of Raft's messages, which are also the fuzzer's seeds."""

from __future__ import annotations

from cluster.consensus.members import Member
from cluster.consensus.messages import (
    AppendEntries,
    AppendReply,
    ForwardedRequest,
    ForwardedResponse,
    Hello,
    LeaderHint,
    Message,
    NewerTerm,
    PreVoteGranted,
    PreVoteRequest,
    ReadProbe,
    ReadProbeReply,
    RefusalReason,
    Refused,
    RequestKind,
    ResponseStatus,
    SnapshotChunk,
    SnapshotPending,
    TimeoutNow,
    VoteGranted,
    VoteRequest,
    Welcome,
)

EXAMPLES: tuple[Message, ...] = (
    Hello(1, "n0", "d", "host", 2377, (1, 2)),
    Welcome("d"),
    Refused(RefusalReason.REMOVED),
    AppendEntries(3, 2, 1, 1, ((b"\x00x", 2, 1), (b"\x01", 3, 3))),
    SnapshotChunk(3, 10, 2, 4, 9, b"abcde"),
    SnapshotPending(3),
    AppendReply(3, 4, reset=True, success=False),
    VoteRequest(3, 4, 2, is_transfer=True),
    VoteGranted(3),
    PreVoteRequest(3, 4, 9, 2),
    PreVoteGranted(3, 4),
    NewerTerm(3),
    TimeoutNow(3),
    LeaderHint(3, Member("n1", "host", 2377, "d")),
    ReadProbe(3, 1),
    ReadProbeReply(3, 1),
    ForwardedRequest(7, RequestKind.APPEND, b"x"),
    ForwardedResponse(7, ResponseStatus.DONE, 12, b"y"),
)
