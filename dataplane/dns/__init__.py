"""The embedded DNS server: resolves service and task names, and forwards all other queries.

Modules:
    codec: Parses DNS queries with one question, and encodes A, AAAA or PTR records (pure).
    dhcp: The DHCP server that configures virtual machines. It runs in the DNS sidecar, which is
        confined.
    forwarder: Forwards DNS queries to the upstream resolvers from the process's own network
        namespace.
    listener: Serves DNS on the UDP and the TCP socket of one sandbox.
    names: Builds the DNS records of a node's networks, and lists each task's networks (pure).
    resolv_conf: Reads the host's DNS resolvers from resolv.conf and detects changes to the file.
    server: The DNS server of a node: one listener per sandbox, all answering from the same records.
    sidecar: The DNS sidecar: a small process on each node that keeps DNS working without the
        daemon.
    upstreams: Tracks which upstream DNS resolvers are down, and orders them for each query (pure).
    zone: Resolves the names that one sandbox can see, which are those of its own networks (pure).
"""
