"""The companion: a small process on each node that holds what tasks need at every moment.

The daemon starts it, tells it what to do and leaves it running when it ends itself, be it for an
upgrade or by kill -9; the next daemon finds it by its socket. It answers DNS in every sandbox. It
enters no namespace and needs no privilege: sockets come from the daemon, opened.

    daemon: keeper ── client ──► unix socket, one per version ──► process: dns.server

A companion of another version is replaced without losing a question: the new one gets copies of its
sockets and serves them too, then the old one stops reading, answers what is under way and ends.

Invariants: what the process imports is small (the standard library and `dataplane.dns`), for it is
paid for on each node; it holds nothing of the daemon's but its log, `companion.log` in the run
directory, by which `hivewire local kill --tasks` finds it.

Modules:
    client: The daemon's connection to a DNS sidecar.
    controller: Keeps the node's DNS sidecar running, on the current code and with the current
        records.
    messages: Requests of a daemon to its companion, and the answers: JSON, one packet each (pure).
    process: Main loop of the DNS sidecar: serves queries and the daemon's requests.
"""
