"""The DNS sidecar: a small process on each node that keeps DNS working without the daemon.

The daemon starts and configures it, and leaves it running across restarts, upgrades and crashes
(see `dataplane.sidecar`). It answers queries for every sandbox on sockets that the daemon has
opened, so it enters no namespace and needs no privileges.

An upgrade loses no query. The new sidecar receives copies of the old one's sockets and starts
serving them. The old one then stops reading, finishes its in-flight queries and exits. Each version
therefore has its own control socket.

Invariants: the process imports only the standard library and a few modules of `dataplane`, because
it runs on every node. It keeps `companion.log` in the run directory open, which is how `hivewire
local kill --tasks` finds it.

Modules:
    client: The daemon's connection to a DNS sidecar.
    controller: Keeps the node's DNS sidecar running, on the current code and with the current
        records.
    messages: JSON requests and replies between the daemon and the DNS sidecar (pure).
    process: Main loop of the DNS sidecar: serves queries and the daemon's requests.
"""
