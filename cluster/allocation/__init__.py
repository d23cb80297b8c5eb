"""Signed endpoint records: what the managers allow a node to publish of each task (pure).

A manager composes the record of a task in every scope (addresses, names, ports), signs it with the
cluster's allocation key for the one node that runs the task, and sends both with the node's
assignment. The node adds nothing but the phase; every other node checks the token before it
believes anything.

Modules:
    build: Composes the records that a node may publish of one task, one for each scope (pure).
    issue: Signs a task's records on the managers, once for as long as nothing changes (pure).
    records: Encodes and decodes endpoint records, as nodes publish them in gossip (pure).
    tokens: Allocation tokens: Ed25519 signatures of the managers (pure).
"""
