"""Agreement between managers: commands applied in one order, exactly once, and never lost.

The rest of the cluster uses `node` (with `bootstrap`, `config` and `errors`) and `recovery`.
PySyncObj is the Raft engine; it is not safe as it comes, and what makes it so is most of this
package (see `raft` and `core`). In it, above to below: `node`; `membership` and `proposals` on
`requests`; `driver` and `transport`; `core` and its parts (`follower`, `election`, `compaction`);
`raft`; and the rest: files, codecs and decisions.

Modules:
    adapters: Adapts our log, codec and transport to PySyncObj's journal, serializer and poller.
    append_check: Checks an AppendEntries message against a follower's log (pure).
    apply: Applies one entry of the log, whoever asks for it: a running manager, or a recovery
        (pure).
    bootstrap: Writes the first files of a manager.
    config: Tunables of consensus, with the reason for each default (pure).
    core: One manager's Raft: PySyncObj's engine, and everything it lacks.
    deadlines: Time limits that share one timer.
    driver: Runs the core on the event loop: ticks on input, or at its next deadline.
    election: One manager's part in elections: pre-vote, votes, and handing over.
    errors: Errors of consensus, split by who must act (pure).
    follower: A follower's side of replication: takes entries and snapshots from the leader, and
        replies.
    interfaces: The core's interfaces: what it needs from around it, and what callers get back.
    members: Derives the members of the cluster from the entries of the log (pure).
    membership: Changes voters and hands over leadership: the leader's part that needs more than the
        core.
    messages: Messages between managers, and their wire form (pure).
    network: TLS connections between managers.
    node: Consensus as the rest of the cluster sees it: one manager's `RaftNode`.
    proposals: Applies each of this manager's commands exactly once, however often it has to be
        sent.
    raft: The only door to PySyncObj: its engine with the faults overridden.
    reads: Linearizable reads without writing: ReadIndex (pure; Ongaro 6.4).
    recovery: Begins a group of managers anew from what one of them has, when the others are lost.
    requests: Forwards requests to the leader, and answers those that other managers forward.
    sessions: Detects repeated commands: a replicated table of the last command of each proposer.
    storage: Raft storage: the write-ahead log, snapshots and encryption at rest.
    voters: Reads voters and learners from one manager's log (pure).
"""
