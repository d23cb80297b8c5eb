"""The manager's side of node sessions: assignments out, heartbeats and task statuses in.

Modules:
    feed: Turns the replicated state into the messages that keep each node up to date.
    liveness: Records when each node was last heard, and by which manager (pure).
    registration: Keeps a node's object in the replicated state equal to the registration that it
        reports.
    reporter: Sends this manager's liveness reports to the leader, and detects when that keeps
        failing.
    server: The managers' side of sessions, on any manager, leading or not.
    statuses: Batches task statuses into few proposals: at most 100 in one, at most ten a second.
    write_budget: Limits the rate at which each node adds to the Raft log through this manager.
"""
