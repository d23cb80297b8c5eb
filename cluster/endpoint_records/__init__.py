"""Signed endpoint records, which authorize a node to publish its tasks in gossip (pure).

A manager builds a record with a task's addresses, names and ports: one for each of the task's
networks, and one for its published ports. It signs the record for the one node that runs the task,
and sends the record and the signature to that node. The node adds only whether the task is
starting, serving or draining, and gossips the result. All other nodes verify the signature before
they use the record.
"""
