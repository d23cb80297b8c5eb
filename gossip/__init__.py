"""Failure detection (SWIM with Lifeguard) and replication of signed records between nodes.

The managers distribute the member list, including each node's public keys. Each pair of nodes
encrypts its packets with its own key. A report about a member never changes the member's state; it
only makes the receiver contact that member. Keys and values of records are opaque: this package has
no concept of services or networks.

Terms:
    incarnation: A random number that identifies one run of a node's daemon. Unlike in SWIM,
        incarnations are not ordered; a handshake establishes the current one.
    live: In state ALIVE or SUSPECT.
    scope: A named group of records, usually one network. A node attaches to a scope to publish and
        receive its records.
    log: The records that one node, the owner, has published in one scope.
    head: The owner's signed summary of a complete log at one version.
    relay: A member that forwards an indirect probe or a handshake.

An incoming update is received by `transport` and `protocol`, decrypted by `keys`, decoded by
`packets`, verified by `replication.validation` and `signatures`, and stored by `scopes` and
`record_log`. It is then queued by `replication.dissemination` and `queues`, and packed into
outgoing datagrams by `outbox`.

Start reading with `protocol`, then `members`, `handshake` and `swim`, then `record_log`, `scopes`
and `replication`. `tests/sim/testdata` has annotated packet traces. Only `transport`, `connections`
and `peer` perform I/O.

Modules:
    connections: Fair accept queue and connection limits for TCP listeners, also used by `cluster`.
    core: Gossip settings, and the state shared by all components of one protocol instance (pure).
    handshake: Challenge-response handshake that verifies a member's liveness and incarnation
        (pure).
    keys: Pairwise packet encryption, and the keys that sign records (pure).
    members: The member list, and this node's local view of each member's state (pure).
    messages: Message types, limits and errors of the gossip protocol (pure).
    outbox: Batches outgoing messages into encrypted datagrams, by destination (pure).
    packets: Wire encoding of gossip messages: a packet body is a msgpack array of messages (pure).
    peer: `Peer`, the public interface of the gossip package.
    protocol: The gossip protocol of one node, as a state machine without I/O (pure).
    queues: Priority queues of encoded updates that are waiting to be broadcast (pure).
    record_log: Record logs, one per scope and owner, and the rules for merging them (pure).
    replication: Record replication by immediate broadcast and periodic anti-entropy (pure).
    report: Builds the read-only views of members, logs and counters for the API and metrics (pure).
    scopes: Tracks which nodes are attached to each scope, and which records are visible (pure).
    signatures: Signs this node's records and their checksums, and verifies those of other nodes
        (pure).
    simulation: Deterministic simulator that runs the gossip protocol on many nodes in virtual time.
    swim: Failure detection: SWIM with the Lifeguard extensions (pure).
    timers: Timers, token buckets and a hybrid logical clock, all driven by the caller's time
        (pure).
    transport: The asyncio I/O layer for `GossipProtocol`: one UDP socket, one TCP listener and one
        timer.
    views: Events, read-only views and counters that the gossip protocol exposes (pure).
"""
