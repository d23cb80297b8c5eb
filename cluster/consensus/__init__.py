"""Raft consensus between managers: a durable, ordered log of commands applied exactly once.

Other packages use `node` (with `bootstrap`, `config` and `errors`) and `recovery`. PySyncObj
provides the election and replication state machine. It is not safe without changes, so storage,
transport and most safety checks are implemented here (see `raft` and `core`).

The layers, from top to bottom, are `node`; `membership` and `proposals`; `requests`; `driver` and
`network`; `core` with `follower`, `election` and `storage.compaction`; `raft`; and finally the
files, codecs and pure logic.

Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014), cited as "the dissertation".
"""
