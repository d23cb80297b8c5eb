"""A manager's local copy of the replicated state, and the interface for changing it.

Modules:
    proposer: Submits transactions to the consensus layer and returns their results.
    replica: A manager's local copy of the replicated state, with change notifications.
"""
