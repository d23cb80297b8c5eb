"""Cluster orchestration: decides which tasks run, on which nodes, and with which addresses.

This package owns the domain model and connects the other two top-level packages. It configures
`dataplane` from the replicated store and from `gossip`, which do not depend on each other.

Modules:
    acme: Orders certificates for names on the web by ACME (RFC 8555).
    agent: The worker side of a node: runs its tasks, publishes their endpoints, plans its data
        plane.
    aio: Utilities for asyncio: task groups, server connections and the reconcile loop.
    allocation: Signed endpoint records: what the managers allow a node to publish of each task
        (pure).
    api: The subset of the Docker Engine API that the Docker and hivewire clients use.
    ca: Trust: the cluster's certificate authority, join tokens and TLS contexts.
    cli: The `hivewire` command: docker's verbs over the daemon's API, and the daemon itself.
    client: Client for the Docker Engine API, used by the CLI and by local clusters.
    compose: Compose files -> what the API is asked for: the part of `docker stack deploy` that
        thinks.
    consensus: Agreement between managers: commands applied in one order, exactly once, and never
        lost.
    control: The managers' control loops: each is a pure `decide`, run on the leader by
        `cluster.aio.reconcile`.
    dispatch: Port 2377: joining, certificates, and the sessions between nodes and managers.
    images: The node's image store: pulls, unpacks and garbage-collects container images.
    linux: Linux system calls, and safe handling of untrusted files and directory trees.
    local: Runs a multi-node cluster on one host, with each daemon in its own network namespace.
    migration: A Docker Swarm's objects -> files that create the same here: the core of `hivewire
        import`.
    model: The objects of a cluster as plain immutable values, named after SwarmKit's nomenclature
        (pure).
    node: One daemon: the composition root, where all the parts of a node meet.
    runtime: Runs tasks as containers or host processes, in a network namespace that the caller
        provides.
    state: The replicated state: a snapshot of all objects, and the changes that make the next one
        (pure).
    store: One manager's copy of the replicated state, and the way to change it.
    volumes: The volumes of one node, and the preparation of its tasks' mounts.
"""
