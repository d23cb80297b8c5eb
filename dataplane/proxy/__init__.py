"""The HTTPS proxy: terminates TLS or routes it by SNI, and load-balances across replicas.

The proxy is a sidecar on each node (see `dataplane.sidecar`). The daemon opens the listening
sockets and passes them to it, together with the routes and certificates. It also relays published
TCP and UDP ports for IPv6 clients, and for all clients of a rootless node. Under load, it
adds worker processes (see `workers`).

    control: daemon's controller ── client ──► Unix socket ──► process ── proxy
    data:    client ──► acceptor ──► connector ──► relay ──► replica

Invariants: each client connection has its own connection to a replica. Certificates and keys are
kept only in memory.
"""
