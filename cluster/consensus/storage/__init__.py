"""Raft storage: the write-ahead log, snapshots and encryption at rest.

Modules:
    compaction: Decides when to take a snapshot, and how much of the log to keep after it.
    encrypted_files: Files that are sealed as a whole: a header, and all of the content under one
        salt.
    encryption: Encryption at rest: AES-256-GCM under a key of each file's own.
    files: The directory that consensus keeps, as the few operations that it needs.
    frames: The log's file format: numbered, checksummed frames, and telling a torn end from damage
        (pure).
    headers: The first bytes of a file: what it is, the version of its format, and its salt (pure).
    reserve: Reserves disk space for the Raft log and snapshots, so that a full disk does not stop
        them.
    snapshots: Stores snapshots, and sends them to followers in pieces.
    wal: The write-ahead log: entries, term and vote, and the commit index, durable before they
        count.
"""
