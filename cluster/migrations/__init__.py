"""Opens the data of every release since 0.4.0 (pure).

Nothing here expires: a data root, a Raft log or a backup can skip any number of releases. Code that
only talks to running nodes of the previous release is marked in place instead.

Source: `docs/development/formats.md`.
"""
