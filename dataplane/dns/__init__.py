"""The DNS server of every sandbox: names of services and tasks, and everything else upstream.

Modules:
    codec: DNS messages as far as the resolver of a sandbox needs them: one question, A and PTR
        answers.
    forwarder: Asks the upstream resolvers, by turns, from the network namespace of its process.
    listener: The sockets of one sandbox's resolver.
    names: Derives names, and which sandbox sees them, from a plan (pure).
    resolv_conf: Reads the machine's own resolvers from resolv.conf, and follows its changes.
    server: DNS in every sandbox: one listener for each, all of them answering from the same names.
    sidecar: The companion: a small process on each node that holds what tasks need at every moment.
    upstreams: Chooses the upstream resolvers that are worth waiting for (pure).
    zone: The names that one sandbox can resolve: those of its own networks (pure).
"""
