"""Raft consensus between managers: a durable, ordered log of commands applied exactly once.

Other packages use `node` (with `bootstrap`, `config` and `errors`) and `recovery`. PySyncObj
provides the election and replication state machine. It is not safe without changes, so storage,
transport and most safety checks are implemented here (see `raft` and `core`).

The layers, from top to bottom, are `node`; `membership` and `proposals`; `requests`; `driver` and
`network`; `core` with `follower`, `election` and `storage.compaction`; `raft`; and finally the
files, codecs and pure logic.

Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014), cited as "the dissertation".

Modules:
    adapters: Adapters for PySyncObj's journal, serializer, transport and poller interfaces.
    append_check: The AppendEntries consistency check against a follower's log (pure).
    apply: Applies one log entry, during normal operation or disaster recovery (pure).
    bootstrap: Creates and loads a manager's Raft storage.
    config: Raft settings and the reasons for their defaults (pure).
    core: The Raft core of one manager, which combines the PySyncObj engine with the parts it lacks.
    deadlines: Timeouts that share one event loop timer.
    driver: Runs the Raft state machine (`RaftCore`) on the asyncio event loop.
    election: Leader election: PreVote, voting and leadership transfer.
    errors: Consensus errors that are not caused by a request (pure).
    follower: The follower side of Raft log replication and snapshot installation.
    interfaces: Interfaces that the Raft core depends on, and the results it reports to callers.
    members: Log entry encodings, and the Raft membership derived from them (pure).
    membership: The leader's handling of membership changes and leadership transfer requests.
    messages: Raft protocol messages and their wire format (pure).
    network: TLS connections between managers.
    node: `RaftNode`, the public interface to consensus on one manager.
    proposals: Submits commands to the Raft leader in such a way that a retry never applies one
        twice.
    raft: The PySyncObj wrapper, which overrides the library's unsafe behavior.
    reads: Linearizable reads with the ReadIndex protocol (pure).
    recovery: Recovers from a loss of quorum by creating a single-manager cluster from one manager's
        data.
    requests: Forwards requests to the leader, and serves requests forwarded by other managers.
    sessions: Client sessions, which deduplicate retried commands in the replicated state machine.
    storage: Raft storage: the write-ahead log, snapshots and encryption at rest.
    voters: Tracks which managers vote in Raft, and which ones this manager connects to (pure).
"""
