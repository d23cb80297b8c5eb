"""Cluster orchestration: decides which tasks run, on which nodes, and with which addresses.

This package owns the domain model and connects the other two top-level packages. It configures
`dataplane` from the replicated store and from `gossip`, which do not depend on each other.
"""
