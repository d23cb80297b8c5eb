"""The edge: ends TLS for published services, or passes it on by name, and picks a replica in turn.

A small process on each node. The daemon opens the ports and hands them over, with routes and
certificates. The edge goes on when the daemon ends, and the next daemon finds it by its socket.

    daemon: client ──► unix socket ──► process ── proxy
    a web client ──► admission ──► connector ──► relay ──► a replica

Invariants: a client's connection has a replica's connection to itself; certificates and keys are in
memory only. Pure are `answers`, `rewriter`, `hello`, `messages`, `proxy_protocol`, `routes`, `shares`,
`table`.

Modules:
    acceptor: Admits clients: reads what they ask for, then ends TLS with the right certificate.
    client: The daemon's connection to the HTTPS proxy.
    client_hello: What a TLS ClientHello asks for, read without answering it (pure).
    connections: The sockets of clients and replicas: one epoll set, and one time limit for each.
    connector: Connects clients to replicas: to the next in turn, and past those that do not accept.
    controller: Keeps the node's HTTPS proxy running, on the current code and with the current
        routes.
    datagrams: Passes datagrams between clients and replicas, where the kernel cannot: on a node
        without root.
    deadlines: Inactivity deadlines of established connections, as listed in `docs/guides/https.md`.
    http1: Tells a replica who asks, and that it was by https: edits heads of HTTP/1.1 requests
        (pure).
    messages: What the daemon and its edge say to each other: JSON documents (pure).
    process: The edge itself: serves clients, and does what a daemon asks.
    proxy: The edge's sockets: one epoll set of its own, which is one descriptor in the loop of its
        process.
    proxy_protocol: The PROXY protocol: a header before all else names both ends of a client's
        connection (pure).
    relay: Passes on what a client and its replica send each other.
    responses: Answers that the edge gives by itself to HTTP clients (pure).
    routes: What the edge of a node serves: ports, names, replicas (pure).
    scheduler: Shares the proxy's only thread equally among client addresses.
    shares: Tracks which client holds how much of a limited resource (pure).
    table: Which route serves a name, and which replica is next (pure).
    tls: Server-side TLS on a non-blocking socket, with a bound on the work of each call.
    tls_contexts: What ends TLS for a credential, made when a client first needs it.
    transparent: Sockets that speak to replicas from their clients' addresses (linux/in.h,
        IP_TRANSPARENT).
"""
