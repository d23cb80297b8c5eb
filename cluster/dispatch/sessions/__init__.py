"""The manager's side of node sessions: assignments out, heartbeats and task statuses in.

Modules:
    feed: Turns the replicated state into the messages that keep each node up to date.
    liveness: Tracks when each node last contacted a manager (pure).
    registration: Keeps a node's object in the replicated state equal to the registration that it
        reports.
    reporter: Sends this manager's liveness reports to the leader, and detects when that keeps
        failing.
    server: Serves node sessions on any manager, whether or not it is the leader.
    statuses: Batches task statuses into Raft proposals: at most 100 per proposal, and ten proposals
        a second.
    write_budget: Limits the rate at which each node adds to the Raft log through this manager.
"""
