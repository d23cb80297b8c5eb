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
    api: The Docker Engine API subset, for Docker's own clients and ours.
    ca: Trust: the cluster's certificate authority, join tokens and TLS contexts.
    cli: The `hivewire` command: docker's verbs over the daemon's API, and the daemon itself.
    client: The Engine API client.
    compose: Compose files -> what the API is asked for: the part of `docker stack deploy` that
        thinks.
    consensus: Agreement between managers: commands applied in one order, exactly once, and never
        lost.
    control: The managers' control loops: each is a pure `decide`, run on the leader by
        `cluster.aio.reconcile`.
    dispatch: Port 2377: joining, certificates, and the sessions between nodes and managers.
    images: Container images on this node: `ImageStore.ensure` pulls and unpacks, runtimes mount the
        layers.
    linux: Linux system calls, and safe handling of untrusted files and directory trees.
    local: A cluster of several nodes on one machine: every node a real daemon in its own network
        namespace.
    migration: A Docker Swarm's objects -> files that create the same here: the core of `hivewire
        import`.
    model: The objects of a cluster as plain immutable values, named after SwarmKit's nomenclature
        (pure).
    node: One daemon: the composition root, where all the parts of a node meet.
    runtime: Runs tasks. A runtime starts single attempts, in a network namespace that it is given.
    state: The replicated state: a snapshot of all objects, and the changes that make the next one
        (pure).
    store: One manager's copy of the replicated state, and the way to change it.
    volumes: Volumes of one node, and what its tasks mount.
"""
