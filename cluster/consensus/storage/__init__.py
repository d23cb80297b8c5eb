"""Raft storage: the write-ahead log, snapshots and encryption at rest.

Modules:
    compaction: Log compaction: takes snapshots and discards the log entries that they cover.
    encrypted_files: Files that consist of a header and a single encrypted block.
    encryption: Encryption at rest with AES-256-GCM and a separate key for each file.
    files: The file system operations that Raft storage uses.
    frames: The format of the Raft log file, and the detection of incomplete writes and corruption
        (pure).
    headers: The file header, which holds the file type, format version and encryption salt (pure).
    reserve: Reserves disk space so that Raft can keep writing when the disk is full.
    snapshots: Stores Raft snapshots and transfers them to followers in chunks.
    wal: The write-ahead log (WAL), which persists entries, the term and vote, and the commit index.
"""
