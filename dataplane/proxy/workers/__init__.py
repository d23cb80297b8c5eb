"""Worker processes, with which the HTTPS proxy uses several CPU cores.

The main process owns the listening sockets and relays UDP. It accepts every TCP connection, and
serves it itself or passes it to a worker, in turn. A worker runs the same code with the same
privileges. The daemon starts workers, because a confined process cannot, and sends them the same
configuration as the main process.

    daemon (launcher) ── control sockets ──► main process (pool) ── link ──► worker (member)

Invariants: exactly one process reads from a client's socket. A worker gets no connection before it
has the current configuration, and none after the main process has stopped listening.
"""
