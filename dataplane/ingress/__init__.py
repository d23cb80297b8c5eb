"""The edge: ends TLS for published services, or passes it on by name, and picks a replica in turn.

A small process on each node. The daemon opens the ports and hands them over, with routes and
certificates. The edge goes on when the daemon ends, and the next daemon finds it by its socket.

    daemon: client ──► unix socket ──► process ── proxy
    a web client ──► admission ──► connector ──► relay ──► a replica

Invariants: a client's connection has a replica's connection to itself; certificates and keys are in
memory only. Pure are `answers`, `heads`, `hello`, `messages`, `proxy_protocol`, `routes`, `shares`,
`table`.

Modules:
    admission: from a new connection to the end of its TLS handshake
    answers: what the edge tells HTTP clients by itself
    client: the daemon's side
    connector: finds a replica that accepts
    contexts: TLS with the certificates of each name
    datagrams: UDP ports, on nodes without root
    deadlines: inactivity limits of established connections
    heads: tells replicas the client's address, in each request
    hello: reads which name a client asks for
    keeper: starts, feeds and ends the edge, for the daemon
    messages: what the daemon and its edge say to each other
    process: the edge itself
    proxy: all its sockets
    proxy_protocol: who a balancer speaks for, and what replicas learn of clients
    relay: passes on what clients and replicas send
    routes: what each port serves, and the certificates for it
    scheduler: shares CPU time among client addresses
    shares: selects the connection to evict when a limit is reached
    sides: one epoll set, and time limits
    table: which route serves a name, and which replica is next
    tls: encrypts and decrypts, with bounded work per call
    transparent: sockets with their clients' addresses
"""
