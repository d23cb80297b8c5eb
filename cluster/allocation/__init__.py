"""Signed endpoint records, which authorize a node to publish its tasks in gossip (pure).

For each gossip scope of a task, a manager builds a record with the task's addresses, names and
ports. It signs the record with the cluster's allocation key, for the one node that runs the task,
and sends both in that node's assignment. The node adds only the task's phase. All other nodes
verify the signature before they use the record.

Modules:
    build: Builds the endpoint records that a node may publish for a task, one per gossip scope
        (pure).
    issue: Signs the endpoint records of tasks on a manager, and caches the results (pure).
    records: Encodes and decodes the endpoint records that nodes publish in gossip (pure).
    tokens: Allocation tokens: the managers' Ed25519 signatures of endpoint records (pure).
"""
