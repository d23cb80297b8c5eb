"""Raft storage: the write-ahead log, snapshots and encryption at rest."""
