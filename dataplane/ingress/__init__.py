"""The HTTPS proxy: terminates TLS or routes it by SNI, and load-balances across replicas.

The proxy is a sidecar on each node (see `dataplane.sidecar`). The daemon opens the listening
sockets and passes them to it, together with the routes and certificates. It also relays published
TCP and UDP ports for IPv6 clients, and for all clients of a rootless node. Under load, it
adds worker processes (see `workers`).

    control: daemon's controller ── client ──► Unix socket ──► process ── proxy
    data:    client ──► acceptor ──► connector ──► relay ──► replica

Invariants: each client connection has its own connection to a replica. Certificates and keys are
kept only in memory.

Modules:
    acceptor: Accepts client connections, selects their route by SNI, and performs the TLS
        handshake.
    client: The daemon's connection to the HTTPS proxy.
    client_hello: Extracts the server name and the ALPN protocols from a TLS ClientHello (pure).
    connections: The proxy's table of client and replica connections, with their epoll set and
        timeouts.
    connector: Connects clients to replicas, and fails over to the next on errors.
    controller: Keeps the node's HTTPS proxy process running, with the installed code and up-to-date
        routes.
    datagrams: Relays UDP datagrams between clients and replicas, for IPv6 clients and on rootless
        nodes.
    deadlines: Inactivity deadlines of established connections, as listed in `docs/guides/https.md`.
    handover: Hands a client's decrypted connection to HAProxy (see `dataplane.haproxy`).
    http1: Adds forwarding headers to HTTP/1.1 requests and validates their framing (pure).
    http2: Rejects request trailers on an HTTP/2 connection, by reading only its frame headers
        (pure).
    listening: Opens the proxy's listening sockets. This runs in the daemon, which may bind any
        port.
    messages: JSON requests and replies between the daemon and the HTTPS proxy (pure).
    packet_info: Finds the local address that a datagram was sent to, so that the reply can come
        from it.
    process: Main loop of each process of the HTTPS proxy: serves clients and the daemon's requests.
    proxy: The proxy's core: owns the listening sockets and dispatches events to each stage.
    proxy_protocol: Reads and writes PROXY protocol headers, which carry a client's original address
        (pure).
    relay: Copies data in both directions between a client and its replica.
    responses: HTTP responses that the proxy generates itself: errors, redirects and ACME challenges
        (pure).
    routes: The proxy's configuration: ports, routes, backends, credentials and processes (pure).
    scheduler: Shares a process's only thread equally among client addresses.
    shares: Tracks how much of a limited resource, such as connections, each client IP address uses
        (pure).
    table: Looks up routes by hostname and selects a replica for each connection (pure).
    tls: Server-side TLS on a non-blocking socket, with a bound on the work of each call.
    tls_contexts: Creates and caches the `SSLContext` of each credential on first use.
    tls_tickets: Makes a TLS session ticket of one process valid in the others.
    transparent: Binds outgoing sockets to the client's IP address with IP_TRANSPARENT (see ip(7)).
    workers: Worker processes, with which the HTTPS proxy uses several CPU cores.
"""
