"""One manager's copy of the replicated state, and the way to change it.

Modules:
    proposer: Changes -> consensus -> their outcome.
    replica: One manager's copy of the replicated state: the latest snapshot, and waking those who
        watch it.
"""
