"""The DNS sidecar: a small process on each node that keeps DNS working without the daemon.

The daemon starts and configures it, and leaves it running across restarts, upgrades and crashes
(see `dataplane.sidecar`). The daemon opens the DNS sockets inside each task's network namespace and
passes them to the sidecar. The sidecar therefore enters no namespace and needs no privileges.

An upgrade loses no query. The new sidecar receives copies of the old one's sockets and starts
serving them. The old one then stops reading, finishes its in-flight queries and exits. Both run at
the same time for a moment, so each version has its own control socket.

Invariants: the process imports only the standard library, msgspec and a few modules of `dataplane`,
to keep its memory use low on every node. It keeps its log file, `dns.log` in the run directory,
open. `hivewire local kill --tasks` finds the process by that open file.
"""
