"""The replicated state: snapshots of all objects, and the changes that transform them (pure).

Every manager applies the same changes in the same order, so all code here must be deterministic.
"""
