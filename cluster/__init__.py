"""Cluster orchestration: decides which tasks run, on which nodes, and with which addresses.

This package owns the domain model and connects the other two top-level packages. It configures
`dataplane` from the replicated store and from `gossip`, which do not depend on each other.

Modules:
    acme: An ACME client (RFC 8555) that obtains certificates for HTTPS hostnames.
    agent: The worker side of a node: runs its tasks, publishes their endpoints, and plans its data
        plane.
    aio: Utilities for asyncio: task groups, server connections and the reconcile loop.
    allocation: Signed endpoint records, which authorize a node to publish its tasks in gossip
        (pure).
    api: The subset of the Docker Engine API that the Docker and hivewire clients use.
    ca: The cluster's certificate authority (CA), join tokens and TLS contexts.
    cli: The `hivewire` command: Docker-style commands that call the Engine API, and the daemon.
    client: Client for the Docker Engine API, used by the CLI and by local clusters.
    compose: Translates Compose files into Engine API requests, like the client side of `docker
        stack deploy`.
    consensus: Raft consensus between managers: a durable, ordered log of commands applied exactly
        once.
    control: The managers' control loops, as pure functions that the leader runs (pure).
    dispatch: The control port (2377): joins, certificate renewal, and sessions between nodes and
        managers.
    images: The node's image store: pulls, unpacks and garbage-collects container images.
    linux: Linux system calls, and safe handling of untrusted files and directory trees.
    local: Runs a multi-node cluster on one host, with each daemon in its own network namespace.
    migration: Converts a Docker Swarm's objects into files that recreate them, for `hivewire
        import`.
    model: Immutable values that describe the objects of a cluster, named as in SwarmKit (pure).
    node: The daemon's top-level package, which creates and connects all components of a node.
    plugins: Network plugins that attach the containers of other runtimes, such as podman and
        containerd.
    runtime: Runs tasks as containers or host processes, in a network namespace that the caller
        provides.
    state: The replicated state: snapshots of all objects, and the changes that transform them
        (pure).
    store: A manager's local copy of the replicated state, and the interface for changing it.
    volumes: The volumes of one node, and the preparation of its tasks' mounts.
"""
